//! The fields of one record whose names its sender has chosen, in a table that never allocates.
//!
//! A device sends the same names in the same order again and again. The table therefore keeps the previous record's
//! names, and a name that is at the same position again is neither hashed nor copied.

use std::hash::BuildHasher;
use std::ops::Range;

use eventstream_record::interned::Interned;
use eventstream_record::value::Value;
use foldhash::fast::RandomState;

/// Maximum number of names in a record, besides the reserved ones.
const NAMES_MAX: usize = 512;
/// Maximum size of their text, and of their values. It fits any event several times.
const BYTES_MAX: usize = 256 << 10;
/// More than twice the number of names, including those of a full schema.
const SLOT_COUNT: usize = 2048;
const FREE: u16 = u16::MAX;

/// A value whose text is in a separate buffer.
#[derive(Clone, Debug)]
pub(super) enum Stored {
    Scalar(Value<'static>),
    Text(Range<usize>),
    Interned(Interned),
    /// The source text of a JSON value.
    Json(Range<usize>),
    /// Text that is not stored.
    Temporary(Range<usize>),
}

impl Stored {
    pub(super) const ABSENT: Self = Self::Scalar(Value::Absent);

    #[inline(always)]
    pub(super) fn new(value: Value<'_>, bytes: &mut Vec<u8>) -> Self {
        Self::Scalar(match value {
            Value::Text(text) => return Self::Text(push(bytes, text)),
            Value::Absent => Value::Absent,
            Value::Unsigned(number) => Value::Unsigned(number),
            Value::Negative(number) => Value::Negative(number),
            Value::Float(number) => Value::Float(number),
            Value::Address(address) => Value::Address(address),
            Value::Mac(mac) => Value::Mac(mac),
            Value::Time(time_ns) => Value::Time(time_ns),
            Value::Bool(is_true) => Value::Bool(is_true),
        })
    }

    #[inline(always)]
    pub(super) fn value<'a>(&self, bytes: &'a [u8]) -> Value<'a> {
        match self {
            Self::Scalar(value) => *value,
            Self::Interned(text) => Value::Text(text.text()),
            Self::Text(range) | Self::Json(range) | Self::Temporary(range) => Value::Text(&bytes[range.clone()]),
        }
    }
}

#[inline(always)]
fn push(bytes: &mut Vec<u8>, text: &[u8]) -> Range<usize> {
    bytes.extend_from_slice(text);
    bytes.len() - text.len()..bytes.len()
}

struct Entry {
    name: Range<usize>,
    /// Absent for a name that is only taken.
    value: Stored,
    /// The highest suffix that has been tried for this name.
    suffix: u16,
    slot: u16,
}

pub(super) struct Names {
    /// The reserved names, those of this record, and those of the previous record that have not been reached.
    entries: Vec<Entry>,
    /// The number of entries in the first two groups.
    count: usize,
    reserved_count: usize,
    /// Whether a name in this record has got a suffix.
    has_suffixes: bool,
    text: Vec<u8>,
    pub(super) values: Vec<u8>,
    /// The indexes of the entries, with linear probing.
    slots: Box<[u16; SLOT_COUNT]>,
    hasher: RandomState,
}

impl Names {
    pub(super) fn new(reserved: &[&str]) -> Self {
        let mut names = Self {
            entries: Vec::with_capacity(reserved.len() + NAMES_MAX),
            count: 0,
            reserved_count: reserved.len(),
            has_suffixes: false,
            text: Vec::with_capacity(reserved.concat().len() + BYTES_MAX),
            values: Vec::with_capacity(BYTES_MAX),
            slots: Box::new([FREE; SLOT_COUNT]),
            hasher: RandomState::default(),
        };
        reserved.iter().for_each(|name| names.claim(name.as_bytes()));
        names.reserved_count = names.count;
        names
    }

    #[inline]
    pub(super) fn clear(&mut self) {
        self.count = self.reserved_count;
        self.values.clear();
        if std::mem::take(&mut self.has_suffixes) {
            self.entries.iter_mut().for_each(|entry| entry.suffix = 1);
        }
    }

    /// Returns the index of the entry for `name`, or else a free slot for it.
    #[inline]
    fn find(&self, name: &[u8]) -> Result<usize, usize> {
        let mut slot = self.hasher.hash_one(name) as usize % SLOT_COUNT;
        while let Some(entry) = self.entries.get(usize::from(self.slots[slot])) {
            if self.text[entry.name.clone()] == *name {
                return Ok(self.slots[slot].into());
            }
            slot = (slot + 1) % SLOT_COUNT;
        }
        Err(slot)
    }

    #[inline]
    pub(super) fn get(&self, name: &[u8]) -> Value<'_> {
        let index = self.find(name).ok().filter(|index| *index < self.count);
        index.map_or(Value::Absent, |index| self.entries[index].value.value(&self.values))
    }

    /// Returns the position of `name` among the reserved ones.
    pub(super) fn reserved_index(&self, name: &[u8]) -> Option<usize> {
        self.find(name).ok().filter(|index| *index < self.reserved_count)
    }

    /// Marks a name as taken. If the table is full, no later name can collide with it.
    pub(super) fn claim(&mut self, name: &[u8]) {
        if self.is_next(name) || (!self.find(name).is_ok_and(|index| index < self.count) && self.add(name)) {
            self.set_next(Value::Absent);
        }
    }

    /// Adds a field. A name that is taken gets the suffix `_2`, `_3` and so on. Returns `false` if the table is full.
    #[inline(always)]
    pub(super) fn insert(&mut self, name: &[u8], value: Value<'_>) -> bool {
        let text_bytes = if let Value::Text(text) = value { text.len() } else { 0 };
        let fits = self.values.len() + text_bytes <= BYTES_MAX && (self.is_next(name) || self.add(name));
        if fits {
            self.set_next(value);
        }
        fits
    }

    /// Like [`insert`](Self::insert), for text that is rendered differently.
    pub(super) fn insert_as(&mut self, name: &[u8], text: &[u8], stored: fn(Range<usize>) -> Stored) -> bool {
        let is_inserted = self.insert(name, Value::Text(text));
        if is_inserted {
            self.entries[self.count - 1].value = stored(self.values.len() - text.len()..self.values.len());
        }
        is_inserted
    }

    #[inline(always)]
    fn is_next(&self, name: &[u8]) -> bool {
        self.entries.get(self.count).is_some_and(|entry| self.text[entry.name.clone()] == *name)
    }

    #[inline(always)]
    fn set_next(&mut self, value: Value<'_>) {
        self.entries[self.count].value = Stored::new(value, &mut self.values);
        self.count += 1;
    }

    /// Replaces the rest of the previous record's names with a new entry. Returns `false` if the table is full.
    #[inline(never)]
    fn add(&mut self, name: &[u8]) -> bool {
        // No earlier entry has had to probe past these, so their slots need no tombstones.
        for entry in self.entries.drain(self.count..) {
            self.slots[usize::from(entry.slot)] = FREE;
        }
        self.text.truncate(self.entries.last().map_or(0, |last| last.name.end));
        if self.count == self.reserved_count + NAMES_MAX
            || self.text.len() + name.len() + "_9999".len() > self.text.capacity()
        {
            return false;
        }
        let (found, name) = (self.find(name), push(&mut self.text, name));
        let slot = found.map_or_else(|slot| slot, |taken| self.add_suffix(taken, name.clone()));
        self.slots[slot] = self.count as u16;
        self.entries.push(Entry {
            name: name.start..self.text.len(),
            value: Stored::ABSENT,
            suffix: 1,
            slot: slot as u16,
        });
        true
    }

    /// Extends the name at the end of `text` until it is new, and returns its slot.
    fn add_suffix(&mut self, taken: usize, name: Range<usize>) -> usize {
        self.has_suffixes = true;
        loop {
            self.entries[taken].suffix += 1;
            let suffix = self.entries[taken].suffix;
            self.text.truncate(name.end);
            self.text.push(b'_');
            self.text.extend((0..=suffix.ilog10()).rev().map(|place| b'0' + (suffix / 10_u16.pow(place) % 10) as u8));
            if let Err(slot) = self.find(&self.text[name.start..]) {
                return slot;
            }
        }
    }

    /// Returns the names and values in the order in which they were added.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &Stored)> {
        self.entries[self.reserved_count..self.count].iter().map(|entry| (&self.text[entry.name.clone()], &entry.value))
    }
}
