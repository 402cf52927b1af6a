//! A hash bucket: a ring of `SLOTS` words in one cache line, each pointing to an entry.
//!
//! Slots are filled in strict rotation, so concurrent claimers always compete for the same slot, and the loser must
//! reread the bucket. Because a claimer cannot choose its slot, an id can never be inserted twice.
//!
//! If a replaced word's entry is still live, the word is stored in the new cell's `next` field, and the new word has
//! `has_overflow` set.
//!
//! # Inserting
//!
//! `collect` reads all words. The oldest word is at the position where the turn bit changes. If the id is not found,
//! `unchanged` reads the words again, and the claimer replaces the oldest word with a compare-and-swap. If the swap
//! succeeds, the bucket has not changed since it was read:
//!
//! - Let `M` be the latest insertion seen by the first read. `M`'s word was loaded with Acquire, and its inserter had
//!   loaded all earlier words with Acquire, so the second read sees each slot as `M` left it, or newer. The second read
//!   matched the first, which contains nothing newer than `M`, so it saw the bucket exactly as `M` left it.
//! - The first insertion after `M` replaces the oldest word, which makes the swap fail.
//! - A word identifies a cell and its lap. The same word can therefore only reappear (ABA) if the arena wraps around
//!   4096 times between one claimer's first read and its swap, and the cell then lands in the same slot.
#![forbid(unsafe_code)]

use super::layout::{SLOTS, Word};
use super::table::{BucketScan, SoleWriter};
use crate::sync::{AtomicU64, Ordering};

/// A ring of words in one cache line.
#[repr(align(64))]
#[derive(Default)]
pub(super) struct Bucket {
    words: [AtomicU64; SLOTS],
}

/// A snapshot of a bucket, returned by `Bucket::collect`.
pub(super) struct BucketSnapshot {
    pub(super) words: [Word; SLOTS],
    pub(super) scan: BucketScan,
}

impl BucketSnapshot {
    #[inline]
    pub(super) fn oldest(&self) -> Word {
        self.words[self.scan.oldest]
    }
}

impl Bucket {
    /// Reads all words in the bucket. This is the first of the two reads before an insertion.
    #[inline]
    pub(super) fn collect(&self, probe: u64) -> BucketSnapshot {
        let words = std::array::from_fn(|slot| self.word(slot));
        BucketSnapshot { scan: BucketScan::of(&words, probe), words }
    }

    #[cfg(all(target_arch = "x86_64", not(any(loom_model, shuttle_model))))]
    #[inline(always)]
    pub(super) fn words(&self) -> &[AtomicU64; SLOTS] {
        &self.words
    }

    #[inline(always)]
    pub(super) fn word(&self, slot: usize) -> Word {
        // Acquire: pairs with the Release in `insert` and `replace`. That store publishes the cell and, through the
        // inserter's own loads, all earlier words.
        Word(self.words[slot].load(Ordering::Acquire))
    }

    /// Rereads the bucket and returns whether it still matches the snapshot from `collect`.
    #[inline]
    pub(super) fn unchanged(&self, view: &BucketSnapshot) -> bool {
        let mut difference = 0;
        for (slot, word) in self.words.iter().enumerate() {
            // Relaxed: these words are only compared, never dereferenced. The Acquire loads in `collect` guarantee that
            // they are at least as recent as the newest word in the snapshot.
            difference |= word.load(Ordering::Relaxed) ^ view.words[slot].0;
        }
        difference == 0
    }

    /// Replaces the oldest word with `word`. Returns `false` if the bucket has changed.
    #[inline]
    pub(super) fn insert(&self, view: &BucketSnapshot, word: Word) -> bool {
        // Release: publishes the cell, and pairs with the Acquire in `collect`. On failure, the caller rereads the
        // bucket.
        let oldest = &self.words[view.scan.oldest];
        oldest.compare_exchange(view.oldest().0, word.0, Ordering::Release, Ordering::Relaxed).is_ok()
    }

    /// Replaces the oldest word, at index `slot`, with a plain store. Only valid if the table has a single claimer.
    #[inline]
    pub(super) fn replace(&self, slot: usize, word: Word, _: &mut SoleWriter) {
        // Release: publishes the cell, and pairs with the Acquire in `word`.
        self.words[slot].store(word.0, Ordering::Release);
    }
}
