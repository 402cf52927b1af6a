//! Counts of the checks and tests that passed, failed and were skipped.

use std::fmt;
use std::ops::AddAssign;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    pub passed: u64,
    pub failed: u64,
    /// Names of the failed tests or checks. May be incomplete if a test binary reports only a count.
    pub failures: Vec<String>,
    /// One `name: reason` for each skip.
    pub skipped: Vec<String>,
}

impl Outcome {
    pub fn pass() -> Self {
        Outcome { passed: 1, ..Outcome::default() }
    }

    pub fn skip(reason: impl Into<String>) -> Self {
        Outcome { skipped: vec![reason.into()], ..Outcome::default() }
    }

    pub fn failure(what: impl Into<String>) -> Self {
        Outcome { failed: 1, failures: vec![what.into()], ..Outcome::default() }
    }
}

impl AddAssign for Outcome {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.failures.extend(other.failures);
        self.skipped.extend(other.skipped);
    }
}

/// Lists the skips and failures, one per line, and then the counts.
impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (title, lines) in [("Skipped", &self.skipped), ("Failed", &self.failures)] {
            if !lines.is_empty() {
                writeln!(out, "{title}:")?;
            }
            for line in lines {
                writeln!(out, "  {}", line.split_whitespace().collect::<Vec<_>>().join(" "))?;
            }
        }
        writeln!(out, "{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_names_failed_and_skipped_checks() {
        let mut total = Outcome { passed: 5, ..Outcome::default() };
        assert_eq!(total.to_string(), "5 passed, 0 failed, 0 skipped\n");
        total += Outcome::failure("test: a::b");
        total += Outcome::skip("ebpf: no right\nto install");
        let lines = "Skipped:\n  ebpf: no right to install\nFailed:\n  test: a::b\n5 passed, 1 failed, 1 skipped\n";
        assert_eq!(total.to_string(), lines);
    }
}
