//! A lock-free rate limiter that connections on any thread can share.
//!
//! This is the generic cell rate algorithm (ITU-T I.371), a leaky bucket whose state is one timestamp: the time at
//! which the full allowance is available again. Consuming allowance moves that time forward.

use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::runtime::clock::Nanos;

/// The burst size: unused allowance accumulates for at most one second.
const SECOND_NS: Nanos = 1_000_000_000;

#[derive(Debug)]
pub struct Rate {
    per_s: u64,
    /// The time at which the full allowance is available again, on the engine's clock.
    full_at: AtomicU64,
}

impl Rate {
    /// Creates a limiter for `per_s` units per second, which must be greater than zero.
    pub const fn new(per_s: u64) -> Self {
        Self { per_s, full_at: AtomicU64::new(0) }
    }

    /// Returns the allowance that is available now.
    pub fn left(&self, now: Nanos) -> u64 {
        // Relaxed: this value does not synchronize other data.
        let missing_ns = self.full_at.load(Ordering::Relaxed).saturating_sub(now);
        let left = u128::from(SECOND_NS.saturating_sub(missing_ns)) * u128::from(self.per_s) / u128::from(SECOND_NS);
        u64::try_from(left).unwrap_or(u64::MAX)
    }

    /// Consumes `count` units. If `count` exceeds the allowance, no units are available until the deficit has been
    /// repaid.
    pub fn take(&self, count: u64, now: Nanos) {
        let ns = (u128::from(count) * u128::from(SECOND_NS)).div_ceil(u128::from(self.per_s.max(1)));
        let ns = u64::try_from(ns).unwrap_or(u64::MAX);
        let later = |full_at: u64| Some(full_at.max(now).saturating_add(ns));
        // This cannot fail, because `later` always returns `Some`.
        let _ = self.full_at.try_update(Ordering::Relaxed, Ordering::Relaxed, later);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_the_rate_with_a_one_second_burst() {
        for per_s in [1, 7, 1000, 1 << 40] {
            let rate = Rate::new(per_s);
            let (start, mut taken) = (5 * SECOND_NS, 0);
            for step in 0..10_000 {
                let now = start + step * SECOND_NS / 1000;
                let count = rate.left(now);
                rate.take(count, now);
                taken += count;
            }
            // Expect ten seconds of allowance plus the initial burst. Each `take` rounds the time up by less than a
            // nanosecond.
            assert!((10 * per_s..=11 * per_s).contains(&taken), "took {taken} at {per_s} per second");
        }
    }

    #[test]
    fn exceeding_the_allowance_delays_later_requests() {
        let rate = Rate::new(10);
        rate.take(30, 0);
        assert_eq!((rate.left(2 * SECOND_NS), rate.left(SECOND_NS * 21 / 10), rate.left(3 * SECOND_NS)), (0, 1, 10));
    }
}
