//! Writes the rows of a [`RecordSet`] as a [`TypedSet`](super::TypedSet), on the data path.

use std::ops::Range;

use super::builder::{MEMBER_BYTES_MAX, stored_as};
use super::key::{Key, NAMES};
use super::set::{COLUMN_HEADER_BYTES, Form, MARKER, SET_COLUMNS_MAX, SIZE_BITS, count_rows};
use super::{RowBuilder, RowPrefix, WIDE};
use crate::columns::{Kind, TimeParser, typed_text};
use crate::interned::{INTERNED_BYTES_MAX, Interned};
use crate::scalars::HourCache;
use crate::set::{self, ROWS_MAX, RecordSet, RowMask, Type, first_rows, rows_in};
use crate::value::{FieldId, Record, Value};
use crate::vector::vectorized;
use crate::writer::Writer;

/// Maximum size of a payload, and so of a column.
const SET_BYTES_MAX: usize = 1 << SIZE_BITS;

/// Returns the number of a text, unless it is beyond the limits, needs escapes, or spells an address or a time.
pub fn intern(text: &str) -> Option<Interned> {
    let text = text.as_bytes();
    let is_plain = !text.iter().any(|byte| matches!(byte, ..0x20 | b'"' | b'\\'))
        && matches!(typed_text(text, &TimeParser::default()), Value::Text(_));
    Interned::new(is_plain.then_some(text)?)
}

/// A field that rows store.
struct Stored {
    field: FieldId,
    key: Key,
    /// Empty for a known key.
    name: Box<[u8]>,
}

pub struct SetBuilder {
    /// Indexed by the fields' ids.
    fields: Vec<Option<Stored>>,
    hours: HourCache,
    times: TimeParser,
}

/// A payload that is being written. Each method that returns `None` has run out of space.
struct Payload<'a> {
    free: &'a mut [u8],
    column_count: usize,
    /// A bound on the size of the texts that one row's numbers stand for.
    text_bytes: usize,
}

impl Payload<'_> {
    /// Adds a column. `write` writes its values, and returns their size.
    #[inline(always)]
    fn column(
        &mut self,
        (stored, rows): (&Stored, RowMask),
        type_code: u16,
        form: Form,
        write: impl FnOnce(&mut [u8]) -> Option<usize>,
    ) -> Option<()> {
        let header = self.free.split_off_mut(..COLUMN_HEADER_BYTES)?;
        if !stored.name.is_empty() {
            self.free.split_off_mut(..stored.name.len())?.copy_from_slice(&stored.name);
        }
        let bytes = write(self.free)?;
        self.free.split_off_mut(..bytes)?;
        let size = bytes as u64 | (form as u64) << SIZE_BITS;
        let word = u64::from(rows) << 32 | size << 16 | u64::from(stored.key.0 << 3 | type_code);
        header.copy_from_slice(&word.to_le_bytes());
        self.column_count += 1;
        Some(())
    }

    /// Adds a column of MAC addresses, or else of interned texts.
    #[inline(always)]
    fn numbered_texts(&mut self, member: (&Stored, RowMask), are_macs: bool, numbers: &[u64]) -> Option<()> {
        let count = count_rows(member.1);
        self.text_bytes += INTERNED_BYTES_MAX;
        self.column(
            member,
            Kind::Text as u16,
            if are_macs { Form::Macs } else { Form::Interned },
            #[inline(always)]
            |free| write_numbers(free, numbers, count, are_macs),
        )
    }

    /// Adds a column with the first `count` of `numbers`. A single one stands for all rows.
    #[inline(always)]
    fn numbers(
        &mut self,
        member: (&Stored, RowMask),
        (kind, is_large): (Kind, bool),
        numbers: &[u64],
        count: usize,
    ) -> Option<()> {
        let is_large = is_large && kind == Kind::Unsigned;
        self.column(
            member,
            if is_large { WIDE } else { kind as u16 },
            if count == 1 { Form::Constant } else { Form::Each },
            #[inline(always)]
            |free| write_numbers(free, numbers, count, is_large || kind == Kind::Time),
        )
    }
}

#[inline(always)]
fn write_numbers(free: &mut [u8], numbers: &[u64], count: usize, are_wide: bool) -> Option<usize> {
    match are_wide {
        true => write_each(free, numbers, count, u64::to_le_bytes),
        false => write_each(free, numbers, count, |number| (number as u32).to_le_bytes()),
    }
}

#[inline(always)]
fn write_each<const WIDTH: usize>(
    free: &mut [u8],
    numbers: &[u64],
    count: usize,
    bytes: impl Fn(u64) -> [u8; WIDTH],
) -> Option<usize> {
    let targets = free.as_chunks_mut().0;
    if count == 1 {
        *targets.first_mut()? = bytes(*numbers.first()?);
    } else if let Some((targets, numbers)) =
        targets.first_chunk_mut::<ROWS_MAX>().zip(numbers.first_chunk::<ROWS_MAX>())
    {
        // Writing more than is needed takes a few vector instructions, if each chunk is read before it is written.
        for (targets, numbers) in targets.as_chunks_mut().0.iter_mut().zip(numbers.as_chunks::<8>().0) {
            let [a, b, c, d, e, f, g, h] = *numbers;
            *targets = [bytes(a), bytes(b), bytes(c), bytes(d), bytes(e), bytes(f), bytes(g), bytes(h)];
        }
    } else {
        std::hint::cold_path();
        targets.get_mut(..count)?.iter_mut().zip(numbers).for_each(|(target, number)| *target = bytes(*number));
    }
    Some(WIDTH * count)
}

impl SetBuilder {
    /// Creates a builder for rows with these fields, whose ids ascend. Their names need no escapes.
    pub fn new<'a>(fields: impl Iterator<Item = (FieldId, &'a str)>) -> Self {
        let stored = |(field, name): (FieldId, &str)| match NAMES.iter().position(|known| *known == name) {
            Some(index) => Stored { field, key: Key(index as u16), name: Box::default() },
            None => Stored { field, key: Key((NAMES.len() + name.len()) as u16), name: name.as_bytes().into() },
        };
        let mut by_id = Vec::new();
        for stored in fields.map(stored) {
            by_id.resize_with(stored.field, || None);
            by_id.push(Some(stored));
        }
        Self { fields: by_id, hours: HourCache::default(), times: TimeParser::default() }
    }

    /// Builds a row of its own for one record.
    #[cold]
    pub fn build_row(&self, record: &impl Record, row: &mut RowBuilder) {
        row.start(RowPrefix::default());
        for Stored { field, key, name } in self.fields.iter().flatten() {
            row.push_named(NAMES.get(usize::from(key.0)).map_or(name, |known| known.as_bytes()), record.get(*field));
        }
    }

    /// Writes `rows` to the start of `buffer`, and returns their size. Returns `None` if they do not fit, or if one of
    /// them may exceed `json_bytes_max` when it is printed.
    #[inline(never)]
    pub fn write(
        &mut self,
        set: &RecordSet,
        rows: Range<usize>,
        buffer: &mut [u8],
        json_bytes_max: usize,
    ) -> Option<usize> {
        let capacity = buffer.len().min(SET_BYTES_MAX);
        let (header, free) = buffer[..capacity].split_first_chunk_mut()?;
        *header = [MARKER, rows.len() as u8];
        let mut out = Payload { free, column_count: 0, text_bytes: 0 };
        vectorized(
            #[inline(always)]
            || self.write_columns(set, rows, &mut out),
        )?;
        let bytes = capacity - out.free.len();
        (out.column_count <= SET_COLUMNS_MAX
            && bytes + out.text_bytes + out.column_count * MEMBER_BYTES_MAX <= json_bytes_max)
            .then_some(bytes)
    }

    #[inline(always)]
    fn write_columns(&mut self, set: &RecordSet, range: Range<usize>, out: &mut Payload<'_>) -> Option<()> {
        let all = first_rows(range.len());
        for field in set.used_columns() {
            let Some(Some(stored)) = self.fields.get(field) else { continue };
            let outline = set.outline(stored.field);
            let rows = outline.rows >> range.start & all;
            if rows == 0 {
                continue;
            }
            let kind = match () {
                () if outline.has_only(Type::Unsigned) => Kind::Unsigned,
                () if outline.has_only(Type::Ipv4) => Kind::Ipv4,
                () if outline.has_only(Type::Time) && outline.sizes & set::HUGE == 0 => Kind::Time,
                () if outline.has_only(Type::Interned) || outline.has_only(Type::Mac) => Kind::Text,
                () => {
                    write_any(set, range.start, (stored, rows), (&self.times, &mut self.hours), out)?;
                    continue;
                }
            };
            let mut words = set.words(stored.field).get(range.start..)?;
            let gapless;
            if rows != all {
                gapless = selected(words, rows);
                words = &gapless;
            }
            if kind == Kind::Text {
                out.numbered_texts((stored, rows), outline.has_only(Type::Mac), words)?;
            } else {
                let count = if outline.is_constant { 1 } else { count_rows(rows) };
                out.numbers((stored, rows), (kind, outline.sizes & set::WIDE != 0), words, count)?;
            }
        }
        Some(())
    }
}

/// Returns the words of some rows, followed by zeros.
#[inline(always)]
fn selected(words: &[u64], rows: RowMask) -> [u64; ROWS_MAX] {
    let mut selected = [0; ROWS_MAX];
    selected.iter_mut().zip(rows_in(rows)).for_each(|(word, row)| *word = words[row]);
    selected
}

/// Writes a field that has text or several types, as one column for each type. `rows` count from `start`.
#[inline(never)]
fn write_any(
    set: &RecordSet,
    start: usize,
    (stored, rows): (&Stored, RowMask),
    (times, hours): (&TimeParser, &mut HourCache),
    out: &mut Payload<'_>,
) -> Option<()> {
    let outline = set.outline(stored.field);
    let typed = |row: usize| match set.get(stored.field, start + row) {
        Value::Text(text) => stored_as(typed_text(text, times)),
        value => stored_as(value),
    };
    let distinct = if outline.is_constant { 1 << rows.trailing_zeros() } else { rows };
    let mut rows_by_kind = [0; Kind::ALL.len()];
    let mut undecided = distinct;
    for (own, kind) in [(Type::Ipv4, Kind::Ipv4), (Type::Ipv6, Kind::Text), (Type::Bool, Kind::Literal)] {
        if outline.may_have(own) {
            let found =
                if outline.has_only(own) { distinct } else { set.rows_of(stored.field, own) >> start & distinct };
            rows_by_kind[kind as usize] |= found;
            undecided &= !found;
        }
    }
    rows_in(undecided).for_each(|row| rows_by_kind[typed(row).0 as usize] |= 1 << row);
    for (kind, own) in Kind::ALL.into_iter().zip(rows_by_kind).filter(|(_, own)| *own != 0) {
        let member = (stored, if outline.is_constant { rows } else { own });
        if kind.is_numeric() {
            let mut numbers = [0; ROWS_MAX];
            numbers.iter_mut().zip(rows_in(own)).for_each(|(number, row)| *number = typed(row).1);
            out.numbers(member, (kind, outline.sizes & set::WIDE != 0), &numbers, count_rows(own))?;
            continue;
        }
        out.column(member, kind as u16, if outline.is_constant { Form::Constant } else { Form::Each }, |free| {
            let mut end = 2 * count_rows(own);
            for (index, row) in rows_in(own).enumerate() {
                let mut text = Writer::new(free.get_mut(end..)?);
                text.bare(set.get(stored.field, start + row), hours);
                end += text.finish()?;
                *free.as_chunks_mut().0.get_mut(index)? = (end as u16).to_le_bytes();
            }
            Some(end)
        })?;
    }
    Some(())
}
