//! Per-agent counters. Each agent increments its own block of plain integers and publishes them periodically.
//!
//! [`Counters::add`] only touches memory owned by the calling thread. [`Counters::flush`] runs between duty cycles and
//! copies the changed values to atomics that the control thread reads. No cache line has more than one writer.

#[macro_use]
mod reason;

mod counter;
mod histogram;

pub use counter::Counter;
pub use histogram::{Histogram, LatencySummary};
pub use reason::{DeadLetterReason, LostReason, MalformedReason, NO_QUORUM};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_utils::CachePadded;

/// An agent's published counter values, which any thread can read.
pub struct CounterBlock(CachePadded<[AtomicU64; Counter::COUNT]>);

impl CounterBlock {
    pub fn get(&self, counter: Counter) -> u64 {
        // Acquire: pairs with the Release in `flush`, so a reader that sees this value also sees all earlier counter
        // updates.
        self.0[counter.index()].load(Ordering::Acquire)
    }
}

/// The writable counters, owned by a single agent.
pub struct Counters {
    local: Box<[u64; Counter::COUNT]>,
    /// Bitmap of the counters that may have changed since the last flush. Most counters rarely change.
    changed: [u64; Counter::COUNT.div_ceil(64)],
    block: Arc<CounterBlock>,
}

impl Default for Counters {
    fn default() -> Self {
        let block = CounterBlock(CachePadded::new(std::array::from_fn(|_| AtomicU64::new(0))));
        Self { local: Box::new([0; _]), changed: [0; _], block: Arc::new(block) }
    }
}

impl Counters {
    pub fn block(&self) -> Arc<CounterBlock> {
        self.block.clone()
    }

    #[inline]
    pub fn add(&mut self, counter: Counter, count: u64) {
        let index = counter.index();
        self.local[index] += count;
        self.changed[index / 64] |= 1 << (index % 64);
    }

    /// Sets a counter to an absolute value. Used for counters that the kernel maintains.
    #[inline]
    pub fn set(&mut self, counter: Counter, total: u64) {
        let index = counter.index();
        self.local[index] = total;
        self.changed[index / 64] |= 1 << (index % 64);
    }

    #[inline]
    pub fn get(&self, counter: Counter) -> u64 {
        self.local[counter.index()]
    }

    /// Publishes the counters that have changed since the last call.
    pub fn flush(&mut self) {
        for (word, changed) in self.changed.iter_mut().enumerate() {
            let mut left = std::mem::take(changed);
            while left != 0 {
                let index = word * 64 + left.trailing_zeros() as usize;
                left &= left - 1;
                // Release: paired with the Acquire in `CounterBlock::get`.
                self.block.0[index].store(self.local[index], Ordering::Release);
            }
        }
    }
}
