//! Detects bursts of writes, during which the background threads pause.
//!
//! A low priority is not enough on a small host, where compression also competes for the cache and the disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::super::log::View;

/// Write rate above which the writer counts as being near its peak.
const BURST_BYTES_PER_S: f64 = 100e6;
/// Longest pause. A load that lasts longer needs the disk space more than the last few percent of throughput.
const BURST_MAX: Duration = Duration::from_secs(10);
/// Shortest interval over which the rate is measured.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

pub(super) struct WriteRate {
    sampled_at: Instant,
    /// The number and size of each stream's last segment.
    ends: Vec<(u64, u64)>,
    burst_start: Option<Instant>,
}

impl WriteRate {
    pub fn new(views: &[Arc<View>]) -> Self {
        Self { sampled_at: Instant::now(), ends: views.iter().map(|view| end(view)).collect(), burst_start: None }
    }

    /// Returns whether background work should wait.
    pub fn is_bursting(&mut self, views: &[Arc<View>]) -> bool {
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
        self.should_pause(now)
    }

    fn sample(&mut self, written_bytes: u64, now: Instant) {
        let elapsed = now - std::mem::replace(&mut self.sampled_at, now);
        let is_high = written_bytes as f64 >= BURST_BYTES_PER_S * elapsed.as_secs_f64();
        self.burst_start = is_high.then(|| self.burst_start.unwrap_or(now));
    }

    fn should_pause(&self, now: Instant) -> bool {
        self.burst_start.is_some_and(|start| now - start < BURST_MAX)
    }
}

fn end(view: &View) -> (u64, u64) {
    view.segments().last().map_or((0, 0), |last| (last.number(), last.end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_pauses_for_a_burst_but_not_for_a_moderate_or_sustained_load() {
        let mut rate = WriteRate::new(&[]);
        let mut pauses = |seconds: u64, megabytes_per_s: u64| {
            let now = rate.sampled_at + Duration::from_secs(seconds);
            rate.sample(seconds * megabytes_per_s * 1_000_000, now);
            rate.should_pause(now)
        };
        let loads = [(1, 50), (1, 300), (5, 300), (6, 300), (1, 0), (1, 300)];
        assert_eq!(loads.map(|(seconds, load)| pauses(seconds, load)), [false, true, true, false, false, true]);
    }
}
