//! Tells a standing queue from a stall or a burst.
//!
//! A queue is *standing* once it has grown for `control.burst_ms` while its bottleneck completed work. A disk completes
//! work in batches that can be seconds apart, so time is divided into intervals that each end with progress.

use eventstream_core::runtime::clock::Nanos;

/// Limits for the minimum length of an interval. Between them, it is the longest wait in the previous interval, so that
/// one slow batch is not divided into several fast intervals.
const INTERVAL_NS: Nanos = 500_000_000;
const INTERVAL_MAX_NS: Nanos = 5_000_000_000;
/// Maximum time that one interval counts for, so that a single stall is not mistaken for lasting growth.
const STEP_MAX_NS: Nanos = 1_000_000_000;
/// Time without progress, in addition to the usual wait, after which a bottleneck has stopped.
const STOPPED_NS: Nanos = 5_000_000_000;
/// Length of each of the periods over which the arrival rate is measured.
const PERIOD_NS: Nanos = 250_000_000;

/// An amount of traffic, and the time that it took.
#[derive(Clone, Copy, Default)]
struct Sample {
    bytes: u64,
    duration_ns: Nanos,
}

fn bytes_per_s(samples: &[Sample]) -> f64 {
    let sum = |of: fn(&Sample) -> u64| samples.iter().map(of).sum::<u64>() as f64;
    sum(|sample| sample.bytes) * 1e9 / sum(|sample| sample.duration_ns).max(1.0)
}

#[derive(Default)]
pub(super) struct Trend {
    burst_ns: Nanos,
    /// Totals of all dispatchers since startup.
    pub offered_bytes: u64,
    pub served_bytes: u64,
    /// Whether an event has been shed in the current interval.
    pub has_shed: bool,
    was_empty: bool,
    /// The time and the two totals at the start of the current interval.
    interval: (Nanos, u64, u64),
    /// The longest time without progress in the current interval, and in the previous one.
    wait_ns: Nanos,
    previous_wait_ns: Nanos,
    /// The time and `offered_bytes` at the start of the current period.
    period: (Nanos, u64),
    served_at_tick: u64,
    /// The last time at which the bottleneck completed work.
    served_ns: Nanos,
    /// The last intervals and periods, newest first.
    served: [Sample; 4],
    offered: [Sample; 3],
    /// Time for which the queue has grown, less the time for which it has not.
    growth_ns: Nanos,
    /// The rate at which the bottleneck completes work, in bytes per second.
    pub capacity: f64,
    pub is_standing: bool,
}

impl Trend {
    pub fn new(burst_ns: Nanos, now: Nanos, offered_bytes: u64, served_bytes: u64) -> Self {
        let (interval, period, served_at_tick) =
            ((now, offered_bytes, served_bytes), (now, offered_bytes), served_bytes);
        Self {
            burst_ns,
            offered_bytes,
            served_bytes,
            interval,
            period,
            served_at_tick,
            served_ns: now,
            ..Self::default()
        }
    }

    pub fn has_stopped(&self, now: Nanos) -> bool {
        now >= self.served_ns + self.wait_ns.max(self.previous_wait_ns) + STOPPED_NS
    }

    pub fn tick(&mut self, is_empty: bool, now: Nanos) {
        self.was_empty |= is_empty;
        if now >= self.period.0 + PERIOD_NS {
            self.offered.rotate_right(1);
            self.offered[0] = Sample { bytes: self.offered_bytes - self.period.1, duration_ns: now - self.period.0 };
            self.period = (now, self.offered_bytes);
        }
        if std::mem::replace(&mut self.served_at_tick, self.served_bytes) != self.served_bytes {
            self.wait_ns = self.wait_ns.max(now - std::mem::replace(&mut self.served_ns, now));
            let least_ns = self.previous_wait_ns.clamp(INTERVAL_NS.min(self.burst_ns / 4), INTERVAL_MAX_NS);
            if now >= self.interval.0 + least_ns {
                self.close_interval(now);
            }
        }
        // Once the traffic fits again, the queue shrinks without shedding.
        self.is_standing = self.growth_ns >= self.burst_ns && bytes_per_s(&self.offered) > self.capacity;
    }

    fn close_interval(&mut self, now: Nanos) {
        let (start_ns, offered, served) =
            std::mem::replace(&mut self.interval, (now, self.offered_bytes, self.served_bytes));
        let (offered, served, duration_ns) = (self.offered_bytes - offered, self.served_bytes - served, now - start_ns);
        self.previous_wait_ns = std::mem::take(&mut self.wait_ns);
        let step_ns = duration_ns.min(STEP_MAX_NS).min(self.burst_ns / 2);
        let kept_up = std::mem::take(&mut self.was_empty) & !std::mem::take(&mut self.has_shed);
        self.growth_ns = if offered > served && !kept_up {
            (self.growth_ns + step_ns).min(self.burst_ns + STEP_MAX_NS)
        } else {
            self.growth_ns.saturating_sub(step_ns)
        };
        self.served.rotate_right(1);
        self.served[0] = Sample { bytes: served, duration_ns };
        // Leave out the longest interval, which may include a stall.
        let mut samples = self.served;
        samples.sort_unstable_by_key(|sample| sample.duration_ns);
        self.capacity = bytes_per_s(if samples[1].duration_ns > 0 { &samples[..3] } else { &samples });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a minute in steps of 10 ms, with the bytes offered and the bytes that can be served at each step.
    /// Returns the first and the last time in ms at which the queue was standing.
    fn standing(offered: impl Fn(u64) -> u64, capacity: impl Fn(u64) -> u64) -> Option<(u64, u64)> {
        standing_after(5_000, offered, capacity)
    }

    fn standing_after(
        burst_ms: u64,
        offered: impl Fn(u64) -> u64,
        capacity: impl Fn(u64) -> u64,
    ) -> Option<(u64, u64)> {
        let (mut trend, mut level, mut times) = (Trend::new(burst_ms * 1_000_000, 0, 0, 0), 0, Vec::new());
        for ms in (10..60_000).step_by(10) {
            level += offered(ms);
            let served = capacity(ms).min(level);
            level -= served;
            trend.offered_bytes += offered(ms);
            trend.served_bytes += served;
            trend.tick(level == 0, ms * 1_000_000);
            times.extend(trend.is_standing.then_some(ms));
        }
        times.first().copied().zip(times.last().copied())
    }

    #[test]
    fn an_overload_stands_after_the_burst_time_and_until_the_traffic_fits() {
        let (first, last) = standing(|ms| if ms < 20_000 { 100_000 } else { 90 }, |_| 100).unwrap();
        assert!((5_000..5_600).contains(&first) && (20_000..21_100).contains(&last), "{first} {last}");
    }

    #[test]
    fn a_stall_and_a_slow_recovery_do_not_stand() {
        for burst_ms in [100, 1_000, 5_000] {
            let capacity = |ms| if (1_000..11_000).contains(&ms) { 0 } else { 100 };
            assert_eq!(standing_after(burst_ms, |_| 95, capacity), None, "{burst_ms}");
        }
        assert_eq!(standing(|_| 45, |ms| if ms % 8_000 < 4_000 { 0 } else { 100 }), None);
    }

    #[test]
    fn an_overload_stands_even_if_each_sync_takes_seconds() {
        let (first, last) = standing(|_| 200, |ms| if ms % 3_000 == 0 { 30_000 } else { 0 }).unwrap();
        assert!(first <= 15_000 && last > 59_000, "{first} {last}");
        let (first, last) = standing(|_| 200, |ms| if ms % 4_000 < 1_200 { 330 } else { 0 }).unwrap();
        assert!(first <= 30_000 && last > 59_000, "with batches that take a second to accept: {first} {last}");
    }
}
