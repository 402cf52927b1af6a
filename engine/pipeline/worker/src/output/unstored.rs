//! Detects the events that a realtime worker emits to a logged topic. Only live subscribers receive them.
//!
//! - **Invariant**: only a reload, and the start and the end of a finding, allocate or lock.

use std::sync::Arc;

use eventstream_core::frame::Parser;
use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::{TopicTable, TopicTableCell};
use eventstream_storage::{TopicFilter, is_logged};

use crate::status::HandlerStatus;

/// Time after the last such event at which its health finding is cleared.
const REPORTED_NS: Nanos = 60_000_000_000;

/// Decides whether the log stores a topic. A configured topic is stored if its class is. Any other topic is stored if
/// it matches the filter of a named stream.
#[derive(Clone)]
pub struct LoggedTopics {
    pub table: Arc<TopicTableCell>,
    /// Hashes a topic for the lookup in `table`.
    pub parser: Parser,
    /// The filters of the named streams.
    pub of_streams: Vec<TopicFilter>,
}

pub(crate) struct UnstoredEmits {
    topics: LoggedTopics,
    /// The current table and its version.
    table: (u64, Arc<TopicTable>),
    /// The topic that the finding names. Empty if there is no finding.
    topic: Vec<u8>,
    emitted_ns: Nanos,
    is_reported: bool,
}

impl UnstoredEmits {
    pub fn new(topics: LoggedTopics) -> Box<Self> {
        Box::new(Self { table: topics.table.load(), topics, topic: Vec::new(), emitted_ns: 0, is_reported: true })
    }

    fn is_logged(&self, topic: &[u8]) -> bool {
        match self.table.1.find(self.topics.parser.topic_hash(topic), || topic) {
            Some(found) => is_logged(found.class()),
            None => self.topics.of_streams.iter().any(|filter| filter.matches(topic)),
        }
    }

    fn follow_reload(&mut self) {
        if self.topics.table.newer_than(self.table.0) {
            off_data_path(|| self.table = self.topics.table.load());
            // The reload may have changed the class of the input. If not, the next event raises the finding again.
            self.clear();
        }
    }

    fn clear(&mut self) {
        self.is_reported &= self.topic.is_empty();
        self.topic.clear();
    }

    /// Records an emitted event, and returns whether its topic is logged.
    pub fn note(&mut self, topic: &[u8], now: Nanos) -> bool {
        self.follow_reload();
        if !self.is_logged(topic) {
            return false;
        }
        if self.topic.is_empty() {
            off_data_path(|| self.topic.extend_from_slice(topic));
            self.is_reported = false;
        }
        self.emitted_ns = now;
        true
    }

    pub fn report(&mut self, status: &HandlerStatus, now: Nanos) {
        self.follow_reload();
        if now >= self.emitted_ns + REPORTED_NS {
            self.clear();
        }
        if !self.is_reported
            && let Ok(mut shared) = status.unstored_topic.try_lock()
        {
            off_data_path(|| *shared = (!self.topic.is_empty()).then(|| String::from_utf8_lossy(&self.topic).into()));
            self.is_reported = true;
        }
    }
}
