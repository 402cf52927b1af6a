//! The 16-byte event id and its seeded hash.
#![forbid(unsafe_code)]

use std::hash::{BuildHasher, RandomState};

use crate::fold::fold;

/// A sender-assigned event id. All 16 bytes are opaque and significant.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct EventId(pub [u8; 16]);

impl EventId {
    /// Builds an id in the conventional format: a producer number followed by a sequence number, both big-endian.
    pub const fn from_parts(producer: u64, sequence: u64) -> Self {
        Self((((producer as u128) << 64) | sequence as u128).to_be_bytes())
    }

    /// Splits the id into two halves. In the conventional format, these are the producer number and the sequence
    /// number.
    pub const fn parts(self) -> (u64, u64) {
        let whole = u128::from_be_bytes(self.0);
        ((whole >> 64) as u64, whole as u64)
    }

    /// Returns the id as two native-endian words. The result is not portable, so only the table uses it.
    #[inline]
    pub(super) const fn halves(self) -> [u64; 2] {
        let whole = u128::from_ne_bytes(self.0);
        [whole as u64, (whole >> 64) as u64]
    }

    #[inline]
    pub(super) const fn from_halves([first, second]: [u64; 2]) -> Self {
        Self(((second as u128) << 64 | first as u128).to_ne_bytes())
    }
}

impl std::fmt::Debug for EventId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// Random per-table hash keys, which prevent a sender from choosing ids that collide in one bucket.
pub(super) struct Seed {
    keys: [u64; 3],
}

impl Seed {
    pub(super) fn random() -> Self {
        if cfg!(any(loom_model, shuttle_model)) {
            // Model checking requires deterministic runs.
            return Self { keys: [1, 2, 3] };
        }
        // `RandomState` provides the 24 random bytes without an extra dependency.
        let state = RandomState::new();
        Self { keys: [0u64, 1, 2].map(|i| state.hash_one(i)) }
    }

    /// Hashes an id with two folded multiplications. A single round would leave consecutive sequence numbers correlated
    /// in the low bits. The second round spreads them over both the bucket index and the fingerprint.
    #[inline]
    pub(super) fn hash(&self, id: EventId) -> u64 {
        let [one, other] = id.halves();
        let first = fold(one ^ self.keys[0], other ^ self.keys[1]);
        fold(first ^ self.keys[2], 0x9e37_79b9_7f4a_7c15)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_big_endian_and_round_trip() {
        let id = EventId::from_parts(1, 0x0203);
        assert_eq!(id.0, [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 3]);
        assert_eq!(id.parts(), (1, 0x0203));
        assert_eq!(EventId::from_halves(id.halves()), id);
        assert_eq!(format!("{id:?}"), "00000000000000010000000000000203");
    }

    #[test]
    fn consecutive_sequences_spread_evenly() {
        let seed = Seed::random();
        let (mut high, mut low) = ([0u32; 256], [0u32; 256]);
        for sequence in 0..256 * 256 {
            let hash = seed.hash(EventId::from_parts(7, sequence));
            high[(hash >> 56) as usize] += 1;
            low[(hash & 255) as usize] += 1;
        }
        // The expected count is 256. Allow eight standard deviations on either side.
        for count in high.iter().chain(&low) {
            assert!((128..=384).contains(count), "{count} of 256");
        }
    }
}
