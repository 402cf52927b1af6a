//! Collects the values of objects in columns, and encodes them.

use std::hash::BuildHasher;
use std::io;
use std::ops::Range;

use foldhash::fast::FixedState;

use super::encoding::{Packer, put_number};
use super::splitter::Splitter;
use super::{Kind, MARKER, PREVIOUS_TEXT, ROWS_MAX, TEXT_BYTES_MAX};

/// Number of entries that a dictionary can look up. An entry that loses its slot to another is added again.
const SLOT_COUNT: usize = 4096;
/// Size above which the columns' buffers are freed instead of reused.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// Number of unused shapes that the layout keeps in any case, because rare shapes tend to return.
const UNUSED_SHAPES_KEPT: usize = 8;

/// The latest entry for each hash. A slot can be stale, so the text is always compared.
type Slots = [u16; SLOT_COUNT];

#[derive(Default)]
struct Column {
    /// The numbers, or the codes of the entries.
    values: Vec<u64>,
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
    fn push_text(&mut self, text: &[u8]) {
        let count = self.ends.len();
        if count > 0 && self.text[self.entry(count - 1)] == *text {
            return self.values.push(count as u64);
        }
        self.values.push(0);
        self.text.extend_from_slice(text);
        self.text.push(b'\n');
        self.ends.push(self.text.len() as u32);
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

    /// Appends the column to `out`, and empties it.
    fn finish(&mut self, kind: Kind, slots: &mut Slots, packer: &mut Packer, out: &mut Vec<u8>) -> io::Result<()> {
        if !kind.is_numeric() {
            self.deduplicate(slots);
            put_number(out, self.ends.len() as u64);
            packer.put_text(out, &self.text)?;
        }
        if self.ends.len() != 1 && self.ends.len() != self.values.len() {
            let unit = if kind == Kind::Time { time_unit(&self.values) } else { 1 };
            packer.put_numbers(out, &mut self.values, unit)?;
        }
        self.values.clear();
        self.text.clear();
        self.ends.clear();
        Ok(())
    }

    fn buffer_bytes(&self) -> usize {
        8 * self.values.capacity() + self.text.capacity() + 4 * self.ends.capacity()
    }
}

/// Returns the precision of times, in nanoseconds.
fn time_unit(times_ns: &[u64]) -> u64 {
    fn divides<const UNIT: u64>(times_ns: &[u64]) -> Option<u64> {
        times_ns.iter().all(|time_ns| time_ns.is_multiple_of(UNIT)).then_some(UNIT)
    }
    let unit = divides::<1_000_000_000>(times_ns).or_else(|| divides::<1_000_000>(times_ns));
    unit.or_else(|| divides::<1000>(times_ns)).unwrap_or(1)
}

/// Splits the payloads of one block after another into columns.
pub struct ColumnWriter {
    /// Keeps its shapes from one block to the next, so that their layout is usually compressed and parsed only once.
    splitter: Splitter,
    packer: Packer,
    /// The packed layout, and the number of shapes in it.
    layout: (Vec<u8>, usize),
    columns: Vec<Column>,
    slots: Box<Slots>,
    /// The shape of each row.
    shapes: Vec<u64>,
    text_bytes: usize,
    extension: Vec<u8>,
}

impl ColumnWriter {
    /// Creates a writer without rows.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            splitter: Splitter::default(),
            packer: Packer::new()?,
            layout: (Vec::new(), 0),
            columns: Vec::new(),
            slots: Box::new([0; SLOT_COUNT]),
            shapes: Vec::new(),
            text_bytes: 0,
            extension: Vec::new(),
        })
    }

    /// Adds a row, of which there must be at most [`ROWS_MAX`]. Returns `false` if its payload was not split, and so
    /// must be stored elsewhere.
    pub fn push(&mut self, payload: &[u8]) -> bool {
        debug_assert!(self.shapes.len() < ROWS_MAX);
        let is_candidate = payload.first() == Some(&b'{') && self.text_bytes + payload.len() <= TEXT_BYTES_MAX;
        let shape = is_candidate.then(|| self.splitter.split(payload)).flatten();
        self.shapes.push(shape.unwrap_or(0).into());
        if shape.is_none() {
            return false;
        }
        self.text_bytes += payload.len();
        if self.columns.len() < self.splitter.kinds.len() {
            self.columns.resize_with(self.splitter.kinds.len(), Column::default);
        }
        let mut previous_bytes = 0;
        for member in &self.splitter.members {
            let column = &mut self.columns[usize::from(member.column)];
            if member.kind.is_numeric() {
                column.values.push(member.number);
                continue;
            }
            let mut text = &payload[member.text.clone()];
            if member.kind == Kind::Text {
                previous_bytes = text.len();
            } else if member.kind == Kind::Extension {
                let (head, rest) = text.split_at(member.number as usize);
                self.extension.clear();
                [head, &[PREVIOUS_TEXT], &rest[previous_bytes..]].iter().for_each(|part| self.extension.extend(*part));
                text = &self.extension;
            }
            column.push_text(text);
        }
        true
    }

    /// Appends the columns to `out`, and starts the next block. Appends nothing if no payload was split. After an
    /// error, the writer must not be used again.
    pub fn finish(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let mut is_used = vec![false; self.splitter.shape_count + 1];
        self.shapes.iter().for_each(|shape| is_used[*shape as usize] = true);
        let used_count = is_used[1..].iter().filter(|is_used| **is_used).count();
        if used_count > 0 {
            self.encode(out)?;
        }
        self.shapes.clear();
        self.text_bytes = 0;
        if self.splitter.is_exhausted
            || self.splitter.shape_count > 2 * used_count + UNUSED_SHAPES_KEPT
            || self.columns.iter().map(Column::buffer_bytes).sum::<usize>() > KEPT_BYTES_MAX
        {
            (self.splitter, self.layout, self.columns) = Default::default();
        }
        Ok(())
    }

    fn encode(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        if self.layout.1 != self.splitter.shape_count {
            self.layout = (Vec::new(), self.splitter.shape_count);
            self.packer.put_text(&mut self.layout.0, &self.splitter.layout())?;
        }
        out.push(MARKER);
        out.extend_from_slice(&self.layout.0);
        put_number(out, self.text_bytes as u64);
        self.packer.put_numbers(out, &mut self.shapes, 1)?;
        let columns = self.columns.iter_mut().zip(&self.splitter.kinds).filter(|(column, _)| !column.values.is_empty());
        columns.into_iter().try_for_each(|(column, kind)| column.finish(*kind, &mut self.slots, &mut self.packer, out))
    }
}
