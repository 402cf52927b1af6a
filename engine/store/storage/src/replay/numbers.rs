//! Maps the number that a replayed event carries through the engine to its dead letter.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::REPLAYED_MAX;
use crate::format::{LetterQueue, Reference};

/// The dead letters being replayed, indexed by replay number. Shared by the replayer and the log writer, which run on
/// the same thread.
#[derive(Clone)]
pub struct Replays {
    entries: Arc<[Entry]>,
    /// Whether shutdown interrupted a replay. If so, the queue may still contain dead letters whose replayed events
    /// have completed.
    cut_short: Arc<AtomicBool>,
}

#[derive(Default)]
struct Entry {
    offset: AtomicU64,
    /// The epoch in the low 32 bits, and the queue in the high bits.
    epoch: AtomicU64,
}

impl Default for Replays {
    fn default() -> Self {
        Self { entries: (0..REPLAYED_MAX).map(|_| Entry::default()).collect(), cut_short: Arc::default() }
    }
}

impl Replays {
    // Relaxed, here and below: all accesses are on the same thread.
    pub(super) fn set(&self, number: u32, Reference { queue, epoch, offset }: Reference) {
        let entry = &self.entries[number as usize];
        entry.offset.store(offset, Ordering::Relaxed);
        entry.epoch.store((queue as u64) << 32 | u64::from(epoch), Ordering::Relaxed);
    }

    pub fn reference(&self, number: u32) -> Option<Reference> {
        let entry = self.entries.get(number as usize)?;
        let epoch = entry.epoch.load(Ordering::Relaxed);
        let queue = LetterQueue::ALL.into_iter().find(|queue| *queue as u64 == epoch >> 32)?;
        Some(Reference { queue, epoch: epoch as u32, offset: entry.offset.load(Ordering::Relaxed) })
    }

    /// Marks a replay as interrupted by shutdown, so that the next run checks which dead letters reached the log.
    pub(crate) fn cut_short(&self) {
        self.cut_short.store(true, Ordering::Relaxed);
    }

    pub(crate) fn were_cut_short(&self) -> bool {
        self.cut_short.load(Ordering::Relaxed)
    }
}
