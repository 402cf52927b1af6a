//! Logs each finding when it starts and when it clears.
//!
//! - **Overload**: a finding that returns within a minute is logged again, but then counts as cleared only after a
//!   minute without it. A lasting problem whose details change is repeated once a minute.

use std::collections::BTreeMap;

use eventstream_metrics::{Finding, Severity};
use eventstream_text::escape::escaped;
use tracing::Level;

use super::conditions;

const LOG_TARGET: &str = "eventstream::health";

const QUIET_S: f64 = 60.0;

/// The findings of the last minute, by condition and subject.
#[derive(Default)]
pub(super) struct FindingLog(BTreeMap<(String, String), LoggedFinding>);

struct LoggedFinding {
    finding: Finding,
    logged_s: f64,
    seen_s: f64,
    is_cleared: bool,
    is_flapping: bool,
}

impl FindingLog {
    /// Logs the changes since the previous call.
    pub fn write(&mut self, findings: &[Finding], now_s: f64) {
        for (Finding { condition, subject, title, detail, remedy, .. }, active) in self.changes(findings, now_s) {
            let Some(declared) = conditions::all().find(|declared| declared.name == condition) else { continue };
            let (level, text) = match declared.recovery {
                _ if active => {
                    (declared.level, format!("{}. {}. {remedy}", uncapitalized(title), detail.trim_end_matches('.')))
                }
                Some(recovery) => (Level::INFO, recovery.to_owned()),
                None => (Level::INFO, format!("cleared: {title}")),
            };
            // Findings can contain names that clients chose.
            let (text, subject) = (escaped(text.as_bytes()), Some(subject).filter(|subject| !subject.is_empty()));
            match level {
                Level::ERROR => tracing::error!(target: LOG_TARGET, %condition, subject, active, "{text}"),
                Level::WARN => tracing::warn!(target: LOG_TARGET, %condition, subject, active, "{text}"),
                _ => tracing::info!(target: LOG_TARGET, %condition, subject, active, "{text}"),
            }
        }
    }

    /// Returns the findings to log, and whether each is active.
    fn changes(&mut self, findings: &[Finding], now_s: f64) -> Vec<(Finding, bool)> {
        let mut changes = Vec::new();
        for finding in findings {
            let key = (finding.condition.clone(), finding.subject.clone());
            let is_flapping = match self.0.get_mut(&key) {
                Some(known) if !known.is_cleared => {
                    known.seen_s = now_s;
                    let is_changed_problem = finding.severity == Severity::Problem && known.finding != *finding;
                    if !is_changed_problem || now_s < known.logged_s + QUIET_S {
                        continue;
                    }
                    known.is_flapping
                }
                known => known.is_some(),
            };
            changes.push((finding.clone(), true));
            let (finding, logged_s, seen_s) = (finding.clone(), now_s, now_s);
            self.0.insert(key, LoggedFinding { finding, logged_s, seen_s, is_cleared: false, is_flapping });
        }
        self.0.retain(|_, known| {
            let is_quiet = now_s >= known.seen_s + QUIET_S;
            if !known.is_cleared && known.seen_s < now_s && (is_quiet || !known.is_flapping) {
                known.is_cleared = true;
                changes.push((known.finding.clone(), false));
            }
            !is_quiet
        });
        changes
    }
}

/// Makes the first letter lowercase, unless it starts an acronym.
fn uncapitalized(mut title: String) -> String {
    if !title.as_bytes().get(1).is_some_and(u8::is_ascii_uppercase)
        && let Some(first) = title.get_mut(..1)
    {
        first.make_ascii_lowercase();
    }
    title
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_is_logged_when_it_starts_and_clears_but_cannot_flood_the_log() {
        let mut log = FindingLog::default();
        for (now_s, detail, logged) in [
            (0.0, Some("a"), Some(true)),
            (1.0, Some("b"), None),
            (60.0, Some("a"), None),
            (61.0, Some("b"), Some(true)),
            (62.0, None, Some(false)),
            (63.0, None, None),
            (64.0, Some("a"), Some(true)),
            (65.0, None, None),
            (66.0, Some("a"), None),
            (125.0, None, None),
            (126.0, None, Some(false)),
        ] {
            let problem = Finding { severity: Severity::Problem, ..Finding::default() };
            let finding = detail.map(|detail| Finding { detail: detail.into(), ..problem });
            let changes = log.changes(finding.as_slice(), now_s);
            assert_eq!(Vec::from_iter(changes.iter().map(|change| change.1)), logged.as_slice(), "at {now_s} s");
        }
        assert!(log.0.is_empty());
    }
}
