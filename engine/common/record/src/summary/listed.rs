//! The keys that a chart shows. Most rows have none of them, which their stored numbers reveal without a lookup.

use foldhash::HashSet;

use super::{Ranking, key};

const DIGEST_BITS: u32 = 13;

pub(crate) struct Listed {
    pub(super) hashes: HashSet<u64>,
    /// Whether any key has a digest with these high bits.
    digests: [bool; 1 << DIGEST_BITS],
}

impl Listed {
    /// Lists the keys that have a row.
    pub(super) fn new(ranking: &Ranking) -> Self {
        let mut listed = Self { hashes: HashSet::default(), digests: [false; 1 << DIGEST_BITS] };
        for (key, _) in ranking.amounts() {
            let digest = key[key::type_words(ranking.summary.by.len())..].iter().copied().fold(0, Self::digest);
            listed.digests[(digest >> (32 - DIGEST_BITS)) as usize] = true;
            listed.hashes.insert(key::hash(key, ranking.summary.seed));
        }
        listed
    }

    /// Extends the digest of a numeric key, which starts at 0. A value's low half is the same in a key and in a column.
    #[inline(always)]
    pub(crate) fn digest(digest: u32, value: u64) -> u32 {
        (digest ^ value as u32).wrapping_mul(0x9e37_79b1)
    }

    #[inline(always)]
    pub(crate) fn may_have(&self, digest: u32) -> bool {
        self.digests[(digest >> (32 - DIGEST_BITS)) as usize]
    }
}
