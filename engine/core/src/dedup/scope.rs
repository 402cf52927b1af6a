//! The scope within which equal ids identify the same event.
//!
//! With [`Scope::Topic`], an id is combined with a keyed hash of its topic before it is inserted into a table. The key
//! is a per-process secret, so a client cannot choose an id on its own topic that collides with an id on another topic.
//! Combined ids are never stored or sent.
#![forbid(unsafe_code)]

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::LazyLock;

use super::id::EventId;

static SECRET: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The set of events among which a client's id must be unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// Ids are unique across all topics.
    #[default]
    Global,
    /// Ids are unique within each topic.
    Topic,
}

impl Scope {
    /// Initializes the secret ahead of time, to keep that work off the data path.
    pub(super) fn prepare() {
        LazyLock::force(&SECRET);
    }

    /// Returns the table key for `id` in this scope.
    #[inline]
    pub fn key<'t>(self, id: [u8; 16], topic: impl FnOnce() -> &'t [u8]) -> EventId {
        match self {
            Self::Global => EventId(id),
            Self::Topic => in_topic(id, topic()),
        }
    }

    /// Returns the table keys for `id` in all scopes. This is needed for stored events, which do not record whether
    /// they came from a client or an input.
    pub fn all_keys(id: [u8; 16], topic: &[u8]) -> [EventId; 2] {
        [EventId(id), in_topic(id, topic)]
    }
}

#[inline(never)]
fn in_topic(id: [u8; 16], topic: &[u8]) -> EventId {
    let mut hasher = SECRET.build_hasher();
    hasher.write(topic);
    let (producer, sequence) = EventId(id).parts();
    EventId::from_parts(producer ^ hasher.finish(), sequence)
}
