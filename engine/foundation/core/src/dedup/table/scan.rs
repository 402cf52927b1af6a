//! Scans a bucket for a possible match and for the next slot to write. This is the hottest code in a claim.

use super::super::bucket::Bucket;
use super::super::layout::{SLOTS, Word};

/// Proof of exclusive write access to a table's buckets, issued only if the table has a single claimer. It is valid
/// only for the table that created it, and is stored alongside that table.
pub(in super::super) struct SoleWriter(());

impl SoleWriter {
    /// Creates the token for a table's only claimer.
    pub(super) fn new() -> Self {
        Self(())
    }
}

/// The result of scanning a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in super::super) struct BucketScan {
    /// Whether the bucket may contain the id, because a fingerprint matches or a word has an overflow chain. If so, the
    /// caller must read the cells to find out.
    pub(in super::super) needs_cells: bool,
    /// Index of the oldest word, which the next insertion replaces.
    pub(in super::super) oldest: usize,
}

impl BucketScan {
    /// Scans words that have already been loaded.
    #[inline(always)]
    pub(in super::super) fn of(words: &[Word; SLOTS], probe: u64) -> Self {
        #[cfg(all(target_arch = "x86_64", not(any(loom_model, shuttle_model))))]
        {
            // SAFETY: SSE2 is part of x86_64.
            unsafe { sse2::scan(words, probe) }
        }
        #[cfg(not(all(target_arch = "x86_64", not(any(loom_model, shuttle_model)))))]
        {
            Self::scalar(words, probe)
        }
    }

    /// Scans a bucket that only this thread writes.
    #[inline(always)]
    pub(in super::super) fn exclusive(bucket: &Bucket, probe: u64, sole: &SoleWriter) -> Self {
        Self::of(&words_exclusive(bucket, sole), probe)
    }

    /// Scalar version of the scan. It only counts turn bits and combines flags, and leaves finding the matching words
    /// to the caller.
    #[cfg(any(test, not(target_arch = "x86_64"), loom_model, shuttle_model))]
    #[inline(always)]
    fn scalar(words: &[Word; SLOTS], probe: u64) -> Self {
        let needs_cells = words.iter().fold(false, |needs, word| needs | word.matches(probe) | word.has_overflow());
        let turns = words.iter().map(|word| usize::from(word.turn())).sum::<usize>();
        // Slots before the oldest one were written in the current turn, so their turn bits equal slot 0's. If all turn
        // bits are equal, slot 0 is the oldest.
        let current = if words[0].turn() { turns } else { SLOTS - turns };
        Self { needs_cells, oldest: current % SLOTS }
    }
}

/// Reads the words non-atomically, so that they can be loaded with vector instructions.
#[cfg(all(target_arch = "x86_64", not(any(loom_model, shuttle_model))))]
#[inline(always)]
fn words_exclusive(bucket: &Bucket, _: &SoleWriter) -> [Word; SLOTS] {
    let words = std::ptr::from_ref(bucket.words()).cast::<[Word; SLOTS]>();
    // SAFETY: `AtomicU64` and `Word` both have the layout of `u64`. There are no concurrent writes: `Bucket::insert` is
    // only used on tables with multiple claimers, and `Bucket::replace` needs a mutable borrow of the table's
    // `SoleWriter`, which is borrowed here.
    unsafe { words.read() }
}

#[cfg(not(all(target_arch = "x86_64", not(any(loom_model, shuttle_model)))))]
#[inline(always)]
fn words_exclusive(bucket: &Bucket, _: &SoleWriter) -> [Word; SLOTS] {
    std::array::from_fn(|slot| bucket.word(slot))
}

/// SSE2 bucket scan. The fingerprint, overflow bit and turn bit are all in a word's upper half, so one register holds
/// four words.
#[cfg(all(target_arch = "x86_64", not(any(loom_model, shuttle_model))))]
mod sse2 {
    use std::arch::x86_64::{
        __m128i, _mm_and_si128, _mm_castps_si128, _mm_castsi128_ps, _mm_cmpeq_epi32, _mm_movemask_ps, _mm_or_si128,
        _mm_set_epi64x, _mm_set1_epi32, _mm_shuffle_ps, _mm_slli_epi32,
    };

    use super::super::super::layout::{OVERFLOW, PROBED, SLOTS, TURN, Word};
    use super::BucketScan;

    const _: () = assert!(SLOTS == 8 && PROBED as u32 == 0 && TURN == 1 << 63 && OVERFLOW << 1 == TURN);

    #[target_feature(enable = "sse2")]
    #[inline]
    pub(super) fn scan(words: &[Word; SLOTS], probe: u64) -> BucketScan {
        let (front, back) = (upper(&words[..4]), upper(&words[4..]));
        let probed = _mm_set1_epi32((PROBED >> 32) as i32);
        let wanted = _mm_set1_epi32((probe >> 32) as i32);
        let agreeing = |half| _mm_cmpeq_epi32(_mm_and_si128(half, probed), wanted);
        let overflowing = _mm_slli_epi32::<1>(_mm_or_si128(front, back));
        let needing = _mm_or_si128(_mm_or_si128(agreeing(front), agreeing(back)), overflowing);
        let turns = top_bits(front) | top_bits(back) << 4;
        // The oldest slot is the first one whose turn bit differs from slot 0's.
        let other = if turns & 1 == 0 { turns } else { !turns };
        let oldest = (other | 1 << SLOTS).trailing_zeros() as usize % SLOTS;
        BucketScan { needs_cells: top_bits(needing) != 0, oldest }
    }

    /// Packs the upper halves of four words into one register.
    #[target_feature(enable = "sse2")]
    #[inline]
    fn upper(words: &[Word]) -> __m128i {
        let pair = |at: usize| _mm_castsi128_ps(_mm_set_epi64x(words[at + 1].0 as i64, words[at].0 as i64));
        _mm_castps_si128(_mm_shuffle_ps::<0b11_01_11_01>(pair(0), pair(2)))
    }

    #[target_feature(enable = "sse2")]
    #[inline]
    fn top_bits(lanes: __m128i) -> u32 {
        _mm_movemask_ps(_mm_castsi128_ps(lanes)) as u32
    }
}

#[cfg(all(test, not(any(loom_model, shuttle_model))))]
mod tests {
    use proptest::prelude::*;

    use super::super::super::layout::{OVERFLOW, PROBED, TURN};
    use super::*;

    proptest! {
        /// The vector and scalar scans agree on a bucket whose slots are filled in rotation.
        #[test]
        fn vector_and_scalar_scans_agree(
            bits in proptest::array::uniform8(any::<u64>()),
            written in 0usize..24,
            overflowing in proptest::option::weighted(0.2, 0usize..8),
            agreeing in proptest::option::weighted(0.3, 0usize..8),
            hash: u64,
        ) {
            let probe = Word::probe(hash);
            let bucket = Bucket::default();
            let mut sole = SoleWriter::new();
            for count in 0..written {
                let slot = count % SLOTS;
                let mut word = Word(bits[slot] & !(OVERFLOW | TURN));
                if agreeing == Some(slot) {
                    word = Word(word.0 & !PROBED | probe);
                }
                let word = word.in_place_of(bucket.word(slot), overflowing == Some(slot));
                prop_assert_eq!(BucketScan::exclusive(&bucket, probe, &sole).oldest, slot);
                bucket.replace(slot, word, &mut sole);
            }
            let there = |slot: Option<usize>| slot.is_some_and(|slot| slot < written);
            let scan = BucketScan::exclusive(&bucket, probe, &sole);
            prop_assert_eq!(scan, bucket.collect(probe).scan);
            prop_assert_eq!(scan, BucketScan::scalar(&words_exclusive(&bucket, &sole), probe));
            prop_assert!(scan.needs_cells || !there(overflowing) && !there(agreeing));
        }
    }
}
