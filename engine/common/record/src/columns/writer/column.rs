//! The values of one column of a block that is being written.

use std::hash::BuildHasher;
use std::io;
use std::ops::Range;

use foldhash::fast::FixedState;

use crate::columns::Kind;
use crate::columns::encoding::put_number;
use crate::columns::packer::{Packer, Packing};

/// Number of entries that a dictionary can look up. An entry that loses its slot to another is added again.
const SLOT_COUNT: usize = 8192;

/// The latest entry for each hash. A slot can be stale, so the text is always compared.
pub(super) type Slots = [u16; SLOT_COUNT];

#[derive(Default)]
pub(super) struct Column {
    /// The numbers, or the codes of the entries.
    pub(super) values: Vec<u64>,
    /// The entries of the dictionary, each followed by a newline.
    text: Vec<u8>,
    /// The position after each entry's newline.
    ends: Vec<u32>,
}

impl Column {
    /// Returns the location of an entry, without its newline.
    #[inline(always)]
    fn entry(&self, index: usize) -> Range<usize> {
        index.checked_sub(1).map_or(0, |previous| self.ends[previous] as usize)..self.ends[index] as usize - 1
    }

    /// Adds an entry, unless the text repeats the last one.
    #[inline(always)]
    pub(super) fn push_text(&mut self, text: &[u8]) {
        let count = self.ends.len();
        if count > 0 && self.text[self.entry(count - 1)] == *text {
            return self.values.push(count as u64);
        }
        self.values.push(0);
        self.text.extend_from_slice(text);
        self.text.push(b'\n');
        self.ends.push(self.text.len() as u32);
    }

    /// Adds the last entry again.
    pub(super) fn repeat_text(&mut self, count: usize) {
        self.values.resize(self.values.len() + count, self.ends.len() as u64);
    }

    /// Removes the entries that repeat earlier ones. Doing this one column at a time keeps the slots in the L1 cache.
    fn deduplicate(&mut self, slots: &mut Slots) {
        let (mut values, mut read_count, mut start) = (std::mem::take(&mut self.values), 0, 0);
        let (mut kept_count, mut kept_bytes, mut code) = (0, 0, 0);
        for value in &mut values {
            if *value != 0 {
                *value = code;
                continue;
            }
            let end = self.ends[read_count] as usize;
            let text = &self.text[start..end - 1];
            let slot = &mut slots[FixedState::default().hash_one(text) as usize % SLOT_COUNT];
            if usize::from(*slot) < kept_count && self.text[self.entry(usize::from(*slot))] == *text {
                *value = u64::from(*slot) + 1;
            } else {
                if kept_bytes < start {
                    self.text.copy_within(start..end, kept_bytes);
                }
                kept_bytes += end - start;
                (*slot, self.ends[kept_count]) = (kept_count as u16, kept_bytes as u32);
                kept_count += 1;
            }
            (code, read_count, start) = (u64::from(*slot) + 1, read_count + 1, end);
        }
        self.values = values;
        self.text.truncate(kept_bytes);
        self.ends.truncate(kept_count);
    }

    /// Packs the column, and empties it.
    pub(super) fn finish(&mut self, kind: Kind, slots: &mut Slots, packer: &mut Packer) -> io::Result<()> {
        if !kind.is_numeric() {
            if packer.packing == Packing::Compressed && self.ends.len() > 2 {
                self.deduplicate(slots);
            }
            put_number(&mut packer.head, self.ends.len() as u64);
            packer.put_text(&self.text)?;
        }
        if self.ends.len() != 1 && self.ends.len() != self.values.len() {
            let unit = if kind == Kind::Time { coarsen(&mut self.values) } else { 1 };
            packer.put_numbers(&self.values, unit)?;
        }
        self.values.clear();
        self.text.clear();
        self.ends.clear();
        Ok(())
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        8 * self.values.capacity() + self.text.capacity() + 4 * self.ends.capacity()
    }
}

/// Divides times by their precision, and returns that in nanoseconds.
fn coarsen(times_ns: &mut [u64]) -> u64 {
    fn divide<const UNIT: u64>(times_ns: &mut [u64]) -> Option<u64> {
        times_ns.iter().all(|time_ns| time_ns.is_multiple_of(UNIT)).then_some(())?;
        times_ns.iter_mut().for_each(|time_ns| *time_ns /= UNIT);
        Some(UNIT)
    }
    let unit = divide::<1_000_000_000>(times_ns).or_else(|| divide::<1_000_000>(times_ns));
    unit.or_else(|| divide::<1000>(times_ns)).unwrap_or(1)
}
