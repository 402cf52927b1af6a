//! A delivered event with its globally unique key, as a view into buffers that many events share.

mod chunk;
mod events;
mod shaped;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_client::EventRef;
use eventstream_record::prefetch::{PREFETCH_DISTANCE, prefetch_start};

use self::chunk::Chunk;
pub use self::chunk::{ChunkSlice, GroupState, HeldItem, Origin, Unshaped};
pub use self::events::Events;
use self::shaped::EarlierLine;
pub use self::shaped::{Draft, Shaped, ShapedEvents};
use crate::template::Route;

/// The subscription number of an event that was read ahead. The engine does not use it.
pub const READ_AHEAD_SUB: u32 = 0;

/// A logged event that the engine has delivered. It is not acked until the target has stored it.
#[derive(Clone, Copy)]
pub struct Item<'a> {
    /// The event, with its shaped payload.
    pub event: EventRef<'a>,
    /// The event's log id, which identifies the run that wrote it.
    pub log: &'a Arc<str>,
    pub stream: &'a Arc<str>,
    pub shaped: &'a Shaped,
    /// The text of the route, the record key and the paths.
    names: &'a str,
    chunk: &'a Arc<Chunk>,
    index: usize,
}

impl std::fmt::Debug for Item<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.key())
    }
}

/// One of the lines that the file target writes for an event. For other targets, it is the whole event with its route.
#[derive(Clone, Copy)]
pub struct FileLine<'a> {
    pub path: &'a str,
    pub rule_index: u16,
    pub text: &'a [u8],
    /// Whether the line is in its file, although the event must be retried for another.
    pub is_written: &'a AtomicBool,
}

impl FileLine<'_> {
    pub fn is_due(&self) -> bool {
        !self.is_written.load(Ordering::Relaxed)
    }
}

/// Assigns each event a distinct timestamp, because the engine uses one timestamp for all events that it logs together.
///
/// The event's offset replaces the sub-millisecond digits. Timestamps therefore increase with offsets, and a
/// redelivered event gets the same timestamp.
#[derive(Default)]
pub struct UniqueTimes {
    /// The last event's timestamp in milliseconds, and the base offset for events in that millisecond. The base offset
    /// is a multiple of one million.
    last: (u64, u64),
}

impl UniqueTimes {
    pub fn assign(&mut self, item: &Item<'_>) {
        item.chunk.unique_times_ns[item.index].store(self.of(item.time_ns(), item.offset()), Ordering::Relaxed);
    }

    fn of(&mut self, time_ns: u64, offset: u64) -> u64 {
        const MILLION: u64 = 1_000_000;
        let millisecond = time_ns / MILLION;
        // When offsets cross a multiple of one million, carry into the next millisecond so that time never goes
        // backwards.
        if millisecond != self.last.0 || !(self.last.1..self.last.1 + 2 * MILLION).contains(&offset) {
            self.last = (millisecond, offset - offset % MILLION);
        }
        millisecond * MILLION + (offset - self.last.1)
    }
}

/// Returns a payload without the NULs that many senders append.
pub fn without_trailing_nuls(payload: &[u8]) -> &[u8] {
    &payload[..payload.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

/// Returns the number of leading events that come from the same log.
pub fn count_in_first_log(items: &[Item<'_>]) -> usize {
    items.iter().take_while(|item| item.is_from(items[0].log)).count()
}

/// Iterates over events, and fetches their memory ahead, because other threads have written it.
pub fn prefetched<'a>(items: &'a [Item<'a>]) -> impl Iterator<Item = &'a Item<'a>> {
    let mut later = items.get(PREFETCH_DISTANCE..).unwrap_or_default().iter();
    items.iter().inspect(move |_| {
        let Some(Item { event, shaped, names, .. }) = later.next() else { return };
        prefetch_start(event.payload, 512);
        prefetch_start(std::slice::from_ref(event.metadata), usize::MAX);
        prefetch_start(std::slice::from_ref(*shaped), usize::MAX);
        prefetch_start(event.topic.as_bytes(), 64);
        prefetch_start(names.as_bytes(), 64);
    })
}

impl<'a> Item<'a> {
    fn earlier_lines(&self) -> &'a [EarlierLine] {
        let results = self.chunk.results();
        if results.earlier_lines.is_empty() {
            return &[];
        }
        &results.earlier_lines[results.events[self.index].earlier_lines.range()]
    }

    pub fn is_from(&self, log: &Arc<str>) -> bool {
        Arc::ptr_eq(self.log, log) || self.log == log
    }

    /// Returns whether the event came through a second subscription, so that its ack may have to wait.
    pub fn is_read_ahead(&self) -> bool {
        self.event.sub == READ_AHEAD_SUB
    }

    /// Returns a number that identifies this delivery within its lane, also across retries.
    pub fn sequence(&self) -> u64 {
        self.chunk.origin.sequence + self.index as u64
    }

    pub fn group(&self) -> &'a GroupState {
        &self.chunk.origin.group
    }

    /// Returns the time under which the target stores the event.
    pub fn time_ns(&self) -> u64 {
        self.shaped.time_ns.unwrap_or(self.event.received_time_ns)
    }

    /// Returns the timestamp from [`UniqueTimes`].
    pub fn unique_time_ns(&self) -> u64 {
        self.chunk.unique_times_ns[self.index].load(Ordering::Relaxed)
    }

    pub fn route(&self) -> Route<'a> {
        Route {
            key: self.shaped.route.map_or(self.event.topic, |route| &self.names[route.range()]),
            topic: (!self.shaped.is_over_name_limit).then_some(self.event.topic),
        }
    }

    /// Returns the Kafka record key, unless it has no template or is empty.
    pub fn record_key(&self) -> Option<&'a str> {
        Some(&self.names[self.shaped.record_key.range()]).filter(|key| !key.is_empty())
    }

    #[inline]
    pub fn file_lines(&self) -> impl Iterator<Item = FileLine<'a>> + use<'a> {
        let Self { event, shaped, .. } = *self;
        let names = self.names;
        let earlier =
            self.earlier_lines().iter().map(|it| (&names[it.path.range()], it.rule_index, it.end, &it.is_written));
        let last = (self.route().key, shaped.rule_index, event.payload.len(), &shaped.is_last_line_written);
        let mut start = 0;
        earlier.chain((!shaped.is_discarded).then_some(last)).map(move |(path, rule_index, end, is_written)| FileLine {
            path,
            rule_index,
            text: &event.payload[std::mem::replace(&mut start, end)..end],
            is_written: &is_written.0,
        })
    }

    /// Returns the epoch and offset, which order the events of a stream.
    pub fn position(&self) -> (u32, u64) {
        (self.event.epoch, self.offset())
    }

    pub fn offset(&self) -> u64 {
        // Bridges read only logged events, which always have an offset.
        self.event.offset.unwrap_or_default()
    }

    /// Returns a permanent, unique key for the event. A redelivered event has the same key.
    pub fn key(&self) -> String {
        let mut key = String::with_capacity(self.log.len() + self.stream.len() + 32);
        self.key_in(&mut key);
        key
    }

    /// Like [`key`](Self::key), in a buffer that can be reused.
    pub fn key_in<'b>(&self, buffer: &'b mut String) -> &'b str {
        buffer.clear();
        for part in [&**self.log, self.stream, itoa::Buffer::new().format(self.event.epoch)] {
            buffer.push_str(part);
            buffer.push('.');
        }
        buffer.push_str(itoa::Buffer::new().format(self.offset()));
        buffer
    }
}

#[cfg(test)]
pub mod tests {
    use eventstream_client::{Class, EventMetadata, Priority};

    use super::*;

    /// The parts of an item that a test can change.
    pub struct Parts {
        pub origin: Origin,
        pub event: EventMetadata,
        pub draft: Draft,
    }

    pub fn origin(log: &str) -> Origin {
        let group = GroupState { saved_offsets: Some(Vec::new()), ..GroupState::default() }.into();
        Origin { log: log.into(), stream: "default".into(), sequence: 0, group }
    }

    /// Builds an item as if the engine had delivered it. Its memory is never freed.
    pub fn item(offset: u64, topic: &str, payload: &[u8]) -> Item<'static> {
        item_with(offset, topic, payload, |_| {})
    }

    pub fn item_with(offset: u64, topic: &str, payload: &[u8], change: impl FnOnce(&mut Parts)) -> Item<'static> {
        let event = EventMetadata {
            id: Some([0xab; 16]),
            sent_time_ns: None,
            priority: Priority::Medium,
            class: Class::Transactional,
            delivery_count: 1,
            node: 0,
            epoch: 3,
            offset: Some(offset),
            received_time_ns: 1_700_000_000_123_456_789,
            sub: 1,
        };
        let mut parts = Parts { origin: origin("0123"), event, draft: Draft::default() };
        change(&mut parts);
        let held = HeldItem::new(parts.origin, EventRef { topic, payload, metadata: &parts.event }, &mut parts.draft);
        let item = Box::leak(Box::new(held)).item();
        UniqueTimes::default().assign(&item);
        item
    }

    #[test]
    fn a_held_event_keeps_its_state_but_not_its_chunk() {
        let unshaped = Unshaped::new(origin("0123"), &[0, 1].map(|offset| item(offset, "a", b"original").event));
        let slice = unshaped.slice();
        let mut results = ShapedEvents::default();
        for [first, second] in [["f", "g"], ["h", "i"]] {
            let mut draft = Draft::default();
            draft.set_route(first);
            draft.start_line(1, 2);
            draft.set_route(second);
            results.push(&mut draft, b"x\ny\n");
        }
        unshaped.complete(results);
        let item = slice.items().last().unwrap();
        UniqueTimes::default().assign(&item);
        item.file_lines().next().unwrap().is_written.store(true, Ordering::Relaxed);

        let held = item.hold();
        let copy = held.item();
        let lines = copy.file_lines().map(|line| (line.path, line.text, line.is_written.load(Ordering::Relaxed)));
        assert_eq!(Vec::from_iter(lines), [("h", &b"x\n"[..], true), ("i", b"y\n", false)]);
        assert_eq!((copy.sequence(), copy.key(), copy.unique_time_ns()), (1, item.key(), item.unique_time_ns()));
        assert_eq!(Arc::strong_count(item.chunk), 1);
    }

    #[test]
    fn times_increase_when_offsets_pass_a_million() {
        let mut times = UniqueTimes::default();
        let found = [999_999, 1_000_000, 1_001_000].map(|offset| times.of(1_700_000_000_123_456_789, offset));
        assert_eq!(found, [1_700_000_000_123_999_999, 1_700_000_000_124_000_000, 1_700_000_000_124_001_000]);
    }

    #[test]
    fn a_key_names_log_stream_epoch_and_offset() {
        assert_eq!(item(7, "a", b"").key(), "0123.default.3.7");
    }
}
