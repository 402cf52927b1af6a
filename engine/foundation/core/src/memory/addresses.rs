//! Gives each pool in the process its own range of event addresses, so that no pool accepts another's events.
//!
//! An event has no space for its pool's identity. Its address is an 8-bit *bank* and a 32-bit position in that bank.
//! Pools that share a bank have the same index and disjoint ranges. The bounds check that every access needs anyway
//! therefore also rejects an event of another pool.
//!
//! - **Threads**: any. Only creating, renumbering and dropping a pool take the lock.
//! - **Invariant**: a range is not reused while an event in it may exist.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::lock::lock;

pub(super) const BANK_COUNT: usize = 1 << u8::BITS;
const BANK_BYTES: u64 = 1 << u32::BITS;

/// The reserved ranges of each bank, in ascending order.
static RESERVED: Mutex<[Vec<Range<u64>>; BANK_COUNT]> = Mutex::new([const { Vec::new() }; BANK_COUNT]);
static POOL_INDICES: [AtomicU8; BANK_COUNT] = [const { AtomicU8::new(0) }; BANK_COUNT];

/// Returns the index of the pools in `bank`.
#[inline(always)]
pub(super) fn pool_index(bank: u8) -> u8 {
    // Relaxed: the entry is written before the bank's first event is created, and stays while any event exists.
    POOL_INDICES[usize::from(bank)].load(Ordering::Relaxed)
}

/// The event address of a pool's first byte.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BaseAddress {
    pub bank: u8,
    pub position: u32,
}

impl BaseAddress {
    /// Reserves `bytes` addresses for a pool, starting at a multiple of `slot_bytes`.
    pub fn reserve(index: u8, bytes: usize, slot_bytes: usize) -> Self {
        let bytes = bytes.max(1) as u64;
        let mut reserved = lock(&RESERVED);
        let ranges = |bank: u8| &reserved[usize::from(bank)];
        let (bank, start) = (0..=u8::MAX)
            .filter(|bank| pool_index(*bank) == index && !ranges(*bank).is_empty())
            // Bank 0 is only for index 0, which `EventSlot::NONE` reports as its pool.
            .chain((u8::from(index != 0)..=u8::MAX).filter(|bank| ranges(*bank).is_empty()))
            .find_map(|bank| Some((bank, first_gap(ranges(bank), bytes, slot_bytes as u64)?)))
            .expect("the frame pools of this process have used up the 1 TiB that events can address");
        let ranges = &mut reserved[usize::from(bank)];
        ranges.insert(ranges.partition_point(|range| range.start < start), start..start + bytes);
        POOL_INDICES[usize::from(bank)].store(index, Ordering::Relaxed);
        Self { bank, position: start as u32 }
    }

    /// Lets another pool use the range. No event in it may exist.
    pub fn free(self) {
        let mut reserved = lock(&RESERVED);
        reserved[usize::from(self.bank)].retain(|range| range.start != u64::from(self.position));
    }

    /// Converts a position in the bank to one in the pool's region. Another pool's position ends up beyond the region.
    #[inline(always)]
    pub fn in_region(self, position: u32) -> u32 {
        position.wrapping_sub(self.position)
    }
}

fn first_gap(reserved: &[Range<u64>], bytes: u64, alignment: u64) -> Option<u64> {
    let starts = [0].into_iter().chain(reserved.iter().map(|range| range.end.next_multiple_of(alignment)));
    let ends = reserved.iter().map(|range| range.start).chain([BANK_BYTES]);
    starts.zip(ends).find(|(start, end)| start + bytes <= *end).map(|(start, _)| start)
}
