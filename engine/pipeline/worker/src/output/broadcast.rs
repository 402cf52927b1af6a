//! Writes the events that a handler has completed or emitted to the worker's ring in each broadcast buffer.
//!
//! - **Overload**: none. A ring overwrites its oldest events, and the worker never waits for a reader.
//! - **Invariant**: an event is published at once, before it is logged or acknowledged.

use eventstream_broadcast::writer::{Batch, Record, Writer};
use eventstream_core::frame::{FLAG_ID, FLAG_ROW, HEADER_BYTES, Shape};
use eventstream_core::memory::{Event, Frames};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_metrics::{Counter, Counters};
use eventstream_storage::TopicFilter;
use eventstream_storage::format::rows::{FramePrinter, event_count};

/// Each heartbeat costs the spinning readers a cache miss.
const HEARTBEAT_INTERVAL_NS: Nanos = 100_000_000;
/// Time in the worker's queue from which the readers learn that an event is delayed.
const DELAYED_NS: Nanos = 100_000_000;

pub(crate) struct Broadcaster {
    outlets: Vec<Outlet>,
    printer: FramePrinter,
    /// The offset from the engine's clock to Unix time.
    to_unix: i64,
    next_heartbeat_ns: Nanos,
}

/// The worker's ring in one buffer.
struct Outlet {
    filter: TopicFilter,
    writer: Writer,
}

impl Broadcaster {
    pub fn new(rings: Vec<(TopicFilter, Writer)>, clock: &Clock) -> Self {
        let outlets = rings.into_iter().map(|(filter, writer)| Outlet { filter, writer });
        Self {
            outlets: outlets.collect(),
            printer: FramePrinter::default(),
            to_unix: clock.to_unix_at_first(),
            next_heartbeat_ns: 0,
        }
    }

    /// Writes a frame without its length.
    #[inline(never)]
    pub fn write(&mut self, frame: &[u8], arrival_ns: Nanos, counters: &mut Counters) {
        for outlet in &mut self.outlets {
            outlet.write(frame, arrival_ns.wrapping_add_signed(self.to_unix), &mut self.printer, counters);
        }
    }

    /// Writes a run of events.
    #[inline(never)]
    pub fn write_run<'a>(
        &mut self,
        events: impl ExactSizeIterator<Item = &'a Event> + Clone,
        frames: &'a Frames,
        counters: &mut Counters,
    ) {
        let arrival_of = |event| frames.arrival_ns(event).wrapping_add_signed(self.to_unix);
        for outlet in &mut self.outlets {
            let mut left = events.clone();
            loop {
                let count = outlet.writer.write_batch(|batch| {
                    while let Some(first) = left.clone().next() {
                        let count = push_alike(batch, left.clone(), (first, arrival_of(first), frames), &outlet.filter);
                        let Some(last) = count.checked_sub(1) else { break };
                        left.nth(last);
                    }
                });
                counters.add(Counter::BROADCAST_EVENTS, count);
                // The batch ends before an event that is typed, or needs a new claim.
                let Some(event) = left.next() else { break };
                outlet.write(frames.bytes(event), arrival_of(event), &mut self.printer, counters);
            }
        }
    }

    /// Renews the heartbeats. `inputs` are the worker's queues.
    pub fn housekeep(&mut self, inputs: &mut [spsc::Consumer<Event>], frames: &Frames, clock: &Clock, now: Nanos) {
        if now < self.next_heartbeat_ns {
            return;
        }
        self.next_heartbeat_ns = now + HEARTBEAT_INTERVAL_NS;
        self.to_unix = clock.to_unix().unwrap_or(self.to_unix);
        let unix = |time_ns: Nanos| time_ns.saturating_add_signed(self.to_unix);
        for outlet in &self.outlets {
            let delayed = inputs.iter_mut().filter_map(|input| outlet.delayed_since_ns(input, frames, now));
            outlet.writer.beat(unix(now), delayed.min().map(unix));
        }
    }
}

impl Outlet {
    /// Returns the arrival time of the first event in `input`, if it is late and may hold back events for this buffer.
    /// Such events can also be in the backlog, or be emitted, so every worker that has written to the buffer counts.
    /// Until one has, all workers count.
    fn delayed_since_ns(&self, input: &mut spsc::Consumer<Event>, frames: &Frames, now: Nanos) -> Option<Nanos> {
        let count = input.available(usize::MAX);
        let arrival_ns = frames.arrival_ns(input.peek(0..count).next()?);
        let is_selected = |event| self.filter.matches(frames.view(event).topic_bytes());
        let is_late = now.saturating_sub(arrival_ns) > DELAYED_NS;
        (is_late && (self.writer.is_used() || self.writer.is_file_unused() || input.peek(0..count).any(is_selected)))
            .then_some(arrival_ns)
    }

    /// Writes a frame without its length. A typed row or set becomes JSON.
    #[inline(never)]
    fn write(&mut self, frame: &[u8], arrival_ns: u64, printer: &mut FramePrinter, counters: &mut Counters) {
        let Some(shape) = frame.first_chunk().copied().map(Shape::from_header) else { return };
        if self.filter.matches(topic_of(&record(frame, shape, arrival_ns))) {
            for index in 0..event_count(frame) {
                let is_too_large = self.writer.write(record(printer.event(frame, index), shape, arrival_ns));
                counters.add(Counter::BROADCAST_EVENTS, 1);
                counters.add(Counter::BROADCAST_EVENTS_TOO_LARGE, is_too_large.into());
            }
        }
    }
}

/// Pushes the selected events that arrived together with `first`, as far as it can. Returns the index of the next event.
#[inline(never)]
fn push_alike<'a>(
    batch: &mut Batch<'_>,
    mut events: impl ExactSizeIterator<Item = &'a Event>,
    (first, arrival_ns, frames): (&Event, u64, &'a Frames),
    filter: &TopicFilter,
) -> usize {
    let bytes_of = frames.bytes_of_alike(first);
    let head = first.shape().head();
    let count = events.len();
    while let Some(event) = events.next() {
        let index = count - events.len() - 1;
        let Some(frame) = bytes_of(event) else { return index };
        let record = record(frame, Shape::new(head, event.shape().topic_length()), arrival_ns);
        // Only the frame has this flag, and not the event's shape.
        if filter.matches(topic_of(&record)) && (frame[0] & FLAG_ROW != 0 || !batch.push(record)) {
            return index;
        }
    }
    count
}

#[inline(always)]
fn topic_of<'a>(record: &Record<'a>) -> &'a [u8] {
    &record.body[..record.topic_bytes.into()]
}

#[inline(always)]
fn record(frame: &[u8], shape: Shape, arrival_ns: u64) -> Record<'_> {
    let body = &frame[shape.topic_start()..];
    let mut record = Record { body, topic_bytes: shape.topic_length(), id: None, arrival_ns };
    if shape.has(FLAG_ID) {
        record.id = Some(frame[HEADER_BYTES..].first_chunk().expect("the parser has checked the frame's length"));
    }
    record
}
