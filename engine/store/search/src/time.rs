//! Parses time arguments for all commands, and formats times as RFC 3339. Times are represented as nanoseconds since
//! the UNIX epoch.

use eventstream_core::runtime::clock::unix_now;
use eventstream_text::units;
use jiff::Timestamp;
use jiff::civil::Date;

const SECOND_NS: i128 = 1_000_000_000;

/// Parses a relative time (a duration before now), a UTC date or time, an RFC 3339 time, `@` followed by a UNIX time,
/// or plain seconds since the UNIX epoch.
pub fn parse(text: &str) -> Result<u64, String> {
    // Read as seconds, such a date would be in 1970, and `dlq purge --since` would delete everything.
    if text.len() == 8
        && text.starts_with("20")
        && let Ok(date) = text.parse::<Date>()
    {
        return Err(format!("`{text}` is ambiguous: use {date} for the date, or @{text} for seconds since 1970"));
    }
    let time_ns = match text.strip_prefix('@') {
        Some(number) => unix_time(number),
        None => {
            let seconds = text.parse::<u64>().ok().map(|seconds| i128::from(seconds) * SECOND_NS);
            let printed = || eventstream_record::time::printed(text.as_bytes()).map(i128::from);
            seconds.or_else(|| calendar_time(text)).or_else(printed).or_else(|| ago(text))
        }
    };
    let time_ns = time_ns.ok_or_else(|| {
        format!(
            "`{text}` is not a valid time; use a duration (1h means an hour ago), a date (2026-11-24 means \
             midnight UTC), a timestamp (2026-11-24T10:30:00Z, or with an offset such as +01:00), or @ followed \
             by seconds or nanoseconds since 1970"
        )
    })?;
    time_ns.try_into().map_err(|_| format!("`{text}` is out of range: times must be between the years 1970 and 2554"))
}

/// Parses a UNIX timestamp in seconds, milliseconds, microseconds or nanoseconds.
///
/// The unit is inferred from the magnitude: the coarsest unit that gives a date before about the year 5000 is used.
/// This is correct for all times since 1973.
fn unix_time(text: &str) -> Option<i128> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let whole = i128::from(whole.parse::<u64>().ok()?);
    let unit_ns = match whole {
        ..100_000_000_000 => SECOND_NS,
        100_000_000_000..100_000_000_000_000 => 1_000_000,
        100_000_000_000_000..100_000_000_000_000_000 => 1_000,
        _ => 1,
    };
    let is_fraction = (1..=9).contains(&fraction.len()) && fraction.bytes().all(|byte| byte.is_ascii_digit());
    let billionths: i128 = format!("{fraction:0<9}").parse().ok().filter(|_| is_fraction)?;
    Some(whole * unit_ns + billionths * unit_ns / SECOND_NS)
}

fn calendar_time(text: &str) -> Option<i128> {
    let midnight = if text.len() == "2026-11-24".len() { "T00:00:00Z" } else { "" };
    Some(format!("{text}{midnight}").parse::<Timestamp>().ok()?.as_nanosecond())
}

fn ago(text: &str) -> Option<i128> {
    let duration_ns = i128::try_from(units::duration(text).ok()?.as_nanos()).ok()?;
    Some((i128::from(unix_now()) - duration_ns).max(0))
}

/// Formats a time in UTC with millisecond precision. Returns `-` for 0, which means that the time is not set.
pub fn shown(time_ns: u64) -> String {
    let time = Timestamp::from_nanosecond(time_ns.into()).ok().filter(|_| time_ns > 0);
    time.map_or_else(|| "-".to_owned(), |time| format!("{time:.3}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_round_trip() {
        for (text, seconds) in [
            ("1970-01-01T00:00:00.000Z", 0),
            ("2000-02-29T12:00:01.000Z", 951_825_601),
            ("2026-11-24T10:30:00.000Z", 1_795_516_200),
            ("2100-03-01T00:00:00.000Z", 4_107_542_400),
        ] {
            assert_eq!(parse(text), Ok(seconds * 1_000_000_000), "{text}");
            assert_eq!(shown(seconds * 1_000_000_000), if seconds == 0 { "-" } else { text });
        }
        assert_eq!(parse("1970-01-01T00:00:00.25Z"), Ok(250_000_000));
        assert_eq!(parse("7"), Ok(7_000_000_000));
        for refused in ["", "now", "2026-02-29T00:00:00Z", "2026-11-31", "2026-11-24T24:00:00Z", "2026-11-24T1:00:00Z"]
        {
            assert!(parse(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn unix_times_dates_and_durations_are_parsed() {
        let time_ns = 1_795_478_400_000_000_000;
        for text in ["2026-11-24", "@1795478400", "@1795478400000", "@1795478400000000", "@1795478400000000000"] {
            assert_eq!(parse(text), Ok(time_ns), "{text}");
        }
        assert_eq!((parse("@1795478400.25"), parse("@0")), (Ok(time_ns + 250_000_000), Ok(0)));
        let (before, parsed, after) = (unix_now(), parse("1h30m").unwrap(), unix_now());
        assert!((before..=after).contains(&(parsed + 5_400_000_000_000)));
        for refused in ["@", "@-1", "@1.", "@1.-5", "@1h", "@99999999999", "5M", "24.11.2026"] {
            assert!(parse(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn a_date_without_hyphens_is_not_read_as_seconds() {
        assert!(parse("20261227").unwrap_err().contains("use 2026-12-27 for the date"));
        assert_eq!(parse("@20261227"), Ok(20_261_227_000_000_000));
        assert_eq!(parse("20269999"), Ok(20_269_999_000_000_000));
    }

    #[test]
    fn utc_offsets_are_applied() {
        for text in ["2026-11-24T11:30:00+01:00", "2026-11-24T05:00:00-05:30", "2026-11-24t10:30:00z"] {
            assert_eq!(parse(text), parse("2026-11-24T10:30:00Z"), "{text}");
        }
        assert!(parse("2026-11-24X10:30:00Z").is_err());
        for text in ["2026-11-24 10:30:00", "2026-11-24 10:30:00.000 UTC", "2026-11-24T10:30"] {
            assert_eq!(parse(text), parse("2026-11-24T10:30:00Z"), "{text}");
        }
        for text in ["1970-01-01T00:30:00+01:00", "2555-01-01T00:00:00Z", "18446744074"] {
            assert!(parse(text).unwrap_err().contains("out of range"), "{text}");
        }
    }
}
