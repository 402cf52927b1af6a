//! Remembers the findings about lost data for some minutes, because they clear a second after the last loss.

use std::time::{Duration, Instant};

use eventstream_metrics::Finding;

use super::conditions;

const RETENTION: Duration = Duration::from_secs(600);
/// Maximum number of findings. Their subjects can come from senders.
const COUNT_MAX: usize = 32;

/// The latest state of each finding about a loss, with the time at which it was last active. Newest first.
#[derive(Default)]
pub(crate) struct RecentLosses(Vec<(Instant, Finding)>);

impl RecentLosses {
    pub fn note(&mut self, findings: &[Finding], now: Instant) {
        let is_loss = |finding: &&Finding| conditions::all().any(|it| it.is_loss && it.name == finding.condition);
        for finding in findings.iter().filter(is_loss) {
            self.0.retain(|(_, old)| old.condition != finding.condition || old.subject != finding.subject);
            self.0.insert(0, (now, finding.clone()));
        }
        self.0.truncate(COUNT_MAX);
    }

    /// Returns each finding with the time since it was last active.
    pub fn list(&self, now: Instant) -> Vec<(Duration, Finding)> {
        let aged = self.0.iter().map(|(at, finding)| (now - *at, finding.clone()));
        aged.filter(|(age, _)| *age < RETENTION).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loss_is_kept_and_only_for_ten_minutes_after_it_has_cleared() {
        let findings =
            ["datagrams_dropped", "paused"].map(|name| Finding { condition: name.to_owned(), ..Finding::default() });
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut losses = RecentLosses::default();
        losses.note(&findings, at(0));
        losses.note(&findings, at(10));
        losses.note(&[], at(11));
        let kept = Vec::from_iter(losses.list(at(609)).into_iter().map(|(age, it)| (age.as_secs(), it.condition)));
        assert_eq!(kept, [(599, "datagrams_dropped".to_owned())]);
        assert!(losses.list(at(610)).is_empty());
    }
}
