//! Flattens a JSON object into fields with dotted names.

use eventstream_record::json::{Scanner, members, unescape};

use super::output::Output;
use super::{ExtractType, find};

/// Deeper objects stay JSON text. Each level reads its text once more.
const LEVELS_MAX: usize = 8;

/// Reads an object that ends the text. Anything may precede it, such as `@cee:`.
pub(super) fn object(text: &[u8], scanner: &mut Scanner, buffer: &mut Vec<u8>, out: &mut Output<'_>) -> Option<()> {
    let is_object = |at: &usize| matches!(text[at + 1..].trim_ascii_start(), [b'"', ..] | [b'}']);
    let json = &text[memchr::memchr_iter(b'{', text).find(is_object).or_else(|| find(text, b"{"))?..];
    scanner.is_valid(json).then(|| flatten(json, 1, buffer, out))
}

fn flatten(json: &[u8], level: usize, buffer: &mut Vec<u8>, out: &mut Output<'_>) {
    let mut unescaped_key = [0; super::output::NAME_BYTES_MAX + 1];
    for member in members(json) {
        let mut key = member.key;
        if unescape(key, buffer) {
            let length = buffer.len().min(unescaped_key.len());
            unescaped_key[..length].copy_from_slice(&buffer[..length]);
            key = &unescaped_key[..length];
        }
        match member.value {
            b"null" => {}
            b"true" | b"false" => out.add(key, member.value, ExtractType::Boolean),
            [b'"', text @ .., b'"'] => out.text(key, if unescape(text, buffer) { buffer } else { text }),
            [b'{', ..] if level < LEVELS_MAX => out.within(key, |out| flatten(member.value, level + 1, buffer, out)),
            [b'{' | b'[', ..] => out.text(key, member.value),
            // An integer that is too large stays text, because a float would change its digits.
            number if number[1..].iter().all(u8::is_ascii_digit) => out.add(key, number, ExtractType::Integer),
            number => out.add(key, number, ExtractType::Float),
        }
    }
}
