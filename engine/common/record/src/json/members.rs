//! Iterates over the members or the values of JSON text. Only [`flat_members`] accepts text that may be invalid.

use super::{number_end, skip_space, string_end};

pub struct Member<'a> {
    /// The key between its quotes, with its escapes.
    pub key: &'a [u8],
    /// The source text of the value.
    pub value: &'a [u8],
    /// The source text of both.
    pub text: &'a [u8],
}

impl<'a> Member<'a> {
    pub fn quoted_key(&self) -> &'a [u8] {
        &self.text[..self.key.len() + 2]
    }

    /// Splits the source text of a member.
    pub fn of(text: &'a [u8]) -> Self {
        let key_end = string_end(text, 1).expect("a member has a key");
        Self { key: &text[1..key_end], value: &text[skip_space(text, skip_space(text, key_end + 1) + 1)..], text }
    }
}

/// Returns the members of the object whose opening brace starts `json`.
pub fn members(json: &[u8]) -> impl Iterator<Item = Member<'_>> {
    let mut separator = 0;
    std::iter::from_fn(move || {
        json.get(separator).filter(|byte| matches!(byte, b'{' | b','))?;
        let start = skip_space(json, separator + 1);
        json.get(start).filter(|&&byte| byte == b'"')?;
        let key_end = string_end(json, start + 1)?;
        let value = skip_space(json, skip_space(json, key_end + 1) + 1);
        let end = value_end(json, value)?;
        separator = skip_space(json, end);
        Some(Member { key: &json[start + 1..key_end], value: &json[value..end], text: &json[start..end] })
    })
}

/// Passes each key, with its escapes, and each value's source text to `take`. Returns `None` as soon as `take` does,
/// or `json` proves not to be a valid object of one or more strings and numbers.
#[inline]
pub fn flat_members<'a>(json: &'a str, mut take: impl FnMut(&'a str, &'a str) -> Option<()>) -> Option<()> {
    let bytes = json.as_bytes();
    let after =
        |at: usize, byte: u8| Some(skip_space(bytes, at)).filter(|at| bytes.get(*at) == Some(&byte)).map(|at| at + 1);
    let mut at = after(0, b'{')?;
    loop {
        let key = after(at, b'"')?;
        let key_end = string_end(bytes, key)?;
        let value = skip_space(bytes, after(key_end + 1, b':')?);
        let end =
            if *bytes.get(value)? == b'"' { string_end(bytes, value + 1)? + 1 } else { number_end(bytes, value)? };
        take(&json[key..key_end], &json[value..end])?;
        match after(end, b',') {
            Some(next) => at = next,
            None => return (skip_space(bytes, after(end, b'}')?) == bytes.len()).then_some(()),
        }
    }
}

/// Returns the strings, numbers and literals at any depth, without the keys. A string keeps its escapes.
pub(crate) fn values(json: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            at += json.get(at..)?.iter().position(|byte| !is_punctuation(byte))?;
            let (value, end) = match json[at] {
                b'"' => string_end(json, at + 1).map(|end| (&json[at + 1..end], end + 1))?,
                _ => json[at..].split(is_punctuation).next().map(|value| (value, at + value.len()))?,
            };
            at = skip_space(json, end);
            if json.get(at) != Some(&b':') {
                return Some(value);
            }
        }
    })
}

fn is_punctuation(byte: &u8) -> bool {
    b"{}[],: \t\r\n".contains(byte)
}

fn value_end(json: &[u8], mut at: usize) -> Option<usize> {
    let mut depth = 0_usize;
    loop {
        match json.get(at)? {
            b',' | b'}' | b']' | b' ' | b'\t' | b'\n' | b'\r' if depth == 0 => return Some(at),
            b'"' => at = string_end(json, at + 1)?,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
}
