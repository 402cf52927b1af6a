//! Samples the events on a link for tracing.
//!
//! - **Thread**: the dispatcher's thread.
//! - **Input**: the sequence number up to which the dispatcher has pushed events.
//! - **Output**: marks for the worker that consumes the link.

use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::{Clock, Nanos};
use fastrand::Rng;

/// Capacity of the mark ring. The worker reads one mark per burst.
const MARKS: usize = 64;

/// Identifies a sampled event by its sequence number on the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub sequence: u64,
    /// When the event became visible to the worker.
    pub dispatched: Nanos,
}

pub struct Marker {
    marks: spsc::Producer<Mark>,
    clock: Clock,
    interval: Nanos,
    next: Nanos,
    /// Sequence number of the first event that is not yet visible to the worker.
    published: u64,
    random: Rng,
}

impl Marker {
    /// Creates a marker, and the consumer from which the worker reads marks.
    pub fn new(clock: Clock, events_per_s: u32) -> (Self, spsc::Consumer<Mark>) {
        let (marks, consumer) = spsc::ring(MARKS);
        let interval = 1_000_000_000 / Nanos::from(events_per_s.max(1));
        (Self { marks, clock, interval, next: 0, published: 0, random: Rng::with_seed(1) }, consumer)
    }

    /// Marks one of the new events if a sample is due. Call this before publishing the events up to `sequence`, so that
    /// the worker sees the mark first.
    pub fn sample(&mut self, sequence: u64) {
        let first = std::mem::replace(&mut self.published, sequence);
        let now = if sequence > first { self.clock.now() } else { return };
        if now < self.next {
            return;
        }
        // Randomize the interval and the event within the burst, so that periodic traffic cannot bias the sample.
        self.next = now + self.interval / 2 + self.random.u64(..self.interval);
        // If the ring is full, the worker is far behind and has enough marks already.
        let _ = self.marks.push(Mark { sequence: self.random.u64(first..sequence), dispatched: now });
        self.marks.publish();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn sampling_is_uniform_and_rate_limited() {
        let time = Arc::new(AtomicU64::new(1));
        let (mut marker, mut marks) = Marker::new(Clock::manual(time.clone()), 100);
        let (mut places, mut count) = ([0; 8], 0);
        for burst in 0..100_000u64 {
            marker.sample(burst * 8);
            marker.sample(burst * 8 + 8);
            time.fetch_add(1_000_000, Ordering::Relaxed);
            while let Some(mark) = marks.take() {
                assert_eq!(mark.sequence / 8, burst);
                places[(mark.sequence % 8) as usize] += 1;
                count += 1;
            }
            marks.release();
        }
        // The loop simulates 100 seconds at 100 marks per second.
        assert!((9_000..=10_000).contains(&count), "{count}");
        assert!(places.iter().all(|place| *place > 900), "{places:?}");
    }
}
