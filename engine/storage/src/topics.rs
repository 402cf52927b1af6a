//! The set of topics in a segment, which lets a reader skip segments that its filter cannot match.

use std::fmt;

pub use eventstream_protocol::TopicFilter;

/// Size of the Bloom filter, in bytes. It can store 27,000 topics and topic prefixes at a false positive rate of 1%.
const SET_BYTES: usize = 32 << 10;
const SET_BITS: u64 = SET_BYTES as u64 * 8;
const PROBES: u64 = 4;

/// A Bloom filter over a segment's topics and their prefixes at each level. It has no false negatives.
#[derive(Clone, PartialEq, Eq)]
pub struct TopicSet {
    bits: Box<[u8]>,
    /// The most recently added topic, cached because consecutive events usually share a topic.
    last: Vec<u8>,
}

impl fmt::Debug for TopicSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TopicSet({} bits set)", self.bits.iter().map(|byte| byte.count_ones()).sum::<u32>())
    }
}

impl Default for TopicSet {
    fn default() -> Self {
        Self { bits: vec![0; SET_BYTES].into(), last: Vec::new() }
    }
}

impl TopicSet {
    pub const BYTES: usize = SET_BYTES;

    /// Returns a set that matches every topic.
    pub(super) fn of_any() -> Self {
        Self { bits: vec![u8::MAX; SET_BYTES].into(), last: Vec::new() }
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        (bytes.len() == SET_BYTES).then(|| Self { bits: bytes.into(), last: Vec::new() })
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bits
    }

    pub fn add(&mut self, topic: &[u8]) {
        if topic == self.last && !topic.is_empty() {
            return;
        }
        self.last.clear();
        self.last.extend_from_slice(topic);
        for (end, byte) in topic.iter().enumerate() {
            if *byte == b'/' {
                self.set(key(&topic[..end]));
            }
        }
        self.set(key(topic));
    }

    fn set(&mut self, key: u64) {
        for bit in probes(key) {
            self.bits[(bit / 8) as usize] |= 1 << (bit % 8);
        }
    }

    /// Returns whether the set may contain a topic that matches `filter`. A result of `false` is definitive.
    pub fn may_match(&self, filter: &TopicFilter) -> bool {
        filter.literal_prefix().is_none_or(|prefix| {
            probes(key(prefix.as_bytes())).all(|bit| self.bits[(bit / 8) as usize] & 1 << (bit % 8) != 0)
        })
    }
}

/// Hashes a topic or prefix. The hash must be stable across machines and runs, because the set is stored on disk.
fn key(bytes: &[u8]) -> u64 {
    let key = u64::from(crc32c::crc32c(bytes)) | (bytes.len() as u64 + 1) << 32;
    let key = (key ^ (key >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let key = (key ^ (key >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    key ^ (key >> 31)
}

fn probes(key: u64) -> impl Iterator<Item = u64> {
    let step = (key >> 32) | 1;
    (0..PROBES).map(move |probe| key.wrapping_add(probe.wrapping_mul(step)) % SET_BITS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn set_rules_out_absent_topics() {
        let mut set = TopicSet::default();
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
            let mut set = TopicSet::default();
            topics.iter().for_each(|topic| set.add(topic.as_bytes()));
            if topics.iter().any(|topic| filter.matches(topic.as_bytes())) {
                prop_assert!(set.may_match(&filter), "{} {:?}", filter, topics);
            }
        }
    }
}
