//! Latency statistics for recent disk jobs.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Number of samples kept, chosen so that ten samples lie above the 99th percentile.
const JOBS: usize = 1024;

/// Latencies of recent disk jobs, in microseconds. Written by the disk thread and read for operator requests.
#[derive(Default)]
pub struct WriteTimes(Mutex<VecDeque<u64>>);

impl WriteTimes {
    pub fn record(&self, time: Duration) {
        let mut times_us = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if times_us.len() == JOBS {
            times_us.pop_front();
        }
        times_us.push_back(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }

    /// Returns the 99th percentile latency in microseconds, or 0 if no job has run.
    pub(crate) fn p99_us(&self) -> u64 {
        let mut times_us = Vec::from(self.0.lock().unwrap_or_else(PoisonError::into_inner).clone());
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
