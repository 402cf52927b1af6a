//! An immutable lookup table. It is built off the data path, and searched without allocating.
//!
//! A key has exact parts, and at most one address that is matched by its longest prefix. Equal rows are stored once,
//! each as a run of bytes, so that reading one misses the cache at most once or twice.

mod prefixes;
mod shared;

use std::io::Write as _;
use std::net::{IpAddr, Ipv6Addr};

use eventstream_record::canonical::with_utf8;
use eventstream_record::columns::intern;
use eventstream_record::interned::Interned;
use eventstream_record::prefetch::prefetch_start;
use eventstream_record::value::{Address, Found, Value, decimal, parse_mac};
use foldhash::HashMap;

use self::prefixes::{PrefixList, Prefixes};
pub use self::shared::SharedTable;
pub(crate) use self::shared::TableReader;

/// Maximum number of parts in a key.
pub const KEY_PARTS_MAX: usize = 4;
/// Maximum length of one part of a key.
const KEY_TEXT_BYTES_MAX: usize = 255;
/// Capacity of a buffer that fits any key.
pub(crate) const KEY_BYTES_MAX: usize = KEY_PARTS_MAX * (2 + KEY_TEXT_BYTES_MAX);
/// Maximum length of a text in a row.
const TEXT_BYTES_MAX: usize = 1024;
/// Maximum size of all different rows.
const ROW_BYTES_MAX: usize = 1 << 30;

const ABSENT: u8 = 0;
const UNSIGNED: u8 = 1;
const FLOAT: u8 = 2;
const BOOL: u8 = 3;
const TEXT: u8 = 4;
const ADDRESS: u8 = 5;
const MAC: u8 = 6;
const INTERNED: u8 = 7;

/// A value in a table's row or key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TableValue<'a> {
    /// No value.
    Absent,
    /// A whole number that is not negative.
    Unsigned(u64),
    /// Any other number.
    Float(f64),
    /// A boolean.
    Bool(bool),
    /// Text. In a key, it also matches the number or address that it spells.
    Text(&'a str),
}

impl<'a> From<TableValue<'a>> for Value<'a> {
    fn from(value: TableValue<'a>) -> Self {
        match value {
            TableValue::Absent => Self::Absent,
            TableValue::Unsigned(number) => Self::Unsigned(number),
            TableValue::Float(number) => Self::number(number),
            TableValue::Bool(is_true) => Self::Bool(is_true),
            TableValue::Text(text) => Self::Text(text.as_bytes()),
        }
    }
}

fn printed(number: impl std::fmt::Display, buffer: &mut [u8]) -> Option<&[u8]> {
    let mut text = std::io::Cursor::new(&mut *buffer);
    let length = write!(text, "{number}").ok().map(|()| text.position() as usize)?;
    Some(&buffer[..length])
}

/// Appends one part of a key, in a form that is the same for a value and its text. Fails if it is absent or too long.
fn encode_key(value: Value<'_>, key: &mut Vec<u8>) -> Option<()> {
    let mut put = |tag: u8, bytes: &[u8]| {
        key.extend_from_slice(&[tag, u8::try_from(bytes.len()).ok()?]);
        key.extend_from_slice(bytes);
        Some(())
    };
    match value {
        Value::Absent | Value::Time(_) => None,
        Value::Unsigned(number) => put(UNSIGNED, &number.to_le_bytes()),
        Value::Address(address) => put(ADDRESS, &address.0.to_le_bytes()),
        Value::Mac(mac) => put(MAC, &mac.to_le_bytes()),
        Value::Bool(is_true) => put(TEXT, if is_true { b"true" } else { b"false" }),
        Value::Negative(number) => put(TEXT, printed(number, &mut [0; 32])?),
        Value::Float(number) => put(TEXT, printed(number, &mut [0; 32])?),
        Value::Text(text) if text.len() > KEY_TEXT_BYTES_MAX => None,
        Value::Text(text) => {
            let number = decimal(text).filter(|_| !matches!(text, [b'0', _, ..])).map(Value::Unsigned);
            let typed = number.or_else(|| Address::parse(text).map(Value::Address));
            match typed.or_else(|| parse_mac(text).map(Value::Mac)) {
                Some(typed) => encode_key(typed, key),
                None => with_utf8(text, |text| put(TEXT, text)),
            }
        }
    }
}

/// Returns the address that a value is or spells.
#[inline(always)]
pub(crate) fn address_of(value: Value<'_>) -> Option<Address> {
    match value {
        Value::Address(address) => Some(address),
        Value::Text(text) => Address::parse(text),
        _ => None,
    }
}

/// The rows of a lookup, by their keys.
#[derive(Default)]
pub struct Table {
    /// The position of the part that is matched by its longest prefix.
    network_part: Option<usize>,
    /// By the exact parts: the row, or with a network part the index in `prefixes`.
    exact: HashMap<Box<[u8]>, u32>,
    prefixes: Vec<Prefixes>,
    /// IPv6 networks in whose addresses an IPv4 address follows the prefix: the first address, and the prefix length.
    aliases: Vec<(u128, u32)>,
    rows: Vec<u8>,
    entry_count: usize,
}

impl Table {
    /// Returns the number of keys that were inserted.
    pub fn entry_count(&self) -> usize {
        self.entry_count
    }

    pub(crate) fn has_networks(&self) -> bool {
        self.network_part.is_some()
    }

    /// Makes an IPv6 network, with a prefix of 1 to 96 bits, share the rows of the IPv4 addresses that follow its prefix.
    pub fn add_alias(&mut self, first: Ipv6Addr, bits: u32) {
        self.aliases.push((first.to_bits(), bits.clamp(1, 96)));
    }

    /// Returns the IPv4 address for which `address` is an alias.
    #[inline]
    fn aliased(&self, address: Address) -> Option<Address> {
        let (_, bits) = self.aliases.iter().find(|(first, bits)| (first ^ address.0) >> (128 - bits) == 0)?;
        Some(Address::of_v4((address.0 >> (96 - bits)) as u32))
    }

    /// Returns the position of the row for a key of `count` parts. `key` must have a capacity of [`KEY_BYTES_MAX`].
    #[inline(always)]
    pub(crate) fn find<'a>(&self, count: usize, part: impl Fn(usize) -> Value<'a>, key: &mut Vec<u8>) -> Option<u32> {
        let mut found = 0;
        if count > 1 || self.network_part.is_none() {
            if self.exact.is_empty() {
                return None;
            }
            key.clear();
            let mut exact = (0..count).filter(|index| Some(*index) != self.network_part);
            exact.try_for_each(|index| encode_key(part(index), key))?;
            found = *self.exact.get(&key[..])?;
        }
        if let Some(index) = self.network_part {
            let (prefixes, address) = (self.prefixes.get(found as usize)?, address_of(part(index))?);
            found = prefixes.find(address).or_else(|| prefixes.find(self.aliased(address)?))?;
        }
        Some(found)
    }

    /// Returns the row at a position. Beyond the table, its values are absent.
    #[inline(always)]
    pub(crate) fn row(&self, position: u32) -> TableRow<'_> {
        TableRow(self.rows.get(position as usize..).unwrap_or_default())
    }
}

/// The bytes from the next value of a row onwards. The default has only absent values.
#[derive(Clone, Copy, Default)]
pub(crate) struct TableRow<'a>(&'a [u8]);

impl<'a> TableRow<'a> {
    #[inline(always)]
    pub(crate) fn prefetch(self) {
        prefetch_start(self.0, 1);
    }

    /// Returns the next value. The caller knows the number of columns.
    #[inline(always)]
    pub(crate) fn take(&mut self) -> Found<'a> {
        let [INTERNED, a, b, c, d, rest @ ..] = self.0 else { return Found::Value(self.take_value()) };
        self.0 = rest;
        Found::Interned(Interned(u32::from_le_bytes([*a, *b, *c, *d])))
    }

    /// Like [`take`](Self::take), for a table [without interned texts](TableBuilder::without_interning).
    #[inline(always)]
    pub(crate) fn take_value(&mut self) -> Value<'a> {
        let (value, rest) = match self.0 {
            [TEXT, low, high, rest @ ..] => {
                let length = usize::from(u16::from_le_bytes([*low, *high]));
                let (text, rest) = rest.split_at_checked(length).unwrap_or_default();
                (Value::Text(text), rest)
            }
            [tag @ (UNSIGNED | FLOAT), rest @ ..] => {
                let Some((word, rest)) = rest.split_first_chunk() else { return Value::Absent };
                let word = u64::from_le_bytes(*word);
                (if *tag == UNSIGNED { Value::Unsigned(word) } else { Value::Float(f64::from_bits(word)) }, rest)
            }
            [BOOL, byte, rest @ ..] => (Value::Bool(*byte == 1), rest),
            [_, rest @ ..] | rest @ [] => (Value::Absent, rest),
        };
        self.0 = rest;
        value
    }
}

/// Identifies a row within its [`TableBuilder`].
#[derive(Clone, Copy, Debug)]
pub struct RowId(u32);

/// Collects the entries of a [`Table`]. Errors state the rule, but not the file.
#[derive(Default)]
pub struct TableBuilder {
    network_part: Option<usize>,
    /// As in the table, with the line of the first occurrence.
    exact: HashMap<Box<[u8]>, (u32, u32)>,
    prefixes: Vec<PrefixList>,
    rows: Vec<u8>,
    known_rows: HashMap<Box<[u8]>, u32>,
    keeps_texts: bool,
    entry_count: usize,
}

impl TableBuilder {
    /// Starts a table. The part of its keys at `network_part` is matched by its longest prefix.
    pub fn new(network_part: Option<usize>) -> Self {
        Self { network_part, ..Self::default() }
    }

    /// Keeps the texts in the table. Use it if each version has new ones, because interned texts are never freed.
    pub fn without_interning(self) -> Self {
        Self { keeps_texts: true, ..self }
    }

    /// Adds a row, which any number of keys can share.
    pub fn row(&mut self, values: &[TableValue<'_>]) -> Result<RowId, String> {
        let mut row = Vec::new();
        for &value in values {
            if let (TableValue::Text(text), false) = (value, self.keeps_texts)
                && let Some(Interned(number)) = intern(text)
            {
                row.extend([INTERNED].into_iter().chain(number.to_le_bytes()));
                continue;
            }
            match value.into() {
                Value::Unsigned(number) => row.extend([UNSIGNED].into_iter().chain(number.to_le_bytes())),
                Value::Float(number) => row.extend([FLOAT].into_iter().chain(number.to_le_bytes())),
                Value::Bool(is_true) => row.extend([BOOL, is_true.into()]),
                Value::Text(text) if text.len() > TEXT_BYTES_MAX => {
                    return Err(format!("a value has {} bytes, but the limit is {TEXT_BYTES_MAX}", text.len()));
                }
                Value::Text(text) => {
                    row.extend([TEXT].into_iter().chain((text.len() as u16).to_le_bytes()));
                    row.extend_from_slice(text);
                }
                _ => row.push(ABSENT),
            }
        }
        if self.rows.len() + row.len() > ROW_BYTES_MAX {
            return Err("the table's values exceed the limit of 1 GiB".to_owned());
        }
        let position = self.known_rows.entry(row.into()).or_insert_with_key(|row| {
            self.rows.extend_from_slice(row);
            (self.rows.len() - row.len()) as u32
        });
        Ok(RowId(*position))
    }

    /// Adds a key, given as its `exact` parts and its network's first address and prefix length. It may be repeated
    /// with the same row.
    pub fn insert(
        &mut self,
        exact: &[TableValue<'_>],
        network: Option<(IpAddr, u8)>,
        RowId(row): RowId,
        line: u32,
    ) -> Result<(), String> {
        self.entry_count += 1;
        let mut key = Vec::new();
        let encoded = exact.iter().try_for_each(|&part| encode_key(part.into(), &mut key));
        encoded.ok_or_else(|| format!("the key is empty, or longer than {KEY_TEXT_BYTES_MAX} bytes"))?;
        let Some((first, bits)) = network else {
            let (known, first_line) = *self.exact.entry(key.into()).or_insert((row, line));
            return if known == row { Ok(()) } else { Err(repeated(first_line)) };
        };
        let index = self.exact.entry(key.into()).or_insert((self.prefixes.len() as u32, line)).0 as usize;
        self.prefixes.resize_with(self.prefixes.len().max(index + 1), PrefixList::default);
        let host_bits = if first.is_ipv4() { 32_u8 } else { 128 }.saturating_sub(bits);
        self.prefixes[index].push(first.into(), host_bits, row, line);
        Ok(())
    }

    /// Builds the table. An error has the line of a key that is repeated with another row.
    pub fn finish(self) -> Result<Table, (u32, String)> {
        let Self { network_part, exact, prefixes, mut rows, entry_count, known_rows, .. } = self;
        drop(known_rows);
        rows.shrink_to_fit();
        let prefixes = prefixes.into_iter().map(PrefixList::finish).collect::<Result<_, _>>();
        let prefixes = prefixes.map_err(|(first, second)| (second, repeated(first)))?;
        let exact = exact.into_iter().map(|(key, (found, _))| (key, found)).collect();
        Ok(Table { network_part, exact, prefixes, aliases: Vec::new(), rows, entry_count })
    }
}

fn repeated(first_line: u32) -> String {
    format!("the key is already on line {first_line}, with other values; remove one of the rows")
}
