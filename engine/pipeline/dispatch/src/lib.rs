//! Routes events from the ingest queue to the workers: selects the class and worker, and handles full queues.
#![forbid(unsafe_code)]

mod account;
mod backlog;
mod dead_letters;
mod dispatcher;
mod gaps;
pub mod id_loader;
mod link;
mod matched_topics;
mod pins;
mod replicated;
mod ring_limit;
mod routes;
mod sampler;
mod senders;
mod shedding;
mod spill;
mod topic_table;
pub mod trace;
mod transition;
mod unhandled;
mod waits;
mod windows;

pub use account::SourceAccount;
pub use backlog::{BacklogSpec, InheritedEvents, SharedBacklog};
pub use dispatcher::{Dispatcher, DispatcherSpec};
pub use link::{Link, LinkSpec};
pub use matched_topics::MATCHED_TOPICS_BYTES;
pub use replicated::ReplicatedRoute;
pub use sampler::{SAMPLED_TOPIC_BYTES, Sampler, TrafficSample};
pub use senders::DroppedEvents;
pub use spill::SpillPool;
pub use topic_table::{ReplicatedTopics, TopicEntry, TopicTable, TopicTableCell, UnlistedTopics};
pub use unhandled::UnhandledEvents;
pub use windows::{WindowLimits, WindowProfiles};

/// The bit layout of the *topic word*, a 32-bit value that contains a topic's number and flags. The dispatcher replaces
/// an event's topic hash with this value before passing the event to a worker.
///
/// Bits 0 to 23 contain the topic number. Configured topics keep their numbers across reloads. Other topics are hashed
/// into [`UNNAMED_TOPICS`] shared numbers, and so are those of each filter.
pub mod topic_word {
    /// Deduplication is enabled for the topic or its class.
    pub const DEDUP: u32 = 1 << 31;
    /// The topic is configured.
    pub const NAMED: u32 = 1 << 30;
    /// The topic is strictly ordered, so a retry delays its later events.
    pub const STRICT: u32 = 1 << 29;
    /// Mask of the topic's [window profile](super::WindowProfiles) number. Zero means no window.
    pub const WINDOW: u32 = 0x1f << 24;
    pub const NUMBER: u32 = (1 << 24) - 1;
    /// The bit of the number that keeps the topics of filters apart from others.
    pub(crate) const FILTERED: u32 = 1 << 23;

    /// Returns the ordering key of a strictly ordered topic, or `None` for other topics.
    #[inline]
    pub fn strict_key(word: u32) -> Option<u32> {
        (word & STRICT != 0).then_some(word & NUMBER)
    }
}
