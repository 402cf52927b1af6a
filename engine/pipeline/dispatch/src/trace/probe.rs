//! Records the timing and outcome of marked events at a worker.
//!
//! - **Thread**: the worker's thread.
//! - **Input**: marks from each dispatcher.
//! - **Output**: traces for the exporter.
//! - **Invariant**: a marked event is handled as a burst of one, so that its timing does not include other events.

use std::collections::VecDeque;

use eventstream_core::frame::Class;
use eventstream_core::memory::{Event, Frames};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_storage::LogOutcome;

use super::{Mark, Outcome, RING, TOPIC_BYTES, Trace};

/// Maximum number of traces that may wait for the event log.
const UNLOGGED: usize = 1024;

/// The result of handling a marked event, as reported by the worker.
pub struct HandledEvent {
    pub started: Nanos,
    pub outcome: Outcome,
    /// Number of events ahead of this one in the event log's queue. `None` if the event is not logged.
    pub before_in_log: Option<usize>,
}

pub struct Probe {
    class: Class,
    clock: Clock,
    /// For each of the worker's rings, the queue of trace marks and the next mark that is pending.
    marks: Vec<(spsc::Consumer<Mark>, Option<Mark>)>,
    traces: spsc::Producer<Trace>,
    /// Number of events for which the event log has reported an outcome.
    settled: u64,
    /// Traces that are waiting for the event log. Each is paired with the value that `settled` must reach for the trace
    /// to be complete.
    unlogged: VecDeque<(u64, Trace)>,
}

impl Probe {
    /// Creates a probe, and the consumer from which the exporter reads traces.
    pub fn new(class: Class, clock: Clock, marks: Vec<spsc::Consumer<Mark>>) -> (Self, spsc::Consumer<Trace>) {
        let (traces, consumer) = spsc::ring(RING);
        let marks = marks.into_iter().map(|marks| (marks, None)).collect();
        (Self { class, clock, marks, traces, settled: 0, unlogged: VecDeque::with_capacity(UNLOGGED) }, consumer)
    }

    /// Returns how many of the `count` events starting at `sequence` the worker may take in its next burst. The burst
    /// is cut short so that a traced event is handled on its own.
    pub fn limit(&mut self, ring: usize, sequence: u64, count: usize) -> usize {
        let (marks, next) = &mut self.marks[ring];
        if next.is_none() && marks.available(1) > 0 {
            *next = marks.take();
            marks.release();
        }
        match next.map(|mark| mark.sequence.saturating_sub(sequence)) {
            Some(0) => count.min(1),
            Some(before) => count.min(before as usize),
            None => count,
        }
    }

    /// Takes the mark for the event with this sequence number, if there is one.
    pub fn take_mark(&mut self, ring: usize, sequence: u64) -> Option<Mark> {
        let mark = self.marks[ring].1.take_if(|mark| mark.sequence <= sequence);
        mark.filter(|mark| mark.sequence == sequence)
    }

    /// Records a marked event. Returns the number of traces dropped.
    #[cold]
    pub fn note(&mut self, mark: Mark, event: &Event, frames: &Frames, found: HandledEvent) -> u64 {
        let (view, arrival) = (frames.view(event), frames.run_of_one(event));
        let mut trace = Trace {
            id: view.id(),
            class: self.class,
            topic_length: 0,
            topic: [0; TOPIC_BYTES],
            waited_ns: arrival.waited_ns,
            arrived: arrival.arrived_ns,
            dispatched: mark.dispatched,
            started: found.started,
            handled: self.clock.now(),
            logged: None,
            outcome: found.outcome,
        };
        trace.set_topic(view.topic_bytes());
        match found.before_in_log {
            None => self.export(trace),
            Some(_) if self.unlogged.len() == UNLOGGED => 1,
            Some(before) => {
                self.unlogged.push_back((self.settled + before as u64 + 1, trace));
                0
            }
        }
    }

    /// Records the event log's outcome for the next `count` events. Returns the number of traces dropped.
    pub fn settle(&mut self, count: u32, outcome: LogOutcome) -> u64 {
        self.settled += u64::from(count);
        let mut dropped = 0;
        while let Some((_, mut trace)) = self.unlogged.pop_front_if(|(settled, _)| *settled <= self.settled) {
            trace.logged = Some(self.clock.now());
            if !matches!(outcome, LogOutcome::Durable | LogOutcome::Written) {
                trace.outcome = Outcome::Lost;
            }
            dropped += self.export(trace);
        }
        dropped
    }

    fn export(&mut self, trace: Trace) -> u64 {
        let given = self.traces.push(trace);
        self.traces.publish();
        u64::from(given.is_err())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[test]
    fn a_marked_event_is_a_burst_of_its_own() {
        let (mut producer, marks) = spsc::ring(4);
        let clock = Clock::manual(Arc::<AtomicU64>::default());
        let (mut probe, _traces) = Probe::new(Class::Batch, clock, vec![marks]);
        assert_eq!(probe.limit(0, 0, 256), 256);
        for sequence in [3, 4] {
            producer.push(Mark { sequence, dispatched: 1 }).unwrap();
        }
        producer.publish();
        assert_eq!((probe.limit(0, 0, 256), probe.take_mark(0, 0)), (3, None));
        for sequence in [3, 4] {
            assert_eq!(probe.limit(0, sequence, 0), 0);
            assert_eq!(probe.limit(0, sequence, 256), 1);
            assert_eq!(probe.take_mark(0, sequence).map(|mark| mark.sequence), Some(sequence));
        }
        assert_eq!(probe.limit(0, 5, 256), 256);
    }
}
