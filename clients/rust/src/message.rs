//! Messages to publish, and their event ids.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::error::Error;
use crate::reconnect::random;
use crate::types::Priority;
use crate::wire::{Header, check_topic, encode};

/// An event to be published.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    topic: &'a str,
    payload: &'a [u8],
    priority: Priority,
    id: Option<[u8; 16]>,
}

impl<'a> Message<'a> {
    /// Creates a message with medium priority. The publisher generates its event id.
    pub fn new(topic: &'a str, payload: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self { topic, payload: payload.as_ref(), priority: Priority::Medium, id: None }
    }

    pub fn priority(self, priority: Priority) -> Self {
        Self { priority, ..self }
    }

    /// Sets the event id. Use the same id for each attempt to publish the same event, so that the engine processes it once.
    /// Ids are compared within a topic. If you count events, add a producer number that is new at each boot.
    pub fn id(self, id: [u8; 16]) -> Self {
        Self { id: Some(id), ..self }
    }

    /// Appends the message's frame to `out`, stamped with the current time. Returns the event id.
    pub(crate) fn encode(&self, out: &mut Vec<u8>, ids: &mut EventIds, flags: u8) -> Result<[u8; 16], Error> {
        check_topic(self.topic)?;
        let id = self.id.unwrap_or_else(|| ids.next());
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let header =
            Header { priority: self.priority, id: Some(id), sent_time_ns: Some(since.as_nanos() as u64), flags };
        encode(out, &header, self.topic, self.payload)?;
        Ok(id)
    }
}

/// Generates a producer's event ids, which consist of eight random bytes and an eight-byte counter.
#[derive(Debug)]
pub(crate) struct EventIds {
    producer: u64,
    sequence: u64,
}

impl Default for EventIds {
    fn default() -> Self {
        Self { producer: random(), sequence: 0 }
    }
}

impl EventIds {
    pub fn next(&mut self) -> [u8; 16] {
        let id = u128::from(self.producer) << 64 | u128::from(self.sequence);
        self.sequence += 1;
        id.to_be_bytes()
    }
}
