//! Chooses the events of a link that are traced.
//!
//! - **Thread**: the dispatcher's. **In**: how far it has pushed. **Out**: marks, for the worker at the link's other end.

use fastrand::Rng;

use crate::queue::spsc;
use crate::runtime::clock::{Clock, Nanos};

/// Marks that a worker may leave unread. It reads one for each burst.
const MARKS: usize = 64;

/// An event by its place on the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub sequence: u64,
    /// When it became visible to the worker.
    pub dispatched: Nanos,
}

pub(crate) struct Marker {
    marks: spsc::Producer<Mark>,
    clock: Clock,
    interval: Nanos,
    next: Nanos,
    /// Sequence of the first event that the worker does not see yet.
    published: u64,
    random: Rng,
}

impl Marker {
    /// The marker, and the worker's end.
    pub fn new(clock: Clock, events_per_s: u32) -> (Self, spsc::Consumer<Mark>) {
        let (marks, consumer) = spsc::ring(MARKS);
        let interval = 1_000_000_000 / Nanos::from(events_per_s.max(1));
        (Self { marks, clock, interval, next: 0, published: 0, random: Rng::with_seed(1) }, consumer)
    }

    /// Call it before the events up to `sequence` become visible to the worker, so that it finds their mark in time.
    pub fn look(&mut self, sequence: u64) {
        let first = std::mem::replace(&mut self.published, sequence);
        let now = if sequence > first { self.clock.now() } else { return };
        if now < self.next {
            return;
        }
        // Randomize the interval and the event within the burst, so that periodic traffic cannot bias the sample.
        self.next = now + self.interval / 2 + self.random.u64(..self.interval);
        // A full ring: the worker is far behind, and has enough to trace.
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
    fn any_event_may_be_marked_and_no_more_than_wanted_a_second() {
        let time = Arc::new(AtomicU64::new(1));
        let (mut marker, mut marks) = Marker::new(Clock::manual(time.clone()), 100);
        let (mut places, mut count) = ([0; 8], 0);
        for burst in 0..100_000u64 {
            marker.look(burst * 8);
            marker.look(burst * 8 + 8);
            time.fetch_add(1_000_000, Ordering::Relaxed);
            while let Some(mark) = marks.take() {
                assert_eq!(mark.sequence / 8, burst);
                places[(mark.sequence % 8) as usize] += 1;
                count += 1;
            }
            marks.release();
        }
        // 100 seconds.
        assert!((9_000..=10_000).contains(&count), "{count}");
        assert!(places.iter().all(|place| *place > 900), "{places:?}");
    }
}
