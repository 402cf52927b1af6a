//! A decoder's record on its way to the log: the values of a flat JSON object, without the text that prints them.
//!
//! ```text
//!   shape   3 × u16   the sizes of the codes, the names and the words
//!           codes     a u16 for each member: 8 × its key, plus its type
//!           names     the keys that are not known
//!   values  words     for each member, a number of 4 or 8 bytes, or the size of its text
//!           text      the strings with their escapes, and the literals
//! ```
//!
//! A row carries its own shape, so there is no table that threads must share, that a sender could fill, or that must
//! outlive a reload. Rows never leave the process, so the layout can change at any time.

mod builder;
mod field;
mod key;
mod set;
mod set_builder;

pub use self::builder::{RowBuilder, RowPrefix};
pub use self::field::{FieldKey, FieldValue};
pub use self::key::Key;
use self::key::{FRAGMENTS, NAMES};
pub use self::set::TypedSet;
pub(super) use self::set::{Form, SET_COLUMNS_MAX, SetColumn, count_rows};
pub use self::set_builder::{SetBuilder, intern};
use super::Kind;
use super::print::Output;
use crate::scalars::HourCache;

const HEADER_BYTES: usize = 6;
/// The type of a [`Kind::Unsigned`] of 8 bytes. The other types are the discriminants of [`Kind`].
const WIDE: u16 = 6;

#[derive(Clone, Copy)]
pub struct TypedRow<'a> {
    codes: &'a [u8],
    names: &'a [u8],
    pub(super) words: &'a [u8],
    pub(super) text: &'a [u8],
}

/// The description of one value.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    key: usize,
    pub(super) name: &'a [u8],
    pub(super) kind: Kind,
    pub(super) is_wide: bool,
}

impl<'a> Member<'a> {
    /// Reads a code. A key that is not known is removed from the start of `names`.
    #[inline(always)]
    fn new(code: u16, names: &mut &'a [u8]) -> Option<Self> {
        let key = usize::from(code / 8);
        let name = NAMES.get(key).map(|name| name.as_bytes()).or_else(|| names.split_off(..Self::name_bytes(code)))?;
        let kind = Kind::ALL.get(usize::from(code % 8)).copied().unwrap_or(Kind::Unsigned);
        Some(Self { key, name, kind, is_wide: code % 8 == WIDE || kind == Kind::Time })
    }

    /// Returns the size of the key that is stored beside a code.
    #[inline(always)]
    pub(super) fn name_bytes(code: u16) -> usize {
        usize::from(code / 8).saturating_sub(NAMES.len())
    }

    /// Prints a comma, the key and a colon.
    #[inline(always)]
    fn print_key(self, out: &mut Output<'_>) -> Option<()> {
        match FRAGMENTS.get(self.key) {
            Some((fragment, length)) => out.copy(fragment, 0..*length),
            None => out.raw(b",\"").and_then(|()| out.raw(self.name)).and_then(|()| out.raw(b"\":")),
        }
    }

    /// Removes the member's number from the start of `words`.
    #[inline(always)]
    pub(super) fn take(self, words: &mut &[u8]) -> Option<u64> {
        Some(match self.is_wide {
            true => u64::from_le_bytes(*words.split_off(..8)?.first_chunk()?),
            false => u32::from_le_bytes(*words.split_off(..4)?.first_chunk()?).into(),
        })
    }

    /// Returns the printed size of the member, if its word is `number`.
    #[inline(always)]
    pub(super) fn json_bytes(self, number: u64) -> usize {
        let digits = |number: u64| number.checked_ilog10().unwrap_or(0) as usize + 1;
        let value_bytes = match self.kind {
            Kind::Unsigned => digits(number),
            Kind::Ipv4 => 5 + (number as u32).to_le_bytes().map(|octet| digits(octet.into())).iter().sum::<usize>(),
            Kind::Time if number.is_multiple_of(1_000_000_000) => 22,
            Kind::Time if number.is_multiple_of(1_000_000) => 26,
            Kind::Time if number.is_multiple_of(1000) => 29,
            Kind::Time => 32,
            Kind::Text | Kind::Extension => number as usize + 2,
            Kind::Literal => number as usize,
        };
        r#","":"#.len() + self.name.len() + value_bytes
    }
}

impl<'a> TypedRow<'a> {
    /// Returns a row that has only a shape.
    pub(super) fn without_values(codes: &'a [u8], names: &'a [u8]) -> Self {
        Self { codes, names, words: &[], text: &[] }
    }

    /// Reads the output of [`write`](Self::write).
    #[inline(always)]
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (header, mut text) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let mut part = |at: usize| text.split_off(..usize::from(u16::from_le_bytes([header[at], header[at + 1]])));
        Some(Self { codes: part(0)?, names: part(2)?, words: part(4)?, text })
    }

    /// Writes the row to the start of `buffer`, and returns its size. Returns `None` if it does not fit.
    #[inline(always)]
    pub fn write(&self, buffer: &mut [u8]) -> Option<usize> {
        let sizes = [self.codes, self.names, self.words].map(|part| (part.len() as u16).to_le_bytes());
        let mut out = Output { buffer, end: 0 };
        out.raw(sizes.as_flattened())?;
        out.raw(self.codes)?;
        if !self.names.is_empty() {
            out.raw(self.names)?;
        }
        out.raw(self.words)?;
        out.raw(self.text)?;
        Some(out.end)
    }

    /// Returns the number of leading bytes that rows with the same members have in common.
    pub(super) fn shape_bytes(&self) -> usize {
        HEADER_BYTES + self.codes.len() + self.names.len()
    }

    #[inline(always)]
    pub(super) fn members(&self) -> impl Iterator<Item = Member<'a>> {
        let mut names = self.names;
        self.codes.as_chunks().0.iter().map_while(move |code| Member::new(u16::from_le_bytes(*code), &mut names))
    }

    /// Returns the size of the printed object.
    pub fn json_bytes(&self) -> usize {
        let (mut words, mut previous_bytes, mut bytes) = (self.words, 0, "}".len());
        for member in self.members() {
            let mut number = member.take(&mut words).unwrap_or(0);
            match member.kind {
                Kind::Text => previous_bytes = number,
                Kind::Extension => number = (number + previous_bytes).saturating_sub(1),
                _ => {}
            }
            bytes += member.json_bytes(number);
        }
        bytes
    }

    /// Prints the row as a JSON object, and returns its size. Returns `None` unless `buffer` has
    /// [`SLACK_BYTES`](crate::writer::SLACK_BYTES) to spare.
    pub fn print(&self, buffer: &mut [u8], hours: &mut HourCache) -> Option<usize> {
        self.print_after(b"{}", buffer, hours)
    }

    /// Like [`print`](Self::print), but starts with the members of `object`, which has no white space at its braces.
    pub fn print_after(&self, object: &[u8], buffer: &mut [u8], hours: &mut HourCache) -> Option<usize> {
        let (mut out, mut words, mut text_end, mut previous_text) = (Output { buffer, end: 0 }, self.words, 0, 0..0);
        // After an empty object, the first comma takes the place of the opening brace.
        if object.len() > "{}".len() || self.codes.is_empty() {
            out.raw(object.split_last()?.1)?;
        }
        for member in self.members() {
            member.print_key(&mut out)?;
            let number = member.take(&mut words)?;
            if member.kind.is_numeric() {
                out.number(member.kind, number, hours)?;
            } else {
                let start = text_end;
                text_end = Some(start + number as usize).filter(|end| *end <= self.text.len())?;
                out.entry(member.kind, self.text, start..text_end, &mut previous_text)?;
            }
        }
        out.raw(b"}")?;
        out.buffer[0] = b'{';
        Some(out.end)
    }
}
