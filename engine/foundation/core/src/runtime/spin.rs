//! Adaptive spinning, which decides whether an idle `Backoff` runner spins for a while or blocks immediately.
//!
//! Spinning saves a sleep and a wakeup if work arrives soon, and wastes CPU time otherwise. Three rules keep its cost
//! proportional to the load:
//!
//! - A spin lasts at most a few times as long as the preceding work.
//! - After unsuccessful spins the runner backs off exponentially, skipping spins until one finds work again.
//! - Work that a timer started is not followed by a spin, because the next batch also waits for its timer.

use crate::clock::Nanos;

/// Minimum length of a spin. This is about the CPU time of a sleep and a wakeup on a virtual machine.
const SPIN_MIN_NS: Nanos = 10_000;
/// Maximum length of a spin. This covers the round trip to a local client that waits for each ack.
const SPIN_MAX_NS: Nanos = 250_000;
/// Additional spin time per nanosecond of preceding work.
const SPIN_PER_WORK: u64 = 4;
/// Maximum backoff exponent. At least one in 2^6 idle periods starts with a spin, so that changes in traffic are
/// detected.
const BACKOFF_MAX: u32 = 6;

/// The spin state of one runner.
#[derive(Debug, Default)]
pub(super) struct Spin {
    /// The deadline of the current spin.
    until_ns: Option<Nanos>,
    /// Number of consecutive spins that found no work, up to [`BACKOFF_MAX`].
    misses: u32,
    /// Number of upcoming idle periods in which to skip spinning.
    skips: u32,
    /// Whether the last sleep ended at its deadline.
    has_timed_out: bool,
}

impl Spin {
    /// Starts an idle period that follows `worked_ns` of work.
    pub fn start(&mut self, now: Nanos, worked_ns: Nanos) {
        if self.until_ns.is_some() {
            self.misses = 0; // work interrupted the previous spin
        }
        let length = (SPIN_MIN_NS + SPIN_PER_WORK * worked_ns).min(SPIN_MAX_NS);
        self.until_ns = self.is_due().then_some(now + length);
        self.skip();
    }

    /// Returns whether the next idle period will start with a spin.
    pub fn is_due(&self) -> bool {
        self.skips == 0 && !self.has_timed_out
    }

    /// Counts an idle period.
    pub fn skip(&mut self) {
        self.skips = self.skips.saturating_sub(1);
    }

    /// Records how long the runner slept. If the backoff is at its maximum and the sleep was much longer than any spin,
    /// the next spin is skipped because it is unlikely to find work.
    pub fn note_sleep(&mut self, slept_ns: Nanos, has_timed_out: bool) {
        self.has_timed_out = has_timed_out;
        if self.misses == BACKOFF_MAX && slept_ns > 2 * SPIN_MAX_NS {
            self.skips = self.skips.max(1);
        }
    }

    /// Returns whether the runner should keep spinning instead of blocking.
    pub fn continues(&mut self, now: Nanos) -> bool {
        if self.until_ns.take_if(|until| now >= *until).is_some() {
            // One miss is free, because a request and its response often alternate a short gap with a long one.
            self.skips = (1 << self.misses) - 1;
            self.misses = BACKOFF_MAX.min(self.misses + 1);
        }
        self.until_ns.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 1,000 idle periods of `gap_ns` each. Returns the time spent spinning and the number of times the
    /// runner blocked.
    fn simulate(spin: &mut Spin, worked_ns: Nanos, gap_ns: Nanos) -> (Nanos, usize) {
        let (mut spun_ns, mut blocked) = (0, 0);
        for _ in 0..1_000 {
            spin.start(0, worked_ns);
            let blocked_at = (0..gap_ns).step_by(1_000).find(|now| !spin.continues(*now));
            spun_ns += blocked_at.unwrap_or(gap_ns);
            blocked += usize::from(blocked_at.is_some());
        }
        (spun_ns, blocked)
    }

    #[test]
    fn short_gaps_are_bridged_without_blocking() {
        assert_eq!(simulate(&mut Spin::default(), 10_000, 40_000).1, 0);
    }

    #[test]
    fn long_gaps_cost_much_less_than_the_work() {
        let (spun_ns, blocked) = simulate(&mut Spin::default(), 5_000, 100_000);
        assert_eq!(blocked, 1_000);
        assert!(spun_ns < 1_000 * 5_000 / 5, "{spun_ns}");
    }

    #[test]
    fn spinning_resumes_when_the_gaps_shrink() {
        let mut spin = Spin::default();
        simulate(&mut spin, 5_000, 100_000);
        assert!(simulate(&mut spin, 5_000, 20_000).1 < 1 << BACKOFF_MAX);
    }

    #[test]
    fn a_timeout_suspends_spinning_until_the_next_wakeup() {
        let mut spin = Spin::default();
        spin.note_sleep(6_000_000, true);
        assert_eq!(simulate(&mut spin, 10_000, 40_000), (0, 1_000));
        spin.note_sleep(40_000, false);
        assert_eq!(simulate(&mut spin, 10_000, 40_000).1, 0);
    }

    #[test]
    fn a_spin_is_bounded_after_any_amount_of_work() {
        let mut spin = Spin::default();
        spin.start(0, 1_000_000_000);
        assert!(spin.continues(SPIN_MAX_NS - 1) && !spin.continues(SPIN_MAX_NS));
    }
}
