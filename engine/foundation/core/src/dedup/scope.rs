//! The scope within which equal ids identify the same event.
//!
//! With [`Scope::Topic`], an id is combined with a keyed hash of its topic before it is inserted into a table. The key
//! is a secret, so a client cannot choose an id on its own topic that collides with an id on another topic. The secret
//! and the combined ids leave the process only when it hands over to a successor.
//!
//! The frame parser's topic hash cannot serve here. It has 32 bits, and two sensors whose topics collide would drop each
//! other's events.
#![forbid(unsafe_code)]

use std::hash::{BuildHasher as _, DefaultHasher, Hasher as _, RandomState};
use std::sync::OnceLock;

use foldhash::SharedSeed;
use foldhash::fast::FoldHasher;

use super::id::EventId;
use crate::user::UserTag;

static SECRET: OnceLock<Secret> = OnceLock::new();

/// The key of the topic hash. There is no seed if the key is inherited from 0.5.0, whose ids were hashed with SipHash.
struct Secret([u64; 2], Option<SharedSeed>);

impl Secret {
    fn new(words: [u64; 2]) -> Self {
        Self(words, Some(SharedSeed::from_u64(words[1])))
    }

    #[inline]
    fn get() -> &'static Self {
        SECRET.get_or_init(|| Self::new([0u8, 1].map(|half| RandomState::new().hash_one(half))))
    }

    #[inline]
    fn hash(&self, topic: &[u8]) -> u64 {
        let Some(seed) = &self.1 else { return self.sip_hash(topic) };
        let mut hasher = FoldHasher::with_seed(self.0[0], seed);
        hasher.write(topic);
        hasher.finish()
    }

    #[cold]
    fn sip_hash(&self, topic: &[u8]) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.0.into_iter().for_each(|half| hasher.write_u64(half));
        hasher.write(topic);
        hasher.finish()
    }
}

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
        Self::secret();
    }

    /// Returns the secret of the topic hash, and whether that hash is SipHash.
    pub fn secret() -> ([u64; 2], bool) {
        (Secret::get().0, Secret::get().1.is_none())
    }

    /// Uses a predecessor's secret, unless this process already has one. Returns whether the two are now equal.
    pub fn inherit_secret(secret: [u64; 2], is_sip: bool) -> bool {
        SECRET.get_or_init(|| if is_sip { Secret(secret, None) } else { Secret::new(secret) }).0 == secret
    }

    /// Returns the table key for `id` in this scope.
    #[inline]
    pub fn key<'t>(self, id: [u8; 16], user: UserTag, topic: impl FnOnce() -> &'t [u8]) -> EventId {
        match self {
            Self::Global => EventId(id),
            Self::Topic => in_topic(id, user, topic()),
        }
    }

    /// Returns the table keys for `id` in all scopes. This is needed for stored events, which do not record whether
    /// they came from a client or an input.
    pub fn all_keys(id: [u8; 16], user: UserTag, topic: &[u8]) -> [EventId; 2] {
        [EventId(id), in_topic(id, user, topic)]
    }
}

#[inline]
fn in_topic(id: [u8; 16], user: UserTag, topic: &[u8]) -> EventId {
    let (producer, sequence) = EventId(id).parts();
    let of_user = if user.is_none() { 0 } else { Secret::get().hash(&user.to_bytes()).rotate_left(1) };
    EventId::from_parts(producer ^ Secret::get().hash(topic) ^ of_user, sequence)
}

#[cfg(test)]
mod tests {
    /// A successor inherits ids that contain this hash, but the library may change its algorithm.
    #[test]
    fn the_topic_hash_is_the_same_in_every_release() {
        assert_eq!(super::Secret([1, 2], None).hash(b"orders/new"), 0x2d96_9bcd_00c0_e17f);
        assert_eq!(super::Secret::new([1, 2]).hash(b"orders/new"), 0x475d_0096_228c_d147);
    }
}
