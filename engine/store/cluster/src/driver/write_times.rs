//! Latency statistics for recent disk jobs.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Number of samples kept, chosen so that ten samples lie above the 99th percentile.
const JOBS: usize = 1024;

/// Latencies of recent disk jobs. Written by the disk thread and read for operator requests.
#[derive(Default)]
pub struct WriteTimes(Mutex<Latest>);

#[derive(Default)]
struct Latest {
    times_us: Vec<u64>,
    /// Index of the oldest sample, once the buffer is full.
    next: usize,
}

impl WriteTimes {
    pub fn record(&self, time: Duration) {
        let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let time_us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let next = latest.next;
        if latest.times_us.len() < JOBS {
            latest.times_us.push(time_us);
        } else {
            latest.times_us[next] = time_us;
            latest.next = (next + 1) % JOBS;
        }
    }

    /// Returns the 99th percentile latency in microseconds, or 0 if no job has run.
    pub(crate) fn p99_us(&self) -> u64 {
        let mut times_us = self.0.lock().unwrap_or_else(PoisonError::into_inner).times_us.clone();
        times_us.sort_unstable();
        times_us.get(times_us.len() * 99 / 100).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_jobs_count() {
        let times = WriteTimes::default();
        assert_eq!(times.p99_us(), 0);
        (1..=100).for_each(|ms| times.record(Duration::from_millis(ms)));
        assert_eq!(times.p99_us(), 100_000);
        (0..JOBS).for_each(|_| times.record(Duration::from_millis(2)));
        assert_eq!(times.p99_us(), 2000);
    }
}
