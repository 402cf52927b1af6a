//! A set of recent positions. Newer positions overwrite older ones, so it needs no clearing.
//!
//! The low half of each word is a bitmap, and the high half is a tag that identifies its range of positions.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::position::Position;

pub(super) const WORD_NUMBERS: u64 = 32;

/// The number of words is a power of two.
#[derive(Clone, Copy)]
pub(super) struct Window<'a>(pub &'a [AtomicU64]);

impl<'a> Window<'a> {
    /// Returns the word, the tag and the bits for each part of `span`, as far as that fits, with the part's start.
    #[inline]
    fn parts(self, span: Range<Position>) -> impl Iterator<Item = (&'a AtomicU64, u64, u64, Position)> {
        let end = if span.is_empty() { 0 } else { span.end.div_ceil(WORD_NUMBERS) };
        ((span.start / WORD_NUMBERS).max(end.saturating_sub(self.0.len() as u64))..end).map(move |block| {
            let start = block * WORD_NUMBERS;
            let below = |position: Position| (1 << position.saturating_sub(start).min(WORD_NUMBERS)) - 1;
            // A multiplicative hash keeps the tags of different sessions from colliding systematically.
            let tag = block.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32 << 32;
            (&self.0[block as usize & (self.0.len() - 1)], tag, below(span.end) & !below(span.start), start)
        })
    }

    /// Adds positions, unless they are too far behind `highest`. Returns false only if all are known to be in the set.
    #[inline]
    pub fn insert(self, span: Range<Position>, highest: Position) -> bool {
        self.parts(span).fold(false, |is_new, (word, tag, bits, start)| {
            let old = word.load(Relaxed);
            if (old ^ tag) >> 32 == 0 {
                if old & bits == bits {
                    return is_new;
                }
                word.store(old | bits, Relaxed);
            } else if highest.saturating_sub(start) / WORD_NUMBERS < self.0.len() as u64 {
                word.store(tag | bits, Relaxed);
            }
            true
        })
    }

    /// Removes positions, and returns how many were in the set.
    pub fn remove(self, span: Range<Position>) -> u32 {
        let known = self.parts(span).filter(|(word, tag, ..)| (word.load(Relaxed) ^ tag) >> 32 == 0);
        known.map(|(word, _, bits, _)| (word.fetch_and(!bits, Relaxed) & bits).count_ones()).sum()
    }
}
