//! One pass over a topic's bytes: its hash, and whether any byte of it may mean more than itself.
//!
//! The hash chains folded multiplications over words of eight bytes, with key and multiplier drawn from the seed: senders
//! choose topics, and must not be able to choose colliding ones. The check works on the same words, eight bytes at a time ("Bit
//! Twiddling Hacks", S. Anderson). It is coarse: below `,` lie NUL, `#`, `+` and the `$` of the protocol's own topics, and
//! what else lies there is rare enough in a topic to be looked at twice.

use super::word_at;
use crate::fold::fold;

/// Eight times the lowest byte that means nothing but itself.
const LOWEST: u64 = u64::from_ne_bytes([b','; 8]);
const HIGHS: u64 = 0x8080_8080_8080_8080;

/// Keys of the hash: the process's own.
#[derive(Clone, Debug)]
pub(super) struct TopicHash {
    key: u64,
    multiplier: u64,
}

impl TopicHash {
    pub(super) fn new(seed: u64) -> Self {
        // splitmix64 (Steele, Lea, Flood 2014): neighbouring seeds give unrelated keys.
        let mut state = seed;
        let mut next = || {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut word = state;
            word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            word ^ (word >> 31)
        };
        // An odd multiplier loses no bit of what it is multiplied with.
        Self { key: next(), multiplier: next() | 1 }
    }

    /// The hash of a topic by itself.
    pub(super) fn of(&self, topic: &[u8]) -> u32 {
        let hashed = self.of_end(topic, 0).or_else(|| {
            let mut padded = [0; 8];
            padded[8 - topic.len()..].copy_from_slice(topic);
            self.of_end(&padded, 8 - topic.len())
        });
        hashed.map_or(0, |(hash, _)| hash)
    }

    /// The hash of the topic that begins at `start` and ends with `bytes`, and whether a byte of it is outside `,` to DEL of ASCII. `None`:
    /// the topic is empty, or `bytes` are shorter than a word, which a frame never is. Topics of up to 32 bytes take no loop.
    #[inline(always)]
    pub(super) fn of_end(&self, bytes: &[u8], start: usize) -> Option<(u32, bool)> {
        let topic = bytes.get(start..)?;
        let length = topic.len();
        let mut hash = self.key ^ length as u64;
        if length < 8 {
            let last = without_before(word_at(bytes, bytes.len().checked_sub(8).filter(|_| length > 0)?), length);
            return Some((fold(hash ^ last, self.multiplier) as u32, suspicious(last) & HIGHS != 0));
        }
        // Words overlap instead of being padded.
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

/// The last word of a topic shorter than that, with bytes before it such as no rule is about.
#[inline(always)]
fn without_before(last: u64, length: usize) -> u64 {
    let before = u64::MAX >> (8 * length);
    (last & !before) | (LOWEST & before)
}

/// Has a high bit set if a byte is outside `,` to DEL of ASCII, and only then. As long as all bytes are at least `,`, taking that from
/// each borrows from none and leaves less than 0x80; the lowest byte below it wraps.
#[inline(always)]
const fn suspicious(word: u64) -> u64 {
    word | word.wrapping_sub(LOWEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_that_may_mean_something_is_found_wherever_it_stands() {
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
    fn every_byte_of_a_topic_counts_for_its_hash() {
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
        fn what_stands_before_a_topic_does_not_matter(before: [u8; 8], topic in proptest::collection::vec(1u8.., 1..40)) {
            let hash = TopicHash::new(2);
            let bytes = [&before, &topic[..]].concat();
            proptest::prop_assert_eq!(hash.of_end(&bytes, 8).unwrap().0, hash.of(&topic));
        }
    }

    #[test]
    fn like_topics_spread_evenly_over_high_and_low_bits() {
        let hash = TopicHash::new(3);
        let (mut high, mut low) = ([0_u32; 64], [0_u32; 64]);
        for number in 0..64 * 1024 {
            let hash = hash.of(format!("sensor/{number}").as_bytes());
            high[(hash >> 26) as usize] += 1;
            low[(hash & 63) as usize] += 1;
        }
        // 1024 expected in each; eight standard deviations either side.
        assert!(high.iter().chain(&low).all(|count| (768..=1280).contains(count)), "{high:?} {low:?}");
    }

    #[test]
    fn seeds_give_hashes_of_their_own() {
        let of = |seed| TopicHash::new(seed).of(b"sensor/temp");
        assert!(of(1) != of(2) && of(1) == of(1));
    }
}
