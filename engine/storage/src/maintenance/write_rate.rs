//! Detects when the log is written near its peak rate, so that the background threads can pause.
//!
//! A low priority is not enough on a small host, where compression also competes for the cache and the disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::super::log::View;

/// Write rate above which the writer counts as being near its peak.
const HIGH_BYTES_PER_S: f64 = 100e6;
/// Shortest interval over which the rate is measured.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

pub(super) struct WriteRate {
    sampled_at: Instant,
    /// The number and size of each stream's last segment.
    ends: Vec<(u64, u64)>,
    is_high: bool,
}

impl WriteRate {
    pub fn new(views: &[Arc<View>]) -> Self {
        Self { sampled_at: Instant::now(), ends: views.iter().map(|view| end(view)).collect(), is_high: false }
    }

    /// Returns whether background work should wait.
    pub fn is_high(&mut self, views: &[Arc<View>]) -> bool {
        let now = Instant::now();
        if now - self.sampled_at >= INTERVAL_MIN {
            let mut written = 0;
            for (view, last) in views.iter().zip(&mut self.ends) {
                let (number, bytes) = std::mem::replace(last, end(view));
                let segments = view.segments();
                let recent = segments.iter().rev().take_while(|segment| segment.number() >= number);
                written += recent.map(|segment| segment.end()).sum::<u64>().saturating_sub(bytes);
            }
            self.sample(written, now);
        }
        self.is_high
    }

    fn sample(&mut self, written_bytes: u64, now: Instant) {
        let elapsed = now - std::mem::replace(&mut self.sampled_at, now);
        self.is_high = written_bytes as f64 >= HIGH_BYTES_PER_S * elapsed.as_secs_f64();
    }
}

fn end(view: &View) -> (u64, u64) {
    view.segments().last().map_or((0, 0), |last| (last.number(), last.end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_pauses_only_while_the_rate_is_high() {
        let mut rate = WriteRate::new(&[]);
        let mut pauses = |seconds: u64, megabytes_per_s: u64| {
            let now = rate.sampled_at + Duration::from_secs(seconds);
            rate.sample(seconds * megabytes_per_s * 1_000_000, now);
            rate.is_high
        };
        let loads = [(1, 50), (1, 300), (60, 300), (1, 0)];
        assert_eq!(loads.map(|(seconds, load)| pauses(seconds, load)), [false, true, true, false]);
    }
}
