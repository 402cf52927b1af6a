//! Remembers a hash of the payload for each path's latest numbers, which tells a reused number from a copy.
//!
//! Paths are never compared with each other, because the lines of a feed may differ in their headers.
//!
//! - **Threads**: the agent that receives a path writes its ring. If two do, a race can lose or misplace a fingerprint.
//! - **Overload**: memory is fixed, but only the segments in use are resident: 320 to 3,200 bytes for each path.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use eventstream_core::memory::sparse_atomics;
use xxhash_rust::xxh3::xxh3_64;

use super::path::Path;
use super::position::{Position, offset, without_jumps};
use super::resets::{NEAR, REORDER_MAX};
use super::{Feed, Message, Stream};

const FINGERPRINT_BITS: u64 = 21;
const FINGERPRINT_MASK: u64 = (1 << FINGERPRINT_BITS) - 1;
/// Number of low bits that always come from the payload. A fingerprint from an older release has only these.
const SHORT_BITS: u32 = 16;
const SHORT_MASK: u64 = (1 << SHORT_BITS) - 1;
const WORD_FINGERPRINTS: u64 = 64 / FINGERPRINT_BITS;
const BLOCK_WORDS: usize = 8;
const BLOCK_NUMBERS: u64 = (BLOCK_WORDS as u64 - 1) * WORD_FINGERPRINTS;
/// The newest block can be almost empty, so there is one more.
const RING_BLOCKS: usize = REORDER_MAX.div_ceil(BLOCK_NUMBERS) as usize + 1;
/// A ring grows by this many blocks at a time, so that a path with few messages takes little memory.
const SEGMENT_BLOCKS: usize = 5;
const RING_SEGMENTS: usize = RING_BLOCKS.div_ceil(SEGMENT_BLOCKS);
/// Number of blocks that the paths of a snapshot share, so that a takeover stays short. It holds 327 whole rings.
const SAVED_BLOCKS_MAX: usize = 16_384;

/// A tag that identifies a range of numbers, followed by their fingerprints. Zero means that there is none.
type Block = [AtomicU64; BLOCK_WORDS];
/// A block's index in its ring, and its words.
pub(super) type SavedBlock = (usize, [u64; BLOCK_WORDS]);

/// The segments of one path's ring, numbered from 1. Zero means that it has yet to claim one.
#[derive(Debug, Default)]
pub(super) struct Ring([AtomicU32; RING_SEGMENTS]);

/// The memory of a feed's rings. Segments are handed out in order, so that those in use share their pages.
#[derive(Debug)]
pub(super) struct Rings {
    words: Box<[AtomicU64]>,
    claimed_count: AtomicU32,
}

/// The location of a number's fingerprint in a ring.
#[derive(Clone, Copy)]
struct Slot {
    block_index: usize,
    tag: u64,
    word_index: usize,
    shift: u64,
}

impl Rings {
    /// Reserves `count` rings. Only the entries of the table of paths may claim segments, because none is returned.
    pub fn new(count: usize) -> Self {
        Self { words: sparse_atomics(count * RING_SEGMENTS * SEGMENT_BLOCKS * BLOCK_WORDS), claimed_count: 0.into() }
    }

    #[inline]
    fn block(&self, ring: &Ring, index: usize) -> Option<&Block> {
        let segment = ring.0.get(index / SEGMENT_BLOCKS)?.load(Relaxed).checked_sub(1)?;
        self.words.as_chunks().0.get(segment as usize * SEGMENT_BLOCKS + index % SEGMENT_BLOCKS)
    }

    /// Returns a block, after claiming its segment if necessary.
    #[inline]
    fn claim(&self, ring: &Ring, index: usize) -> Option<&Block> {
        let segment = ring.0.get(index / SEGMENT_BLOCKS)?;
        if segment.load(Relaxed) == 0 {
            segment.store(self.claimed_count.fetch_add(1, Relaxed) + 1, Relaxed);
        }
        self.block(ring, index)
    }

    #[inline]
    fn get(&self, ring: &Ring, slot: Slot) -> Option<u64> {
        let block = self.block(ring, slot.block_index)?;
        let known = block[slot.word_index].load(Relaxed) >> slot.shift & FINGERPRINT_MASK;
        (block[0].load(Relaxed) == slot.tag && known != 0).then_some(known)
    }

    /// Sets a fingerprint, unless the number has one.
    #[inline]
    fn insert(&self, ring: &Ring, slot: Slot, fingerprint: impl FnOnce() -> u64) {
        let Some(block) = self.claim(ring, slot.block_index) else { return };
        if block[0].load(Relaxed) != slot.tag {
            block.iter().for_each(|word| word.store(0, Relaxed));
            block[0].store(slot.tag, Relaxed);
        }
        let word = block[slot.word_index].load(Relaxed);
        if word >> slot.shift & FINGERPRINT_MASK == 0 {
            block[slot.word_index].store(word | fingerprint() << slot.shift, Relaxed);
        }
    }

    /// Prepares a ring for another path.
    pub fn clear(&self, ring: &Ring) {
        let blocks = (0..RING_BLOCKS).filter_map(|index| self.block(ring, index));
        blocks.flatten().for_each(|word| word.store(0, Relaxed));
    }

    #[cfg(test)]
    pub fn used_bytes(&self) -> usize {
        self.claimed_count.load(Relaxed) as usize * SEGMENT_BLOCKS * size_of::<Block>()
    }
}

impl Feed {
    /// Returns the slot for the `number` at `position`. Messages that get the same id have the same slot.
    #[inline]
    fn slot(&self, position: Position, number: u64) -> Slot {
        let modulus = self.rules.modulus;
        let position = match self.rules.reset {
            Some(_) => position,
            // Numbers from before a stream's first 0 have the ids of its first lap.
            None if modulus <= REORDER_MAX && offset(position) < modulus && self.is_first_use(position) => {
                without_jumps(position) + modulus
            }
            None => without_jumps(position),
        };
        let block = position / BLOCK_NUMBERS;
        let index = position % BLOCK_NUMBERS;
        // A position lacks the high digits of a wide number.
        let high = if number < modulus { 0 } else { number / modulus };
        Slot {
            block_index: (block % RING_BLOCKS as u64) as usize,
            tag: block ^ high.wrapping_mul(0x9e37_79b9_7f4a_7c15),
            word_index: 1 + (index / WORD_FINGERPRINTS) as usize,
            shift: index % WORD_FINGERPRINTS * FINGERPRINT_BITS,
        }
    }

    /// Returns a hash of the payload, which is not 0. If the feed has counts, its high bits are those of the count.
    #[inline]
    fn fingerprint(&self, message: &Message<'_>) -> u64 {
        let hash = xxh3_64(message.payload) & FINGERPRINT_MASK | 1;
        match self.rules.has_counts {
            true => hash & SHORT_MASK | (1 + message.count % (FINGERPRINT_MASK >> SHORT_BITS)) << SHORT_BITS,
            false => hash,
        }
    }

    /// Returns whether payloads matter at `position`. With `reset: false`, a sender may alter the messages that it
    /// repeats, so only the start of a session is compared, to report a reset.
    #[inline]
    fn compares_at(&self, path: &Path, position: Position) -> bool {
        self.rules.reset != Some(false) || position.wrapping_sub(path.first.load(Relaxed)) < NEAR
    }

    /// Records the payload of a message at `position`, which its path has already recorded.
    #[inline]
    pub(super) fn remember_payload(&self, path: &Path, position: Position, message: &Message<'_>) {
        // An older message would displace the newest ones.
        let is_recent = path.highest.load(Relaxed) < position + message.count + REORDER_MAX;
        if message.count > 0 && is_recent && self.compares_at(path, position) {
            self.rings.insert(&path.ring, self.slot(position, message.number), || self.fingerprint(message));
        }
    }

    /// Returns whether the path is known to have delivered a message at `position`.
    pub(super) fn has_delivered(&self, path: &Path, position: Position, message: &Message<'_>) -> bool {
        self.rings.get(&path.ring, self.slot(position, message.number)).is_some()
    }

    /// Returns whether the path has delivered another message with the id that this one would get at `position`.
    #[inline]
    pub(super) fn is_reused(&self, stream: &Stream, path: &Path, position: Position, message: &Message<'_>) -> bool {
        let Some(known) = self.rings.get(&path.ring, self.slot(position, message.number)) else { return false };
        let may_be_counter = !self.rules.is_guessed || stream.may_be_counter();
        if message.count == 0 || !may_be_counter || !self.compares_at(path, position) {
            return false;
        }
        let own = self.fingerprint(message);
        match known >> SHORT_BITS {
            0 => known != own & SHORT_MASK,
            // A retransmission may be packed differently, and its count then gives it another id anyway. So only
            // the packet that starts a session shows a reset.
            count if self.rules.has_counts && count != own >> SHORT_BITS => {
                message.number <= 1 && position == path.origin.load(Relaxed)
            }
            _ => known != own,
        }
    }

    /// Returns the path's share of a snapshot: the block with its first numbers, and the newest ones.
    pub(super) fn save_fingerprints(&self, path: &Path) -> Vec<SavedBlock> {
        if path.highest.load(Relaxed) == 0 {
            return Vec::new();
        }
        let [first, newest] = [&path.first, &path.highest].map(|it| self.slot(it.load(Relaxed), 0).block_index);
        let share = (SAVED_BLOCKS_MAX / self.paths.len().max(1)).max(2);
        let is_saved = |index: &usize| *index == first || (newest + RING_BLOCKS - index) % RING_BLOCKS < share;
        let copy = |index: usize| {
            let block = self.rings.block(&path.ring, index)?;
            Some((index, block.each_ref().map(|word| word.load(Relaxed))))
        };
        (0..RING_BLOCKS).filter(is_saved).filter_map(copy).filter(|(_, words)| *words != [0; BLOCK_WORDS]).collect()
    }

    /// Restores saved `blocks`, or the `short` fingerprints that an older release has saved from the path's `first`.
    pub(super) fn restore_fingerprints(&self, path: &Path, blocks: &[SavedBlock], short: &[u32]) {
        for (index, words) in blocks {
            let block = self.rings.claim(&path.ring, *index);
            block.into_iter().flatten().zip(words).for_each(|(word, saved)| word.store(*saved, Relaxed));
        }
        for (position, known) in (path.first.load(Relaxed)..).zip(short) {
            self.rings.insert(&path.ring, self.slot(position, 0), || u64::from(*known) & SHORT_MASK);
        }
    }
}
