//! Collects the members of one typed row after another, on the data path.

use super::key::{Key, NAMES};
use super::{TypedRow, WIDE};
use crate::columns::layout::PADDING_BYTES;
use crate::columns::splitter::find_repetition;
use crate::columns::{Kind, PREVIOUS_TEXT, TimeParser, typed_text};
use crate::scalars::{HourCache, WINDOW_BYTES};
use crate::value::Value;
use crate::writer::{SLACK_BYTES, Writer};

/// More than a decoder's fields and all added ones together.
const MEMBERS_MAX: usize = 1024;
/// The first time that a column does not store as a number, in the year 2255.
const TIME_END_NS: i64 = 9_000_000_000_000_000_000;
/// A bound on the size of a member without its name and text, both typed and printed.
pub(super) const MEMBER_BYTES_MAX: usize = PADDING_BYTES + WINDOW_BYTES;

/// Returns the type of the column for a value, and its number if that type is numeric.
#[inline(always)]
pub(super) fn stored_as(value: Value<'_>) -> (Kind, u64) {
    match value {
        Value::Unsigned(number) => (Kind::Unsigned, number),
        Value::Time(time_ns @ 0..TIME_END_NS) => (Kind::Time, time_ns as u64),
        Value::Address(address) => address.v4().map_or((Kind::Text, 0), |v4| (Kind::Ipv4, v4.into())),
        Value::Negative(_) | Value::Float(_) | Value::Bool(_) => (Kind::Literal, 0),
        _ => (Kind::Text, 0),
    }
}

/// The extent of a row's first members. The default has none.
#[derive(Clone, Copy, Debug, Default)]
pub struct RowPrefix {
    member_count: usize,
    word_count: usize,
    name_bytes: usize,
    text_bytes: usize,
    /// The start and the end of the last [`Kind::Text`].
    previous_text: (usize, usize),
    is_too_large: bool,
}

pub struct RowBuilder {
    used: RowPrefix,
    codes: [[u8; 2]; MEMBERS_MAX],
    words: [[u8; 4]; 2 * MEMBERS_MAX + 1],
    names: Box<[u8]>,
    text: Box<[u8]>,
    hours: HourCache,
    times: TimeParser,
}

impl RowBuilder {
    /// Creates a builder for rows whose JSON has up to `json_bytes_max` bytes.
    pub fn new(json_bytes_max: usize) -> Box<Self> {
        let (used, hours, times) = Default::default();
        let (names, text) = (vec![0; u16::MAX.into()].into(), vec![0; json_bytes_max + SLACK_BYTES].into());
        Box::new(Self { used, codes: [[0; 2]; _], words: [[0; 4]; _], names, text, hours, times })
    }

    /// Starts a row with the first members of the previous one.
    #[inline(always)]
    pub fn start(&mut self, prefix: RowPrefix) {
        self.used = prefix;
    }

    /// Returns the members so far.
    pub fn prefix(&self) -> RowPrefix {
        self.used
    }

    /// Adds a member, unless its value is absent.
    #[inline(always)]
    pub fn push(&mut self, key: Key, value: Value<'_>) {
        match (value, stored_as(value)) {
            (Value::Absent, _) => {}
            (Value::Text(text), _) => self.push_text(key, text),
            (_, (Kind::Unsigned, number)) if number > u32::MAX.into() => {
                std::hint::cold_path();
                self.put(key, WIDE, number, 2);
            }
            (_, (kind @ (Kind::Unsigned | Kind::Ipv4), number)) => self.put(key, kind as u16, number, 1),
            (_, (Kind::Time, time_ns)) => self.put(key, Kind::Time as u16, time_ns, 2),
            (_, (kind, _)) => self.push_printed(key, kind, value),
        }
    }

    /// Adds a member under a name that needs no escapes. Text that spells an address or a time gets that type.
    #[inline]
    pub fn push_named(&mut self, name: &[u8], value: Value<'_>) {
        if !value.is_absent() {
            let key = self.name(name);
            self.push(key, if let Value::Text(text) = value { typed_text(text, &self.times) } else { value });
        }
    }

    /// Adds any JSON value. The row can then only be printed.
    pub fn push_json(&mut self, name: &[u8], json: &[u8]) {
        let key = self.name(name);
        self.put_text(key, Kind::Literal, |out, _| out.raw(json));
    }

    /// Adds text that may end with the previous text, which is then stored once. A row can have one such member.
    pub fn push_repetition(&mut self, key: Key, text: &[u8]) {
        let before = self.used;
        self.push_text(key, text);
        let (previous, own) = (before.previous_text.0..before.previous_text.1, before.text_bytes..self.used.text_bytes);
        if let Some(gap) =
            find_repetition(&self.text[previous.clone()], &self.text[own.clone()]).map(|at| own.start + at)
        {
            self.text.copy_within(gap + previous.len()..own.end, gap + 1);
            self.text[gap] = PREVIOUS_TEXT;
            let length = own.len() + 1 - previous.len();
            self.used = RowPrefix { text_bytes: own.start + length, ..before };
            self.put(key, Kind::Extension as u16, length as u64, 1);
        }
    }

    /// Returns the row, unless it has exceeded the limit.
    #[inline(always)]
    pub fn row(&self) -> Option<TypedRow<'_>> {
        let used = Some(&self.used).filter(|used| !used.is_too_large)?;
        Some(TypedRow {
            codes: self.codes.get(..used.member_count)?.as_flattened(),
            names: self.names.get(..used.name_bytes)?,
            words: self.words.get(..used.word_count)?.as_flattened(),
            text: self.text.get(..used.text_bytes)?,
        })
    }

    /// Returns a bound on the size of the row, both typed and printed.
    #[inline(always)]
    pub fn bytes_max(&self) -> usize {
        self.used.member_count * MEMBER_BYTES_MAX + self.used.name_bytes + 2 * self.used.text_bytes
    }

    /// The remainders remove the bounds checks. They have an effect only in a row that [`row`](Self::row) refuses.
    #[inline(always)]
    fn put(&mut self, key: Key, code: u16, number: u64, word_count: usize) {
        let (member, word) = (self.used.member_count, self.used.word_count);
        self.codes[member % MEMBERS_MAX] = (key.0 << 3 | code).to_le_bytes();
        self.words[word % (2 * MEMBERS_MAX)..][..2].as_flattened_mut().copy_from_slice(&number.to_le_bytes());
        (self.used.member_count, self.used.word_count) = (member + 1, word + word_count);
    }

    #[inline(always)]
    fn name(&mut self, name: &[u8]) -> Key {
        let (key, start) = (NAMES.len() + name.len(), self.used.name_bytes);
        match self.names.get_mut(start..start + name.len()).filter(|_| key < 1 << 13) {
            Some(target) => target.copy_from_slice(name),
            None => self.used.is_too_large = true,
        }
        self.used.name_bytes += name.len();
        Key(key as u16)
    }

    #[inline(never)]
    fn push_text(&mut self, key: Key, text: &[u8]) {
        self.put_text(key, Kind::Text, |out, _| out.escaped_word(text));
    }

    #[inline(never)]
    fn push_printed(&mut self, key: Key, kind: Kind, value: Value<'_>) {
        self.put_text(key, kind, |out, hours| out.bare(value, hours));
    }

    #[inline(always)]
    fn put_text(&mut self, key: Key, kind: Kind, write: impl FnOnce(&mut Writer<'_>, &mut HourCache)) {
        let start = self.used.text_bytes;
        let mut out = Writer::new(&mut self.text[start..]);
        write(&mut out, &mut self.hours);
        let Some(length) = out.finish() else {
            self.used.is_too_large = true;
            return;
        };
        self.used.text_bytes += length;
        if kind == Kind::Text {
            self.used.previous_text = (start, start + length);
        }
        self.put(key, kind as u16, length as u64, 1);
    }
}
