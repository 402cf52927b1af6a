//! Hashes a topic and scans it for special characters in a single pass.
//!
//! The hash chains folded multiplications over 8-byte words. Its key and multiplier are derived from the seed, so that
//! senders cannot choose colliding topics. A last multiplication spreads topics that differ in only a few bits, such as
//! numbered keys. Seeds that lack [`SEED_MARK`] skip it, because their topics must keep their workers.
//!
//! The scan tests the same words eight bytes at a time ("Bit Twiddling Hacks", S. Anderson). It flags every byte below
//! `,`, which covers NUL, `#`, `+` and the `$` of control topics. Other bytes in that range are rare enough in topics
//! that the slow path can handle them.

use super::word_at;
use crate::fold::fold;

/// The lowest byte value that needs no special handling in a topic, repeated in all eight bytes of a word.
const LOWEST: u64 = u64::from_ne_bytes([b','; 8]);
const HIGHS: u64 = 0x8080_8080_8080_8080;

/// The top 24 bits of a new seed. Earlier seeds are random throughout, so one in 16 million has them too.
const SEED_MARK: u64 = 0x5e_ed02 << SECRET_BITS;
const SECRET_BITS: u32 = 40;
/// 2⁶⁴ divided by the golden ratio.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns a new seed for the topic hash.
pub fn topic_hash_seed(random: u64) -> u64 {
    SEED_MARK | random >> (u64::BITS - SECRET_BITS)
}

/// Secret keys for the topic hash.
#[derive(Clone, Debug)]
pub(super) struct TopicHash {
    key: u64,
    multiplier: u64,
    /// The factor of the last multiplication. With 1, it changes nothing.
    finisher: u64,
}

impl TopicHash {
    pub(super) fn new(seed: u64) -> Self {
        // splitmix64 (Steele, Lea, Flood 2014), so that similar seeds give unrelated keys.
        let mut state = seed;
        let mut next = || {
            state = state.wrapping_add(GOLDEN);
            let mut word = state;
            word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            word ^ (word >> 31)
        };
        let finisher = if seed >> SECRET_BITS == SEED_MARK >> SECRET_BITS { GOLDEN } else { 1 };
        // Multiplying by an odd number preserves all input bits.
        Self { key: next(), multiplier: next() | 1, finisher }
    }

    #[inline(always)]
    fn finish(&self, hash: u64) -> u32 {
        fold(hash, self.finisher) as u32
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
            return Some((self.finish(fold(hash ^ last, self.multiplier)), suspicious(last) & HIGHS != 0));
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
        Some((self.finish(fold(hash ^ last, self.multiplier ^ first)), found & HIGHS != 0))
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
    fn new_seeds_spread_numbered_keys_over_four_workers() {
        for prefix in ["", "md/", "device/", "market/data/", "market/data/europe/", &"long/".repeat(8)] {
            for (width, suffix) in [(1, ""), (4, ""), (1, "/best/price")] {
                let topics = Vec::from_iter((0..100).map(|key| format!("{prefix}{key:0width$}{suffix}")));
                let is_uneven = |number: &u64| {
                    let hash = TopicHash::new(topic_hash_seed(number.wrapping_mul(GOLDEN)));
                    let mut counts = [0; 4];
                    topics.iter().for_each(|topic| counts[(hash.of(topic.as_bytes()) >> 30) as usize] += 1);
                    counts.iter().any(|count| *count >= 45)
                };
                // A random assignment is that uneven for one seed in 23,000.
                assert!((0..1000).filter(is_uneven).count() <= 1, "{}", topics[0]);
            }
        }
    }

    #[test]
    fn a_seed_of_an_earlier_release_keeps_its_hashes() {
        let hash = TopicHash::new(0x0123_4567_89ab_cdef);
        let topics = ["md/7", "sensor/temp", "syslog/2001:db8::1/sshd"];
        assert_eq!(topics.map(|topic| hash.of(topic.as_bytes())), [0x80cd_e6d2, 0xd0fc_fd8a, 0x27e9_2848]);
    }

    #[test]
    fn different_seeds_give_different_hashes() {
        let of = |seed| TopicHash::new(seed).of(b"sensor/temp");
        assert!(of(1) != of(2) && of(1) == of(1));
    }
}
