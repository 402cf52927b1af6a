//! Follows frames whose id is a producer's number and a sequence number, as a feed with one stream per producer.
//!
//! - **Overload**: any other id, such as a UUID, looks like a new producer. Once half of the table is in use, a
//!   producer is therefore only a *candidate* until its next number arrives.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_config::SequenceFormat;
use eventstream_core::dedup::EventId;
use eventstream_core::memory::sparse_atomics;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::resets::REORDER_MAX;
use super::{Feed, MODULUS_BITS_MAX, Message, Rules};

/// The `input_key` of all frames.
pub(in crate::inputs) const FRAMES_KEY: u64 = 0;

impl Feed {
    /// Creates a feed for `count` producers, which must be a power of two.
    pub fn of_producers(count: usize) -> Self {
        let rules = Rules {
            format: SequenceFormat::BigEndian,
            modulus: 1 << MODULUS_BITS_MAX,
            is_guessed: true,
            is_per_sender: false,
            has_counts: false,
            has_subjects: true,
            reset: Some(false),
            is_replicated: false,
            capacities: [count; 2],
        };
        Self { candidates: sparse_atomics(64 * count), ..Self::with_rules(rules) }
    }

    pub(super) fn has_producers(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Records a frame from `address`. Returns whether its number has arrived before.
    pub fn observe_frame(&self, id: EventId, address: &[u8; 16], payload: &[u8]) -> bool {
        let (subject, (_, number)) = (&id.0[..8], id.parts());
        let message = Message { input_key: FRAMES_KEY, address, subject, number, count: 1, payload, is_text: false };
        let producer = self.hash(subject);
        let Some(tracked) = self.admits(producer, number).then(|| self.observe(Some(&message))).flatten() else {
            return false;
        };
        if tracked.gap_length > 0 {
            self.fill_from_candidates(producer, &message, tracked.gap_length);
        }
        !tracked.is_new
    }

    /// Records the numbers in the gap before `message` that arrived early, while their producer was a candidate.
    #[cold]
    fn fill_from_candidates(&self, producer: u64, message: &Message<'_>, gap_length: u64) {
        for number in (1..=gap_length.min(REORDER_MAX)).map(|back| message.number.wrapping_sub(back)) {
            if self.is_expected(producer, number.wrapping_add(1)) {
                self.observe(Some(&Message { number, ..*message }));
            }
        }
    }

    fn admits(&self, producer: u64, number: u64) -> bool {
        if self.streams.len() < self.rules.capacities[0] / 2 || self.streams.contains(producer) {
            return true;
        }
        let is_expected = self.is_expected(producer, number);
        let (next, tag) = self.candidate(producer, number.wrapping_add(1));
        next.store(tag, Relaxed);
        is_expected
    }

    /// Returns whether the number before `number` has arrived from a candidate.
    fn is_expected(&self, producer: u64, number: u64) -> bool {
        let (slot, tag) = self.candidate(producer, number);
        slot.load(Relaxed) == tag
    }

    /// Returns a slot and its tag. They change with the number, so that two producers do not keep displacing each other.
    fn candidate(&self, producer: u64, number: u64) -> (&AtomicU64, u64) {
        let tag = xxh3_64_with_seed(&number.to_le_bytes(), producer);
        (&self.candidates[tag as usize & (self.candidates.len() - 1)], tag)
    }
}
