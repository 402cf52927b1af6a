//! An event, and its name among the events of all engines.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_client::Event;

/// A logged event that was delivered, and is not done until the target has it.
#[derive(Debug)]
pub struct Item {
    pub event: Event,
    /// The identity of the log that it is from, and the stream in it.
    pub log: Arc<str>,
    pub stream: Arc<str>,
    /// The engine has been told what became of it.
    is_settled: AtomicBool,
}

impl Item {
    pub fn new(event: Event, log: Arc<str>, stream: Arc<str>) -> Self {
        Self { event, log, stream, is_settled: AtomicBool::new(false) }
    }

    pub fn offset(&self) -> u64 {
        // Bridges read logged events only, which have one.
        self.event.offset.unwrap_or_default()
    }

    /// What names an event for ever: an event that is delivered again has the same key.
    pub fn key(&self) -> String {
        let (mut epoch, mut offset) = (itoa::Buffer::new(), itoa::Buffer::new());
        [&self.log, &self.stream, epoch.format(self.event.epoch), offset.format(self.offset())].join(".")
    }

    pub fn settle(&self) {
        // Relaxed: the lane's lock orders everything that depends on it.
        self.is_settled.store(true, Ordering::Relaxed);
    }

    pub fn is_settled(&self) -> bool {
        self.is_settled.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
pub mod tests {
    use eventstream_client::{Class, Priority};

    use super::*;

    /// An event as an engine delivers it.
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
        Arc::new(Item::new(event, "0123".into(), "default".into()))
    }

    #[test]
    fn a_key_names_log_stream_epoch_and_offset() {
        assert_eq!(item(7, "a", b"").key(), "0123.default.3.7");
    }
}
