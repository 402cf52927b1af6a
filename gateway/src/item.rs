//! A delivered event with its globally unique key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_client::Event;

use crate::template::Route;

/// A logged event that the engine has delivered. It is not acked until the target has stored it.
#[derive(Debug)]
pub struct Item {
    pub event: Event,
    /// The event's log id, which identifies the run that wrote it.
    pub log: Arc<str>,
    pub stream: Arc<str>,
    /// The timestamp assigned by [`UniqueTimes`].
    pub unique_time_ns: u64,
    pub shaped: Shaped,
    is_stored: AtomicBool,
    is_rejected: AtomicBool,
    was_seen_by_keeper: AtomicBool,
}

/// The values that were derived from an event's original payload.
#[derive(Debug, Default)]
pub struct Shaped {
    /// The route, unless it is just the topic.
    pub route: Option<Arc<str>>,
    /// The Kafka record key, if it has a template.
    pub record_key: Option<Box<str>>,
    /// The record's own time, if the bridge uses it and the record has one.
    pub time_ns: Option<u64>,
    /// Whether the payload was a summary's row, if a shape for Graphite has changed it.
    pub was_summary_row: Option<bool>,
    /// The index of the file target's rule that applies.
    pub rule_index: u16,
    /// The lines of rules with `continue`, with which the payload starts.
    earlier_lines: Vec<EarlierLine>,
    is_last_line_written: AtomicBool,
    /// Whether the file target's rules discard the event.
    pub is_discarded: bool,
    /// Whether values in the route or in a series were replaced because of `max_field_values`.
    pub is_over_value_limit: bool,
    /// Whether that includes the parts of the topic.
    pub is_over_name_limit: bool,
    /// The sorted hashes of the event's series that become `other`.
    pub other_series: Vec<u128>,
}

#[derive(Debug)]
struct EarlierLine {
    path: Arc<str>,
    rule_index: u16,
    /// The position after it in the payload.
    end: usize,
    is_written: AtomicBool,
}

/// One of the lines that the file target writes for an event.
#[derive(Clone, Copy)]
pub struct FileLine<'a> {
    pub path: &'a str,
    pub rule_index: u16,
    pub text: &'a [u8],
    /// Whether the line is in its file, although the event must be retried for another.
    pub is_written: &'a AtomicBool,
}

impl Shaped {
    /// Starts the line of a file rule at a position in the payload. The current route becomes that of an earlier line.
    pub fn start_line(&mut self, rule_index: u16, position: usize) {
        let rule_index = std::mem::replace(&mut self.rule_index, rule_index);
        let earlier = |path| EarlierLine { path, rule_index, end: position, is_written: AtomicBool::new(false) };
        self.earlier_lines.extend(self.route.take().map(earlier));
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
    pub fn of(&mut self, time_ns: u64, offset: u64) -> u64 {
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
pub fn count_in_first_log(items: &[Arc<Item>]) -> usize {
    items.iter().take_while(|item| item.log == items[0].log).count()
}

impl Item {
    pub fn new(event: Event, shaped: Shaped, log: Arc<str>, stream: Arc<str>, times: &mut UniqueTimes) -> Self {
        let (is_stored, is_rejected, was_seen_by_keeper) = Default::default();
        let unique_time_ns =
            times.of(shaped.time_ns.unwrap_or(event.received_time_ns), event.offset.unwrap_or_default());
        Self { unique_time_ns, event, log, stream, shaped, is_stored, is_rejected, was_seen_by_keeper }
    }

    /// Returns the time under which the target stores the event.
    pub fn time_ns(&self) -> u64 {
        self.shaped.time_ns.unwrap_or(self.event.received_time_ns)
    }

    pub fn route(&self) -> Route<'_> {
        let topic = &*self.event.topic;
        Route {
            key: self.shaped.route.as_deref().unwrap_or(topic),
            topic: (!self.shaped.is_over_name_limit).then_some(topic),
        }
    }

    pub fn file_lines(&self) -> impl Iterator<Item = FileLine<'_>> {
        let (shaped, payload, mut start) = (&self.shaped, &self.event.payload, 0);
        let earlier = shaped.earlier_lines.iter().map(|it| (&*it.path, it.rule_index, it.end, &it.is_written));
        let last = (self.route().key, shaped.rule_index, payload.len(), &shaped.is_last_line_written);
        earlier.chain((!shaped.is_discarded).then_some(last)).map(move |(path, rule_index, end, is_written)| FileLine {
            path,
            rule_index,
            text: &payload[std::mem::replace(&mut start, end)..end],
            is_written,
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
        let (mut epoch, mut offset) = (itoa::Buffer::new(), itoa::Buffer::new());
        [&self.log, &self.stream, epoch.format(self.event.epoch), offset.format(self.offset())].join(".")
    }

    // All flags are Relaxed: the lane's lock orders everything that depends on them.
    pub fn mark_stored(&self) {
        self.is_stored.store(true, Ordering::Relaxed);
    }

    pub fn mark_rejected(&self) {
        self.is_rejected.store(true, Ordering::Relaxed);
    }

    pub fn is_rejected(&self) -> bool {
        self.is_rejected.load(Ordering::Relaxed)
    }

    pub fn is_settled(&self) -> bool {
        self.is_stored.load(Ordering::Relaxed) || self.is_rejected()
    }

    /// Records that the thread that extends ack deadlines has seen this event. Returns whether it had seen the event
    /// before.
    pub fn mark_seen_by_keeper(&self) -> bool {
        self.was_seen_by_keeper.swap(true, Ordering::Relaxed)
    }
}

#[cfg(test)]
pub mod tests {
    use eventstream_client::{Class, Priority};

    use super::*;

    /// Builds an item as if the engine had delivered it.
    pub fn item(offset: u64, topic: &str, payload: &[u8]) -> Arc<Item> {
        let event = Event {
            topic: topic.to_owned(),
            payload: payload.to_vec(),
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
        Arc::new(Item::new(event, Shaped::default(), "0123".into(), "default".into(), &mut UniqueTimes::default()))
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
