//! The steering program's counters, as the control thread reports them.

use eventstream_steer::Verdict;

/// The steering program's packet counters for one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueVerdicts {
    pub runs: u64,
    /// Packet counts, indexed by [`Verdict`].
    pub verdicts: [u64; Verdict::COUNT],
}

impl QueueVerdicts {
    pub fn count(&self, verdict: Verdict) -> u64 {
        self.verdicts[verdict as usize]
    }

    pub fn steered(&self) -> u64 {
        self.count(Verdict::Steered)
    }

    pub fn refused(&self) -> u64 {
        self.count(Verdict::Refused)
    }

    pub fn filtered(&self) -> u64 {
        self.count(Verdict::Filtered)
    }

    /// Returns the number of packets dropped because their source network is not allowed.
    pub fn source_refused(&self) -> u64 {
        self.count(Verdict::SourceRefused)
    }

    /// Returns the number of packets dropped by the per-source rate limit.
    pub fn source_over_rate(&self) -> u64 {
        self.count(Verdict::SourceOverRate)
    }

    pub fn passed(&self) -> u64 {
        Verdict::PASSED.iter().map(|verdict| self.count(*verdict)).sum()
    }
}

impl std::ops::Add for QueueVerdicts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        let verdicts = std::array::from_fn(|index| self.verdicts[index] + other.verdicts[index]);
        Self { runs: self.runs + other.runs, verdicts }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_passed_verdict_is_in_the_sum() {
        let counted = QueueVerdicts { runs: Verdict::COUNT as u64, verdicts: [1; Verdict::COUNT] };
        let dropped: u64 = Verdict::DROPPED.iter().map(|verdict| counted.count(*verdict)).sum();
        assert_eq!(counted.steered() + dropped + counted.passed(), counted.runs);
    }
}
