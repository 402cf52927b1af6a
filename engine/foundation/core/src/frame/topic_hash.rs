//! Hashes a topic and scans it for special characters in a single pass.
//!
//! The hash chains folded multiplications over 8-byte words. Its key and multiplier are derived from the seed, so that
//! senders cannot choose colliding topics.
//!
//! The scan tests the same words eight bytes at a time ("Bit Twiddling Hacks", S. Anderson). It flags every byte below
//! `,`, which covers NUL, `#`, `+` and the `$` of control topics. Other bytes in that range are rare enough in topics
//! that the slow path can handle them.

use super::word_at;
use crate::fold::fold;

/// The lowest byte value that needs no special handling in a topic, repeated in all eight bytes of a word.
const LOWEST: u64 = u64::from_ne_bytes([b','; 8]);
const HIGHS: u64 = 0x8080_8080_8080_8080;

/// Secret keys for the topic hash.
#[derive(Clone, Debug)]
pub(super) struct TopicHash {
    key: u64,
    multiplier: u64,
}

impl TopicHash {
    pub(super) fn new(seed: u64) -> Self {
        // splitmix64 (Steele, Lea, Flood 2014), so that similar seeds give unrelated keys.
        let mut state = seed;
        let mut next = || {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut word = state;
            word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            word ^ (word >> 31)
        };
        // Multiplying by an odd number preserves all input bits.
        Self { key: next(), multiplier: next() | 1 }
    }

    /// Hashes a topic that is not embedded in a frame.
    pub(super) fn of(&self, topic: &[u8]) -> u32 {
        let hashed = self.of_end(topic, 0).or_else(|| {
            let mut padded = [0; 8];
            padded[8 - topic.len()..].copy_from_slice(topic);
            self.of_end(&padded, 8 - topic.len())
        });
        hashed.map_or(0, |(hash, _)| hash)
    }

    /// Hashes the topic `bytes[start..]`, and returns whether it has a byte outside the ASCII range `,` to DEL.
    ///
    /// Returns `None` if the topic is empty or `bytes` is shorter than a word, which is never true of a frame. Topics
    /// of up to 32 bytes are hashed without a loop.
    #[inline(always)]
    pub(super) fn of_end(&self, bytes: &[u8], start: usize) -> Option<(u32, bool)> {
        let topic = bytes.get(start..)?;
        let length = topic.len();
        let mut hash = self.key ^ length as u64;
        if length < 8 {
            let last = without_before(word_at(bytes, bytes.len().checked_sub(8).filter(|_| length > 0)?), length);
            return Some((fold(hash ^ last, self.multiplier) as u32, suspicious(last) & HIGHS != 0));
        }
        // Read overlapping words to avoid padding.
        let mut found = 0;
        if length > 16 {
            let (second, last_but_one) = (word_at(topic, 8), word_at(topic, length - 16));
            hash = fold(hash ^ last_but_one, self.multiplier ^ second);
            found = suspicious(second) | suspicious(last_but_one);
            if length > 32 {
                for middle in topic[16..length - 9].as_chunks().0.iter().copied().map(u64::from_le_bytes) {
                    hash = fold(hash ^ middle, self.multiplier);
                    found |= suspicious(middle);
                }
            }
        }
        let (first, last) = (word_at(topic, 0), word_at(topic, length - 8));
        found |= suspicious(first) | suspicious(last);
        Some((fold(hash ^ last, self.multiplier ^ first) as u32, found & HIGHS != 0))
    }
}

/// Pads a topic that is shorter than a word. The bytes before the topic in `last` are replaced with ordinary
/// characters, so that the scan does not flag them.
#[inline(always)]
fn without_before(last: u64, length: usize) -> u64 {
    let before = u64::MAX >> (8 * length);
    (last & !before) | (LOWEST & before)
}

/// Tests eight bytes at once for values outside the ASCII range `,` to DEL. The result has a high bit set in some byte
/// if and only if there is such a value.
///
/// If all bytes are in range, subtracting `,` never borrows and each result is below 0x80. Otherwise, the first byte
/// below `,` wraps around.
#[inline(always)]
const fn suspicious(word: u64) -> u64 {
    word | word.wrapping_sub(LOWEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_bytes_are_detected_at_every_position() {
        let hash = TopicHash::new(1);
        for length in 1..=57 {
            for at in 0..length {
                for byte in 0..=255_u8 {
                    let mut topic = vec![b'a'; length];
                    topic[at] = byte;
                    let wanted = !(b','..0x80).contains(&byte);
                    let (_, found) = hash.of_end(&[&[0; 8], &topic[..]].concat(), 8).unwrap();
                    assert_eq!(found, wanted, "byte {byte:#x} at {at} of {length}");
                }
            }
        }
    }

    #[test]
    fn every_topic_byte_affects_the_hash() {
        let hash = TopicHash::new(1);
        for length in 1..=57 {
            let topic = vec![b'a'; length];
            for at in 0..length {
                let mut other = topic.clone();
                other[at] = b'b';
                assert_ne!(hash.of(&topic), hash.of(&other), "byte {at} of {length}");
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn preceding_bytes_do_not_affect_the_hash(before: [u8; 8], topic in proptest::collection::vec(1u8.., 1..40)) {
            let hash = TopicHash::new(2);
            let bytes = [&before, &topic[..]].concat();
            proptest::prop_assert_eq!(hash.of_end(&bytes, 8).unwrap().0, hash.of(&topic));
        }
    }

    #[test]
    fn similar_topics_spread_evenly_over_high_and_low_bits() {
        let hash = TopicHash::new(3);
        let (mut high, mut low) = ([0_u32; 64], [0_u32; 64]);
        for number in 0..64 * 1024 {
            let hash = hash.of(format!("sensor/{number}").as_bytes());
            high[(hash >> 26) as usize] += 1;
            low[(hash & 63) as usize] += 1;
        }
        // The expected count is 1024. Allow eight standard deviations on either side.
        assert!(high.iter().chain(&low).all(|count| (768..=1280).contains(count)), "{high:?} {low:?}");
    }

    #[test]
    fn different_seeds_give_different_hashes() {
        let of = |seed| TopicHash::new(seed).of(b"sensor/temp");
        assert!(of(1) != of(2) && of(1) == of(1));
    }
}
