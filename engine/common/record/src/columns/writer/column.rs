//! The values of one column of a block that is being written.

use std::io;
use std::ops::Range;

use super::origins::Origins;
use super::values::Values;
use crate::columns::digest::hash_text;
use crate::columns::encoding::put_number;
use crate::columns::packer::{Packer, Packing};
use crate::columns::{FRAMED_BYTES_MIN, Kind, frame_bytes};
use crate::prefetch::{prefetch_address, prefetch_start};
use crate::set::ROWS_MAX;
use crate::vector::positions;
use crate::words::mix;

/// Number of entries that a dictionary can look up. An entry that loses its slot to another is added again.
const SLOT_COUNT: usize = 8192;

/// Size of the longest IPv6 address, with its newline. A dictionary whose entries are no longer than that on average
/// gets no frames, which spares flows the cost.
const SHORT_ENTRY_BYTES: usize = 40;

/// The latest entry for each hash. A slot can be stale, so the text or its number is always compared.
pub(super) type Slots = [u16; SLOT_COUNT];

#[derive(Default)]
pub(super) struct Column {
    /// The numbers, or the indexes of the entries.
    pub(super) values: Values,
    /// The entries of the dictionary, each followed by a newline.
    text: Vec<u8>,
    /// The position after each entry's newline.
    ends: Vec<u32>,
    /// The number that each entry was added for, above a byte with its length; or `u64::MAX`. Trailing entries without a
    /// number may be missing.
    numbers: Vec<u64>,
    /// The entries by their numbers, once there are any.
    slots: Option<Box<Slots>>,
}

impl Column {
    #[inline(always)]
    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    /// Adds the first `count` of some little-endian numbers.
    #[inline(always)]
    pub(super) fn extend_narrow(&mut self, values: &[[u8; 4]], count: usize) {
        let narrow = &mut self.values.narrow;
        let end = narrow.len() + count;
        // Copying more than is needed takes no loop.
        match values.first_chunk::<ROWS_MAX>().filter(|_| narrow.capacity() - narrow.len() >= ROWS_MAX) {
            Some(padded) => narrow.extend_from_slice(&padded.map(u32::from_le_bytes)),
            None => narrow.extend(values[..count].iter().map(|value| u32::from_le_bytes(*value))),
        }
        narrow.truncate(end);
        // A set adds to more columns than the CPU follows by itself.
        for ahead in [ROWS_MAX / 2, ROWS_MAX] {
            prefetch_address(narrow.as_ptr().wrapping_add(end + ahead));
        }
    }

    /// Adds little-endian numbers.
    #[inline(always)]
    pub(super) fn extend_wide(&mut self, values: &[[u8; 8]]) {
        let numbers = values.iter().map(|value| u64::from_le_bytes(*value));
        let is_wide = |number: u64| number > u32::MAX.into();
        if numbers.clone().next().is_some_and(is_wide) || is_wide(numbers.clone().fold(0, |bits, it| bits | it)) {
            let wide = self.values.wide();
            wide.extend(numbers);
            prefetch_start(wide.spare_capacity_mut(), 8 * ROWS_MAX);
        } else {
            self.values.narrow.extend(numbers.map(|number| number as u32));
        }
    }

    /// Returns the location of an entry, without its newline.
    #[inline(always)]
    fn entry(&self, index: usize) -> Range<usize> {
        index.checked_sub(1).map_or(0, |previous| self.ends[previous] as usize)..self.ends[index] as usize - 1
    }

    /// Adds an entry, unless the text repeats the last one.
    #[inline(always)]
    pub(super) fn push_text(&mut self, text: &[u8]) {
        let count = self.ends.len();
        // Most texts of equal length differ in their last byte, which saves a call.
        let is_same = |previous: &[u8]| previous.last() == text.last() && previous == text;
        if count == 0 || !is_same(&self.text[self.entry(count - 1)]) {
            self.push_entry(text);
        }
        self.repeat_text(1);
    }

    /// Adds the texts that some numbers stand for, each with one entry per block. Returns their size, with newlines.
    /// The numbers must be below 2^55, and the texts shorter than 256 bytes.
    #[inline(never)]
    pub(super) fn extend_numbered<T: AsRef<[u8]>>(
        &mut self,
        numbers: impl Iterator<Item = u64>,
        text: impl Fn(u64) -> T,
    ) -> usize {
        let mut slots = self.slots.take().unwrap_or_else(|| Box::new([0; _]));
        let mut indexes = std::mem::take(&mut self.values.narrow);
        let mut bytes = 0;
        indexes.extend(numbers.map(|number| {
            // Consecutive numbers get consecutive slots, which keeps those of a table in few cache lines.
            let slot = &mut slots[(number ^ mix(0, number >> 12)) as usize % SLOT_COUNT];
            let known = self.numbers.get(usize::from(*slot)).copied().filter(|known| known >> 8 == number);
            let known = known.unwrap_or_else(|| {
                *slot = self.ends.len() as u16;
                self.push_numbered(number, text(number).as_ref())
            });
            bytes += usize::from(known as u8) + 1;
            u32::from(*slot)
        }));
        self.values.narrow = indexes;
        self.slots = Some(slots);
        bytes
    }

    /// Adds an entry for a number, and returns its item of `numbers`.
    #[inline(never)]
    fn push_numbered(&mut self, number: u64, text: &[u8]) -> u64 {
        let item = number << 8 | text.len() as u64;
        self.numbers.resize(self.ends.len(), u64::MAX);
        self.numbers.push(item);
        self.push_entry(text);
        item
    }

    #[inline(always)]
    fn push_entry(&mut self, text: &[u8]) {
        self.text.extend_from_slice(text);
        self.text.push(b'\n');
        self.ends.push(self.text.len() as u32);
    }

    /// Adds the last entry again.
    #[inline(always)]
    pub(super) fn repeat_text(&mut self, count: usize) {
        self.values.repeat((self.ends.len() as u32 - 1).into(), count);
    }

    /// Adds the entries of another dictionary, which end at `ends` in `text`, and the values that refer to them.
    pub(super) fn extend_texts(&mut self, text: &[u8], ends: impl ExactSizeIterator<Item = u32>, indexes: &[u16]) {
        if ends.len() == 1 {
            self.push_text(&text[..text.len() - 1]);
            return self.repeat_text(indexes.len() - 1);
        }
        let first_index = self.ends.len() as u32;
        let first_byte = self.text.len() as u32;
        self.text.extend_from_slice(text);
        self.ends.extend(ends.map(move |end| first_byte + end));
        self.values.narrow.extend(indexes.iter().map(move |index| first_index + u32::from(*index)));
    }

    /// Like [`extend_texts`](Self::extend_texts), for entries that are not adjacent.
    pub(super) fn extend_entries<'a>(&mut self, entries: impl Iterator<Item = &'a [u8]>, indexes: &[u16]) {
        let first_index = self.ends.len() as u32;
        entries.for_each(|entry| self.push_entry(entry));
        self.values.narrow.extend(indexes.iter().map(move |index| first_index + u32::from(*index)));
    }

    /// Returns whether the dictionary is worth dividing into frames.
    pub(super) fn is_large(&self) -> bool {
        self.text.len() >= FRAMED_BYTES_MIN && self.text.len() > SHORT_ENTRY_BYTES * self.ends.len()
    }

    /// Returns a number for each text or IPv4 address, which is the same for equal values.
    pub(super) fn fingerprints(&mut self) -> impl Iterator<Item = u64> {
        let hashes = Vec::from_iter((0..self.ends.len()).map(|index| hash_text(&self.text[self.entry(index)])));
        self.values.all_narrow().iter().map(move |value| hashes.get(*value as usize).map_or((*value).into(), |it| *it))
    }

    /// Removes the entries that repeat earlier ones. Doing this one column at a time keeps the slots in the L1 cache.
    fn deduplicate(&mut self, slots: &mut Slots) {
        // A stale slot would cost a mispredicted branch, and often a comparison.
        slots.fill(u16::MAX);
        let mut new_indexes = vec![0; self.ends.len()];
        let mut start = 0;
        let mut kept_count = 0;
        let mut kept_bytes = 0;
        for (index, new_index) in new_indexes.iter_mut().enumerate() {
            let end = self.ends[index] as usize;
            let text = &self.text[start..end - 1];
            let slot = &mut slots[hash_text(text) as usize % SLOT_COUNT];
            if usize::from(*slot) >= kept_count || self.text[self.entry(usize::from(*slot))] != *text {
                if kept_bytes < start {
                    self.text.copy_within(start..end, kept_bytes);
                }
                kept_bytes += end - start;
                *slot = kept_count as u16;
                self.ends[kept_count] = kept_bytes as u32;
                kept_count += 1;
            }
            *new_index = *slot;
            start = end;
        }
        if kept_count < self.ends.len() {
            self.values.all_narrow().iter_mut().for_each(|index| *index = new_indexes[*index as usize].into());
        }
        self.text.truncate(kept_bytes);
        self.ends.truncate(kept_count);
    }

    /// Packs the column, and empties it. It gets frames only with the `origins` of the block and its own index there.
    pub(super) fn finish(
        &mut self,
        kind: Kind,
        origins: Option<(&Origins, usize)>,
        slots: &mut Slots,
        packer: &mut Packer,
    ) -> io::Result<()> {
        if kind.is_numeric() {
            self.values.pack(kind == Kind::Time, packer)?;
        } else {
            self.pack_dictionary(origins, slots, packer)?;
        }
        self.values.clear();
        self.text.clear();
        self.ends.clear();
        self.numbers.clear();
        Ok(())
    }

    fn pack_dictionary(
        &mut self,
        origins: Option<(&Origins, usize)>,
        slots: &mut Slots,
        packer: &mut Packer,
    ) -> io::Result<()> {
        if packer.packing == Packing::Compressed && self.ends.len() > 2 {
            self.deduplicate(slots);
        }
        match origins.filter(|_| self.is_large()).and_then(|(origins, column)| self.place(origins, column)) {
            Some(placement) => self.pack_frames(&placement, packer)?,
            None => {
                put_number(&mut packer.head, self.ends.len() as u64);
                packer.put_text(&self.text)?;
            }
        }
        if self.ends.len() == 1 || self.ends.len() == self.len() {
            return Ok(());
        }
        let mut next_unused = 0;
        for value in self.values.all_narrow() {
            let is_first_use = *value == next_unused;
            next_unused += u32::from(is_first_use);
            *value = std::hint::select_unpredictable(is_first_use, 0, *value + 1);
        }
        self.values.pack(false, packer)
    }

    /// Returns the frame of each entry, unless there would be only one.
    fn place(&mut self, origins: &Origins, column: usize) -> Option<Vec<u16>> {
        // For each entry, whether only one sender uses it, and the origin of its first row.
        let mut first_uses: Vec<(bool, [u16; 3])> = Vec::with_capacity(self.ends.len());
        for (row, entry) in origins.rows_of(column).zip(self.values.all_narrow()) {
            let origin = origins.rows[row];
            match first_uses.get_mut(*entry as usize) {
                Some((is_private, first)) => *is_private &= first[origins.sender_index] == origin[origins.sender_index],
                None => first_uses.push((true, origin)),
            }
        }
        (first_uses.len() == self.ends.len()).then_some(())?;
        // Shared entries come first. With their first senders, they would lead the others to many frames.
        let rank = |(entry, (is_private, origin)): (u64, (bool, [u16; 3]))| {
            origin.into_iter().fold(u64::from(is_private), |rank, label| rank << 16 | u64::from(label)) << 15 | entry
        };
        let mut ranks = Vec::from_iter((0..).zip(first_uses).map(rank));
        ranks.sort_unstable();
        let mut placement = vec![0; ranks.len()];
        let full_bytes = frame_bytes(self.text.len(), self.ends.len());
        let mut frame = 0;
        let mut filled_bytes = 0;
        for entry in ranks.into_iter().map(|rank| (rank % (1 << 15)) as usize) {
            if filled_bytes >= full_bytes {
                frame += 1;
                filled_bytes = 0;
            }
            placement[entry] = frame;
            filled_bytes += self.entry(entry).len() + 1;
        }
        (frame > 0).then_some(placement)
    }

    fn pack_frames(&self, placement: &[u16], packer: &mut Packer) -> io::Result<()> {
        let frame_count = placement.iter().max().map_or(0, |last| last + 1);
        for number in [0, self.ends.len() as u64, frame_count.into()] {
            put_number(&mut packer.head, number);
        }
        let mut text = Vec::new();
        for number in 0..frame_count {
            text.clear();
            for entry in positions(placement, 0, |frame| frame == number) {
                let entry = self.entry(entry as usize);
                text.extend_from_slice(&self.text[entry.start..=entry.end]);
            }
            packer.put_text(&text)?;
        }
        // The planes of the codes have other contents, and so need their own choice of compression.
        let column_id = packer.column_id;
        packer.column_id = !column_id;
        let packed = packer.put_numbers(placement, 0, 1);
        packer.column_id = column_id;
        packed
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.values.buffer_bytes() + self.text.capacity() + 4 * self.ends.capacity() + 8 * self.numbers.capacity()
    }
}
