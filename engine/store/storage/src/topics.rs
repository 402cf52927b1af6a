//! The sets of topics in a segment and in a block, which let a reader skip what its filter cannot match.

use std::fmt;

use eventstream_core::memory::crc32c_append;
pub use eventstream_protocol::TopicFilter;

/// Size of the Bloom filter, in bytes. It can store 27,000 topics and topic prefixes at a false positive rate of 1%.
const SET_BYTES: usize = 32 << 10;
const SET_BITS: u64 = SET_BYTES as u64 * 8;
const PROBES: u64 = 4;

/// A Bloom filter over a segment's topics and their prefixes at each level. It has no false negatives. The default
/// stands for unknown topics, and so matches all.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TopicSet {
    /// Empty in a set that matches every topic.
    bits: Box<[u8]>,
}

impl fmt::Debug for TopicSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TopicSet({} bits set)", self.bits.iter().map(|byte| byte.count_ones()).sum::<u32>())
    }
}

impl TopicSet {
    pub const BYTES: usize = SET_BYTES;

    pub(super) fn empty() -> Self {
        Self { bits: vec![0; SET_BYTES].into() }
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        (bytes.len() == SET_BYTES).then(|| Self { bits: bytes.into() })
    }

    pub fn as_bytes(&self) -> &[u8] {
        if self.bits.is_empty() { &[u8::MAX; SET_BYTES] } else { &self.bits }
    }

    pub fn add(&mut self, topic: &[u8]) {
        self.add_keys(filter_keys(topic));
    }

    /// Adds topics by their [keys](filter_keys).
    pub(crate) fn add_keys(&mut self, keys: impl IntoIterator<Item = u64>) {
        if !self.bits.is_empty() {
            insert::<SET_BITS>(&mut self.bits, keys);
        }
    }

    /// Returns whether the set may contain a topic that matches `filter`. A result of `false` is definitive.
    pub fn may_match(&self, filter: &TopicFilter) -> bool {
        self.bits.is_empty() || may_contain::<SET_BITS>(&self.bits, filter)
    }
}

/// A small Bloom filter over the topics of one compressed block. It is useful for up to about 100 topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockTopics(pub [u8; Self::BYTES]);

impl Default for BlockTopics {
    fn default() -> Self {
        Self([0; Self::BYTES])
    }
}

impl BlockTopics {
    pub const BYTES: usize = 64;
    const BITS: u64 = Self::BYTES as u64 * 8;

    pub fn add_keys(&mut self, keys: impl IntoIterator<Item = u64>) {
        insert::<{ Self::BITS }>(&mut self.0, keys);
    }

    pub fn union(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index] | other.0[index]))
    }

    pub fn may_match(&self, filter: &TopicFilter) -> bool {
        may_contain::<{ Self::BITS }>(&self.0, filter)
    }
}

/// Returns the keys under which both kinds of filter store a topic: one for its prefix at each level, and its own.
pub(crate) fn filter_keys(topic: &[u8]) -> impl Iterator<Item = u64> {
    let ends = (0..topic.len()).filter(|end| topic[*end] == b'/').chain([topic.len()]);
    ends.map(|end| key(&topic[..end]))
}

/// Adds keys to a Bloom filter of `BITS` bits.
fn insert<const BITS: u64>(bits: &mut [u8], keys: impl IntoIterator<Item = u64>) {
    for key in keys {
        probes::<BITS>(key).for_each(|bit| bits[(bit / 8) as usize] |= 1 << (bit % 8));
    }
}

fn may_contain<const BITS: u64>(bits: &[u8], filter: &TopicFilter) -> bool {
    let is_set = |bit: u64| bits[(bit / 8) as usize] & 1 << (bit % 8) != 0;
    filter.literal_prefix().is_none_or(|prefix| probes::<BITS>(key(prefix.as_bytes())).all(is_set))
}

/// Hashes a topic or prefix. The hash must be stable across machines and runs, because the set is stored on disk.
fn key(bytes: &[u8]) -> u64 {
    let key = u64::from(crc32c_append(0, bytes)) | (bytes.len() as u64 + 1) << 32;
    let key = (key ^ (key >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let key = (key ^ (key >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    key ^ (key >> 31)
}

fn probes<const BITS: u64>(key: u64) -> impl Iterator<Item = u64> {
    let step = (key >> 32) | 1;
    (0..PROBES).map(move |probe| key.wrapping_add(probe.wrapping_mul(step)) % BITS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn set_rules_out_absent_topics() {
        let mut set = TopicSet::empty();
        set.add(b"plant/7/temp");
        set.add(b"plant/7/temp");
        let may = |filter: &str| set.may_match(&TopicFilter::parse(filter).unwrap());
        assert!(["plant/7/temp", "plant/#", "plant/+/temp", "plant/7", "#", "+/7"].into_iter().all(may));
        assert!(!["plant/8/temp", "plan", "plant/8/#", "other/#"].into_iter().any(may));
        assert_eq!(TopicSet::from_bytes(set.as_bytes()).unwrap().as_bytes(), set.as_bytes());
    }

    proptest! {
        #[test]
        fn no_topic_is_missed(topics in prop::collection::vec("[ab$]?[ab/]{1,6}", 1..40), filter in "[ab$+]{1}(/[ab+]{0,1}){0,3}(/#)?") {
            let Ok(filter) = TopicFilter::parse(&filter) else { return Ok(()) };
            let mut set = TopicSet::empty();
            topics.iter().for_each(|topic| set.add(topic.as_bytes()));
            if topics.iter().any(|topic| filter.matches(topic.as_bytes())) {
                prop_assert!(set.may_match(&filter), "{} {:?}", filter, topics);
            }
        }
    }
}
