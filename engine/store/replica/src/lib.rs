//! One node's raft log. The `cluster` crate appends to it, and backups and commands open it without raft. It is a
//! write-ahead log: a [`StreamQueue`] carries its events to ordinary streams, from which all readers get them.
#![forbid(unsafe_code)]

mod directory;
pub mod format;
pub mod log;
pub mod maintenance;
pub mod safeguard;
mod stream_queue;

use eventstream_core::dedup::IdKey;
use eventstream_core::user::UserTag;

pub use directory::Directory;
pub use log::{Extent, Job, Log, LogOptions, OpenError, Retention, create, read_identity};
pub use stream_queue::{Excerpt, Step, StreamProgress, StreamQueue};

pub type EventId = [u8; 16];

/// The id of an event in the log, with the facts that decide which other events are its duplicates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoggedId<'a> {
    pub id: EventId,
    pub topic: &'a [u8],
    pub user: UserTag,
    /// The [`payload_digest`], or `None` if the id comes from a checkpoint.
    pub digest: Option<[u8; 4]>,
}

/// Returns the bytes that stand for a payload in the table of ids. They tell a rebooted device's event from a duplicate.
pub fn payload_digest(payload: &[u8]) -> [u8; 4] {
    eventstream_core::memory::crc32c_append(0, payload).to_be_bytes()
}

/// Access to the plain records in an entry of [`format::Kind::Events`], which are otherwise opaque to the node.
pub trait Records {
    /// Stamps the records with consecutive offsets starting at `first`, and with the log time.
    fn place(&self, records: &mut [u8], first: u64, time_ns: u64);
    /// Calls `each` for each event that has an id, in order.
    fn for_each_id(&self, records: &[u8], each: &mut dyn FnMut(LoggedId<'_>));
    /// Returns the id under which an event is claimed. It is never stored, so it may differ after a restart.
    fn key(&self, logged: LoggedId<'_>) -> IdKey {
        IdKey::global(logged.id)
    }
    /// Returns whether the ids on a topic come from the events' producers, so that gap tracking follows them.
    fn has_producers(&self, _topic: &[u8]) -> bool {
        true
    }
}
