//! Adapts a worker's burst size, so that a slow handler gets smaller bursts.
//!
//! This lets other agents on the same thread run in between. An rx ring that is not polled for too long overflows, and
//! the kernel then drops packets regardless of priority.

use eventstream_core::runtime::clock::Nanos;

/// Target duration of a burst. A duty cycle starts no new burst after twice this time.
const BURST_NS: Nanos = 50_000;
pub(crate) const CYCLE_NS: Nanos = 2 * BURST_NS;

/// The burst size and cycle timer of one worker.
#[derive(Debug)]
pub struct Pace {
    burst: usize,
    burst_max: usize,
    /// Start time of the current cycle's first burst.
    began: Option<Nanos>,
}

impl Pace {
    pub const fn new(burst_max: usize) -> Self {
        Self { burst: burst_max, burst_max, began: None }
    }

    /// Returns the maximum number of events in the next burst.
    #[inline]
    pub const fn burst(&self) -> usize {
        self.burst
    }

    /// Returns whether the current cycle has time to start another burst.
    #[inline]
    pub fn begins(&mut self, now: Nanos) -> bool {
        now.saturating_sub(*self.began.get_or_insert(now)) <= CYCLE_NS
    }

    /// Finishes a cycle that processed `taken` events, adjusts the burst size, and returns the elapsed time. Only calls
    /// `now` if a burst was started.
    #[inline]
    pub fn end(&mut self, taken: usize, now: impl FnOnce() -> Nanos) -> Nanos {
        let Some(began) = self.began.take() else { return 0 };
        let spent = now().saturating_sub(began);
        let event_ns = spent / taken.max(1) as u64;
        self.burst = (BURST_NS / event_ns.max(1)).min(self.burst_max as u64).max(1) as usize;
        spent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::burst::BURST;

    #[test]
    fn bursts_shrink_with_a_slow_handler_and_grow_again() {
        let mut pace = Pace::new(BURST);
        for (event_ns, burst) in [(100, BURST), (10_000, 5), (60_000_000, 1), (20_000, 2), (0, BURST)] {
            assert!(pace.begins(1_000));
            assert_eq!(pace.end(10, || 1_000 + 10 * event_ns), 10 * event_ns);
            assert_eq!(pace.burst(), burst, "{event_ns} ns");
        }
        pace.end(0, || unreachable!("no burst was started"));
        assert_eq!(pace.burst(), BURST);
    }

    #[test]
    fn no_burst_starts_after_the_cycle_budget_is_used() {
        let mut pace = Pace::new(BURST);
        assert!([0, 1, CYCLE_NS].into_iter().all(|now| pace.begins(now)));
        assert!(!pace.begins(CYCLE_NS + 1));
        pace.end(1, || CYCLE_NS + 1);
        assert!(pace.begins(CYCLE_NS + 1), "the next cycle");
    }
}
