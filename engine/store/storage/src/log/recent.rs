//! Keeps the plain records of the newest blocks in memory, so that readers who have caught up need not decode them.
//!
//! - **Threads**: the encoders add blocks, and never wait for the lock. Any reader may look for one.
//! - **Overload**: the oldest blocks are dropped, and their readers decode them from the file.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::format::{BlockHeader, Records};

/// Number of blocks for which the encoders continue to copy records after a reader has asked for some.
const DEMAND_BLOCKS: u32 = 64;
/// The records take at most about this fraction of the log's buffer size.
const BUFFER_DIVISOR: usize = 8;
/// How far one reader may lag behind another, and still find its blocks.
const LAG_NS: u64 = 250_000_000;

#[derive(Default)]
pub(super) struct RecentBlocks {
    blocks: Mutex<VecDeque<(BlockHeader, Arc<Records>)>>,
    /// Number of blocks that are still wanted. Accesses are relaxed, because it guards no data.
    demand: AtomicU32,
    /// The time of the block that a reader has last asked for.
    read_ns: AtomicU64,
}

impl RecentBlocks {
    /// Returns the records of a block. The header's checksum tells it from one that a failed write has left here.
    pub fn find(&self, header: &BlockHeader) -> Option<Arc<Records>> {
        self.demand.store(DEMAND_BLOCKS, Ordering::Relaxed);
        self.read_ns.store(header.latest_ns, Ordering::Relaxed);
        let blocks = self.blocks.lock().unwrap_or_else(PoisonError::into_inner);
        blocks.iter().find(|(known, _)| known == header).map(|(_, records)| records.clone())
    }

    /// Keeps the records of a block, which `fill` supplies, if a reader is following.
    pub fn offer(&self, header: &BlockHeader, buffer_bytes: usize, fill: impl FnOnce(&mut Records)) {
        if self.demand.try_update(Ordering::Relaxed, Ordering::Relaxed, |demand| demand.checked_sub(1)).is_err() {
            return self.clear();
        }
        let Ok(mut blocks) = self.blocks.try_lock() else { return };
        let passed_ns = self.read_ns.load(Ordering::Relaxed).saturating_sub(LAG_NS);
        // Dropping one block for each new one lets its buffer be reused.
        let mut evicted = blocks.pop_front_if(|(oldest, _)| oldest.latest_ns < passed_ns);
        while blocks.iter().map(|(_, kept)| kept.buffer_bytes()).sum::<usize>() > buffer_bytes / BUFFER_DIVISOR {
            evicted = blocks.pop_front();
        }
        drop(blocks);
        let mut copy = evicted.and_then(|(_, records)| Arc::into_inner(records)).unwrap_or_default();
        copy.clear();
        fill(&mut copy);
        let _ = self.blocks.try_lock().map(|mut blocks| blocks.push_back((*header, Arc::new(copy))));
    }

    pub fn clear(&self) {
        let _ = self.blocks.try_lock().map(|mut blocks| blocks.clear());
    }
}
