//! Event ids, and the scope within which equal ids identify the same event.
//!
//! With [`Scope::Topic`], an id is combined with keyed hashes of its topic and its user. The key is a secret, so a client
//! cannot choose an id that collides with another user's. It leaves the process only together with the saved ids.
//!
//! The frame parser's topic hash cannot serve here. It has 32 bits, and two sensors whose topics collide would drop each
//! other's events.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::OnceLock;

use foldhash::SharedSeed;
use foldhash::fast::FoldHasher;
use serde::{Deserialize, Serialize};

use super::stripe::RUN_END;
use crate::fold::fold;
use crate::user::UserTag;

/// The fractional part of the golden ratio, which spreads consecutive numbers well.
pub(super) const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

static SECRET: OnceLock<Secret> = OnceLock::new();

/// A sender-assigned event id. All 16 bytes are significant.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct EventId(pub [u8; 16]);

impl EventId {
    /// Builds an id in the conventional format: a producer number followed by a sequence number, both big-endian.
    pub const fn from_parts(producer: u64, sequence: u64) -> Self {
        Self((((producer as u128) << 64) | sequence as u128).to_be_bytes())
    }

    /// Splits the id into two halves. In the conventional format, these are the producer number and the sequence
    /// number.
    #[inline]
    pub const fn parts(self) -> (u64, u64) {
        let whole = u128::from_be_bytes(self.0);
        ((whole >> 64) as u64, whole as u64)
    }
}

impl std::fmt::Debug for EventId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

struct Secret([u64; 2], SharedSeed);

impl Secret {
    fn new(words: [u64; 2]) -> Self {
        Self(words, SharedSeed::from_u64(words[1]))
    }

    #[inline]
    fn get() -> &'static Self {
        // Model checking needs the same stripes and slots in every run.
        let word = |half: u8| {
            if cfg!(any(loom_model, shuttle_model)) { half.into() } else { RandomState::new().hash_one(half) }
        };
        SECRET.get_or_init(|| Self::new([1, 2].map(word)))
    }

    #[inline(always)]
    fn hash(&self, topic: &[u8]) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.0[0], &self.1);
        hasher.write(topic);
        hasher.finish()
    }
}

/// Returns a keyed hash of a number. One round would leave consecutive numbers correlated in some bits.
#[inline]
pub(super) fn mix(number: u64) -> u64 {
    let [first, second] = Secret::get().0;
    fold(fold(number ^ first, SPREAD) ^ second, SPREAD)
}

/// Returns a keyed hash of a payload.
pub(super) fn fingerprint(payload: &[u8]) -> u64 {
    mix(Secret::get().hash(payload))
}

/// An id together with its scope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IdKey {
    pub(super) producer: u64,
    pub(super) number: u64,
    /// The hash of the user, or 0 for an id that matches any user.
    pub(super) user: u64,
    /// The hash of the topic, or 0 for an id that matches any topic.
    pub(super) topic: u64,
}

/// The key of one of a stripe's maps.
pub(super) type MapKey = [u64; 2];

impl IdKey {
    /// Returns the key of an id that is unique among all users and topics.
    #[inline]
    pub const fn global(id: [u8; 16]) -> Self {
        let (producer, number) = EventId(id).parts();
        Self { producer, number, user: 0, topic: 0 }
    }

    pub const fn producer(&self) -> u64 {
        self.producer
    }

    /// Returns the key of the same id from before there were users.
    pub const fn without_user(self) -> Self {
        Self { user: 0, ..self }
    }

    /// Returns whether two ids have the same producer and user.
    #[inline]
    pub(super) const fn is_beside(&self, other: &Self) -> bool {
        self.producer == other.producer && self.user == other.user
    }

    /// Returns the key of the producer's numbers for all topics.
    #[inline]
    pub(super) const fn of_producer(&self) -> MapKey {
        [self.producer, self.user]
    }

    /// Returns the key of the numbers that the producer counts for this topic alone.
    #[inline]
    pub(super) const fn of_topic(&self) -> MapKey {
        [self.producer, self.user ^ self.topic]
    }

    /// Returns the key of the id by itself.
    #[inline]
    pub(super) const fn single(&self) -> MapKey {
        [self.producer ^ self.user ^ self.topic, self.number]
    }

    /// Returns a key that only the events with this id and this payload have. It belongs to no run.
    pub fn with_payload(&self, payload: &[u8]) -> Self {
        Self { number: self.number | RUN_END, topic: self.topic ^ fingerprint(payload), ..*self }
    }

    pub(super) const fn in_boot(&self, count: u32) -> Self {
        Self { topic: self.topic ^ SPREAD.wrapping_mul(count as u64), ..*self }
    }
}

/// The set of events among which a client's id must be unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// Ids are unique across all users and topics.
    #[default]
    Global,
    /// Ids are unique for each user and topic.
    Topic,
}

impl Scope {
    /// Returns the secret of the hashes.
    pub fn secret() -> [u64; 2] {
        Secret::get().0
    }

    /// Uses an earlier run's secret, unless this process already has one. Returns whether the two are now equal.
    pub fn inherit_secret(secret: [u64; 2]) -> bool {
        SECRET.get_or_init(|| Secret::new(secret)).0 == secret
    }

    /// Returns the key for `id` in this scope.
    #[inline(always)]
    pub fn key<'t>(self, id: [u8; 16], user: UserTag, topic: impl FnOnce() -> &'t [u8]) -> IdKey {
        match self {
            Self::Global => IdKey::global(id),
            Self::Topic => {
                let user = if user == UserTag::NONE { 0 } else { mix(user.0) };
                IdKey { user, topic: Secret::get().hash(topic()), ..IdKey::global(id) }
            }
        }
    }

    /// Returns the keys for `id` in all scopes. This is needed for stored events, which do not record whether they came
    /// from a client or an input.
    pub fn all_keys(id: [u8; 16], user: UserTag, topic: &[u8]) -> [IdKey; 2] {
        [Self::Global, Self::Topic].map(|scope| scope.key(id, user, || topic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_big_endian() {
        let id = EventId::from_parts(1, 0x0203);
        assert_eq!(id.0, [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 3]);
        assert_eq!(id.parts(), (1, 0x0203));
    }

    /// Saved ids contain this hash, but the library may change its algorithm.
    #[test]
    fn the_topic_hash_is_the_same_in_every_release() {
        assert_eq!(Secret::new([1, 2]).hash(b"orders/new"), 0x475d_0096_228c_d147);
    }
}
