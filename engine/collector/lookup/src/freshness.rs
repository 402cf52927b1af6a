//! Reads the comments with which the writer of a table, such as the gateway's SNMP poller, reports its own failures.
//!
//! They are the file's last lines:
//!
//! ```text
//! # eventstream-stale: a reason why some rows are old
//! # eventstream-expires: the Unix time, in seconds, by which the writer will have replaced the file
//! ```

use std::time::{Duration, UNIX_EPOCH};

/// These limits keep a finding readable.
const REASONS_MAX: usize = 5;
const REASON_CHARS_MAX: usize = 300;

#[derive(Debug, Default)]
pub(crate) struct Freshness {
    reasons: Vec<String>,
    expires: Option<Duration>,
}

impl Freshness {
    pub(crate) fn of(text: &str) -> Self {
        let values = |key: &'static str| {
            let comments = text.lines().rev().map_while(|line| line.strip_prefix("# eventstream-"));
            comments.filter_map(move |comment| comment.strip_prefix(key))
        };
        let printable = |text: &str| text.chars().filter(|it| !it.is_control()).take(REASON_CHARS_MAX).collect();
        let mut reasons: Vec<String> = values("stale: ").take(REASONS_MAX).map(printable).collect();
        let omitted_count = values("stale: ").count() - reasons.len();
        reasons.extend((omitted_count > 0).then(|| format!("The file's last lines list {omitted_count} more")));
        Self { reasons, expires: values("expires: ").find_map(|time| time.parse().ok()).map(Duration::from_secs) }
    }

    /// Returns the reason why rows may be out of date now.
    pub(crate) fn staleness(&self) -> Option<String> {
        if self.expires.is_some_and(|time| UNIX_EPOCH.elapsed().is_ok_and(|now| now > time)) {
            return Some("Its writer has not replaced it in time.".to_owned());
        }
        (!self.reasons.is_empty()).then(|| self.reasons.join(". ") + ".")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_stale_if_its_writer_reports_that_or_stops() {
        let of = |comments: &str| Freshness::of(&format!("a,b\n1,2\n{comments}")).staleness();
        assert_eq!(of("# eventstream-expires: 99999999999\n"), None);
        assert!(of("# eventstream-expires: 1\n").unwrap().contains("in time"));
        assert!(of(&"# eventstream-stale: A\n".repeat(7)).unwrap().ends_with("A. The file's last lines list 2 more."));
    }
}
