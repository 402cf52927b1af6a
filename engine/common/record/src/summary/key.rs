//! Encodes the values of a key as words: one or two with four bits of type per value, followed by the values.

use crate::canonical::{with_sorted_tags, with_utf8};
use crate::interned::Interned;
use crate::scan::floor_char_boundary;
use crate::schema::Kind;
use crate::value::{Address, FieldId, Record, Value};
use crate::words::mix;

/// Longer text is cut, so values with the same beginning share a row.
pub(super) const TEXT_BYTES_MAX: usize = 255;

/// The type of an interned text. Only the agents' tables have it, because [`canonical`] replaces it with the text.
const INTERNED: u64 = 10;

/// Returns the number of words that hold the types of `count` values.
#[inline(always)]
pub(super) fn type_words(count: usize) -> usize {
    count.div_ceil(16).max(1)
}

pub(super) fn words_max(kind: Kind) -> usize {
    match kind {
        Kind::Text | Kind::Any => (1 + TEXT_BYTES_MAX).div_ceil(8),
        Kind::Address => 2,
        Kind::Number | Kind::Mac | Kind::Time => 1,
    }
}

/// Like [`encode`], for a field that may have an interned text.
#[inline(always)]
pub(super) fn encode_field(record: &impl Record, field: FieldId, words: &mut [u64]) -> (u64, usize) {
    let Some(Interned(number)) = record.interned(field) else { return encode(record.get(field), words) };
    words[0] = number.into();
    (INTERNED, 1)
}

/// Writes a value to the start of `words`. Returns its type, and the number of words.
#[inline(always)]
pub(super) fn encode(value: Value<'_>, words: &mut [u64]) -> (u64, usize) {
    let (tag, word) = match value {
        Value::Absent => return (0, 0),
        Value::Unsigned(number) => (1, number),
        Value::Float(number) => (2, number.to_bits()),
        Value::Negative(number) => (9, number as u64),
        Value::Mac(mac) => (3, mac),
        Value::Time(time_ns) => (4, time_ns as u64),
        Value::Bool(is_true) => (5, is_true.into()),
        Value::Address(address) if address.0 >> 64 == 0 => (6, address.0 as u64),
        Value::Address(address) => {
            words[..2].copy_from_slice(&[(address.0 >> 64) as u64, address.0 as u64]);
            return (7, 2);
        }
        Value::Text(text) => return (8, encode_text(text, words)),
    };
    words[0] = word;
    (tag, 1)
}

/// Writes a length byte and the text.
fn encode_text(text: &[u8], words: &mut [u64]) -> usize {
    let text = &text[..floor_char_boundary(text, TEXT_BYTES_MAX)];
    let count = 1 + text.len() / 8;
    words[0] = pack(&text[..text.len().min(7)]) << 8 | text.len() as u64;
    for (index, word) in words[..count].iter_mut().enumerate().skip(1) {
        let end = text.len().min(8 * index + 7);
        *word = text[..end].last_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)) >> (8 * (8 * index + 7 - end));
    }
    count
}

/// Reads up to eight bytes. Overlapping reads avoid a loop whose length the CPU cannot predict.
#[inline(always)]
fn pack(bytes: &[u8]) -> u64 {
    let half = |bytes: &[u8; 4]| u64::from(u32::from_le_bytes(*bytes));
    match bytes.first_chunk().zip(bytes.last_chunk()) {
        Some((first, last)) => half(first) | half(last) << (8 * (bytes.len() - 4)),
        None => bytes.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte)),
    }
}

/// Decodes `count` values. `bytes` is the key in little-endian order, which text values borrow from.
pub(super) fn decode<'a>(key: &[u64], bytes: &'a [u8], count: usize) -> Vec<Value<'a>> {
    let mut at = type_words(count);
    let value = |index: usize| {
        let word = key.get(at).copied().unwrap_or(0);
        let (value, words) = match key.get(index / 16).unwrap_or(&0) >> (index % 16 * 4) & 15 {
            0 => (Value::Absent, 0),
            1 => (Value::Unsigned(word), 1),
            2 => (Value::Float(f64::from_bits(word)), 1),
            3 => (Value::Mac(word), 1),
            4 => (Value::Time(word as i64), 1),
            5 => (Value::Bool(word == 1), 1),
            6 => (Value::Address(Address(word.into())), 1),
            7 => (Value::Address(Address(u128::from(word) << 64 | u128::from(key[at + 1]))), 2),
            9 => (Value::Negative(word as i64), 1),
            INTERNED => (Value::Text(Interned(word as u32).text()), 1),
            _ => (Value::Text(&bytes[8 * at + 1..][..usize::from(word as u8)]), 1 + usize::from(word as u8) / 8),
        };
        at += words;
        value
    };
    (0..count).map(value).collect()
}

/// Returns whether a key with these types may have text.
#[inline(always)]
pub(super) fn has_text(types: &[u64]) -> bool {
    types.iter().any(|types| types & 0x8888_8888_8888_8888 != 0)
}

/// Returns the key with its text as a row shows it, so that keys that look the same share a row. `tag_list` is the
/// position of statsd tags among the `count` values.
pub(super) fn canonical(key: &[u64], count: usize, tag_list: Option<usize>) -> Vec<u64> {
    let (types, values) = key.split_at(type_words(count).min(key.len()));
    // Clearing the second bit turns an interned text's type into that of a text.
    let text_types = types.iter().map(|types| types & !(types >> 2 & 0x2222_2222_2222_2222));
    let is_ascii =
        || text_types.clone().eq(types.iter().copied()) && values.iter().all(|word| word.to_le_bytes().is_ascii());
    if !has_text(types) || tag_list.is_none() && is_ascii() {
        return key.to_vec();
    }
    let bytes: Vec<u8> = key.iter().flat_map(|word| word.to_le_bytes()).collect();
    let (mut canonical, mut words) = (Vec::from_iter(text_types), vec![0; words_max(Kind::Text)]);
    for (index, value) in decode(key, &bytes, count).into_iter().enumerate() {
        let write = |text: &[u8]| encode_text(text, &mut words);
        let length = match value {
            Value::Text(tags) if Some(index) == tag_list => with_utf8(tags, |tags| with_sorted_tags(tags, write)),
            Value::Text(text) => with_utf8(text, write),
            _ => encode(value, &mut words).1,
        };
        canonical.extend(&words[..length]);
    }
    canonical
}

#[inline(always)]
pub(super) fn hash(words: &[u64], seed: [u64; 2]) -> u64 {
    mix(words.iter().copied().fold(seed[0], mix), seed[1])
}
