//! A time on the command line, for commands that must not misread it.

use eventstream_core::runtime::clock::unix_now;
use eventstream_search::time;

/// The smallest plain number that is plausible as a UNIX time. It is in September 2001.
const PLAUSIBLE_SECONDS_MIN: u64 = 1_000_000_000;
/// Distance into the future beyond which a number that looks like a date, such as 2026112410, is not plausible.
const PLAUSIBLE_AHEAD_SECONDS: u64 = 86_400;

#[derive(Clone, Copy, Debug)]
pub struct TimeArgument {
    pub time_ns: u64,
    /// The argument, if it is a plain number that was more likely meant as a duration, a date or an offset.
    ambiguous: Option<u64>,
}

/// Returns whether a number has the form `YYYYMMDDHH`.
const fn is_like_date_with_hour(number: u64) -> bool {
    let parts = (number / 1_000_000, number / 10_000 % 100, number / 100 % 100, number % 100);
    matches!(parts, (2000..=2099, 1..=12, 1..=31, 0..=23))
}

impl TimeArgument {
    pub fn parse(text: &str) -> Result<Self, String> {
        let plausible_max = unix_now() / 1_000_000_000 + PLAUSIBLE_AHEAD_SECONDS;
        let is_date = |number: u64| number > plausible_max && is_like_date_with_hour(number);
        let ambiguous = text.parse::<u64>().ok().filter(|number| *number < PLAUSIBLE_SECONDS_MIN || is_date(*number));
        Ok(Self { time_ns: time::parse(text)?, ambiguous })
    }

    /// Fails if the value of `option` is too ambiguous for a command that cannot be undone.
    pub fn check_unambiguous(self, option: &str) -> Result<(), String> {
        let Some(number) = self.ambiguous else { return Ok(()) };
        Err(format!(
            "`{option} {number}` is ambiguous: use a duration such as {number}s or {number}h, a date such as \
             2026-11-24, or @{number} for seconds since 1970"
        ))
    }
}

#[cfg(test)]
mod tests {
    use clap::{FromArgMatches as _, Subcommand as _};

    use crate::DlqCommand;

    fn reaches_the_engine(line: &str) -> bool {
        let parser = DlqCommand::augment_subcommands(clap::Command::new("dlq").no_binary_name(true));
        let command = DlqCommand::from_arg_matches(&parser.try_get_matches_from(line.split(' ')).unwrap()).unwrap();
        command.run(|_, _, _| Err("reached".into())).is_err_and(|error| error.contains("reached"))
    }

    #[test]
    fn a_date_with_an_hour_is_not_read_as_a_future_time() {
        assert!(!reaches_the_engine("purge --until 2099010100"));
        assert!(reaches_the_engine("purge --until @2099010100"));
        assert!(reaches_the_engine("purge --until 2000000000"));
    }

    #[test]
    fn only_destructive_commands_reject_small_plain_numbers() {
        for line in ["purge --since 1", "purge --all --since 0", "purge --until 2099", "replay --since 991231"] {
            assert!(!reaches_the_engine(line), "{line}");
        }
        for line in ["purge --since 1s", "purge --since @1", "purge --until 1795516200", "stats --since 1"] {
            assert!(reaches_the_engine(line), "{line}");
        }
    }
}
