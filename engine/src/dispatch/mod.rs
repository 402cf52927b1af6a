//! From the ingest queue to the workers: which class an event belongs to, which worker takes it, and what happens when
//! there is no room.

mod account;
mod bursts;
mod dispatcher;
mod link;
mod pins;
mod replicated;
mod routes;
mod sampler;
mod shedding;
mod spill;
mod topic_table;
mod transition;
mod waits;
mod windows;

pub use crate::frame::UNNAMED_TOPICS;
pub use account::SourceAccount;
pub use bursts::BurstLimits;
pub use dispatcher::{Dispatcher, DispatcherSpec};
pub use link::{Link, LinkSpec};
pub(crate) use replicated::ReplicatedRoute;
pub use sampler::{Sampler, TrafficSample};
pub use spill::SpillPool;
pub use topic_table::{TopicEntry, TopicTable, TopicTableCell};
pub use windows::{WindowLimits, WindowProfiles};

/// What the dispatcher writes over an event's topic hash for the worker.
///
/// Bits 0 to 23 are the topic's number: configured topics keep theirs over reloads; the others share
/// [`UNNAMED_TOPICS`] numbers by hash.
pub mod topic_word {
    /// The topic, or its class, asks for deduplication.
    pub const DEDUP: u32 = 1 << 31;
    /// The topic is configured.
    pub const NAMED: u32 = 1 << 30;
    /// A retry holds back the topic's later events.
    pub const STRICT: u32 = 1 << 29;
    /// Which of the [windows](super::WindowProfiles) the topic has; zero for none.
    pub const WINDOW: u32 = 0x1f << 24;
    pub const NUMBER: u32 = (1 << 24) - 1;

    /// What the events of a topic in strict order have in common; `None` for those of others.
    #[inline]
    pub fn strict_key(word: u32) -> Option<u32> {
        (word & STRICT != 0).then_some(word & NUMBER)
    }
}
