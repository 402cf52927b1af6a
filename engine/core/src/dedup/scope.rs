//! The scope in which two equal ids mean the same event.
//!
//! With [`Scope::Topic`], an id is combined with a keyed hash of its topic before it enters a table. The key is a secret of this process,
//! so a client cannot choose an id for its own topic that collides with an id of another topic. Combined ids are never stored or sent.
#![forbid(unsafe_code)]

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::LazyLock;

use super::id::EventId;

static SECRET: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The set of events among which a client's id must be unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// All events.
    #[default]
    Global,
    /// The events of one topic.
    Topic,
}

impl Scope {
    /// Draws the secret, so that the data path does not have to.
    pub(super) fn prepare() {
        LazyLock::force(&SECRET);
    }

    /// Returns the key under which a table remembers `id`.
    #[inline]
    pub fn key<'t>(self, id: [u8; 16], topic: impl FnOnce() -> &'t [u8]) -> EventId {
        match self {
            Self::Global => EventId(id),
            Self::Topic => in_topic(id, topic()),
        }
    }

    /// Returns the keys of all scopes, for a stored event that does not record whether it came from a client or an input.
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
