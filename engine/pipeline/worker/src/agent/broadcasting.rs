//! Writes the events that a handler has completed or emitted to the worker's ring in each broadcast buffer.
//!
//! - **Overload**: none. A ring overwrites its oldest events, and the worker never waits for a reader.
//! - **Invariant**: an event is published at once, before it is logged or acknowledged.

use eventstream_broadcast::writer::{Record, Writer};
use eventstream_core::frame::{FLAG_ROW, FrameView};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_metrics::{Counter, Counters};
use eventstream_storage::TopicFilter;
use eventstream_storage::format::rows::{FramePrinter, event_count};

use super::Worker;
use crate::burst::Verdict;
use crate::context::view_of;

/// Each heartbeat costs the spinning readers a cache miss.
const HEARTBEAT_INTERVAL_NS: Nanos = 100_000_000;

pub(super) struct Broadcaster {
    rings: Vec<(TopicFilter, Writer)>,
    printer: FramePrinter,
    /// The offset from the engine's clock to Unix time.
    to_unix: i64,
    next_heartbeat_ns: Nanos,
}

impl Broadcaster {
    pub fn new(rings: Vec<(TopicFilter, Writer)>, clock: &Clock) -> Self {
        Self { rings, printer: FramePrinter::default(), to_unix: clock.to_unix_at_first(), next_heartbeat_ns: 0 }
    }

    /// Writes a frame without its length. A typed row or set becomes JSON.
    #[inline(never)]
    pub fn write(&mut self, frame: &[u8], arrival_ns: Nanos, counters: &mut Counters) {
        let arrival_ns = arrival_ns.saturating_add_signed(self.to_unix);
        for (_, ring) in self.rings.iter_mut().filter(|(filter, _)| filter.matches(view_of(frame).topic_bytes())) {
            for index in 0..event_count(frame) {
                let frame = self.printer.event(frame, index);
                count(counters, ring.write(std::iter::once(record(frame, view_of(frame), arrival_ns))));
            }
        }
    }

    pub fn housekeep(&mut self, clock: &Clock, now: Nanos) {
        if now >= self.next_heartbeat_ns {
            self.next_heartbeat_ns = now + HEARTBEAT_INTERVAL_NS;
            self.to_unix = clock.to_unix().unwrap_or(self.to_unix);
            self.rings.iter().for_each(|(_, ring)| ring.beat(now.saturating_add_signed(self.to_unix)));
        }
    }
}

#[inline(always)]
fn record<'a>(frame: &'a [u8], view: FrameView<'a>, arrival_ns: u64) -> Record<'a> {
    Record {
        body: &frame[view.topic_offset()..],
        topic_bytes: view.topic_bytes().len() as u16,
        id: view.id(),
        arrival_ns,
    }
}

#[inline]
fn count(counters: &mut Counters, (count, too_large_count): (u64, u64)) {
    counters.add(Counter::BROADCAST_EVENTS, count);
    counters.add(Counter::BROADCAST_EVENTS_TOO_LARGE, too_large_count);
}

impl<H> Worker<H> {
    /// Writes a burst in which every event succeeded or was a duplicate.
    #[inline(never)]
    pub(super) fn broadcast_burst(&mut self, ring: usize, burst_count: usize) {
        let Self { spec, burst, broadcaster: Some(broadcaster), counters, .. } = self else { return };
        let done = || {
            let events = spec.rings[ring].peek(0..burst_count).zip(&burst.verdicts);
            events.filter_map(|(event, verdict)| matches!(verdict, Verdict::Done).then_some(event))
        };
        let frames = &spec.frames;
        // Only the frame has this flag, and not the event's shape.
        if done().any(|event| frames.bytes(event).first().is_some_and(|head| head & FLAG_ROW != 0)) {
            return done().for_each(|event| broadcaster.write(frames.bytes(event), frames.arrival_ns(event), counters));
        }
        let to_unix = broadcaster.to_unix;
        for (filter, writer) in &mut broadcaster.rings {
            let records = done().filter_map(|event| {
                let frame = frames.bytes(event);
                let view = FrameView::new(frame, event.shape());
                let arrival_ns = || frames.arrival_ns(event).wrapping_add_signed(to_unix);
                filter.matches(view.topic_bytes()).then(|| record(frame, view, arrival_ns()))
            });
            count(counters, writer.write(records));
        }
    }
}
