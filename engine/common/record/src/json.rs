//! Validates a JSON payload and extracts the wanted fields in one pass, without building a tree.

mod fields;
mod members;

use std::ops::Range;
use std::sync::Arc;

pub use self::fields::{Field, FieldReader, Fields};
pub(crate) use self::members::values;
pub use self::members::{Member, flat_members, members};
use crate::canonical::tag_value;
use crate::scan::plain_prefix;
use crate::schema::{Schema, Warnings};
use crate::stored;
use crate::value::{Address, FieldId, Flag, Record, SOURCE, Value};
use crate::vocabulary::TAG_PREFIX;
use crate::writer::utf8_sequence;

const DEPTH_MAX: usize = 64;

/// The reason why a payload is not accepted as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonError {
    Syntax,
    TooDeep,
}

/// The location of a field's value.
#[derive(Clone, Debug)]
enum Token {
    Scalar(Value<'static>),
    /// A string without escapes, or the source text of an object or array.
    Text(Range<usize>),
    /// A range of the scanner's buffer of unescaped strings.
    Unescaped(Range<usize>),
}

#[derive(Clone, Debug)]
pub struct Scanner {
    paths: Vec<Box<[u8]>>,
    tokens: Vec<Token>,
    /// Never longer than the payload.
    unescaped: Vec<u8>,
    warnings: Arc<Warnings>,
}

pub struct JsonRecord<'a> {
    scanner: &'a Scanner,
    payload: &'a [u8],
    source: Option<Address>,
}

impl JsonRecord<'_> {
    /// Returns one bit for each field that the payload has.
    pub(crate) fn present_fields(&self) -> u64 {
        let is_present = |token: &Token| !matches!(token, Token::Scalar(Value::Absent));
        self.scanner.tokens.iter().rev().fold(0, |bits, token| bits << 1 | u64::from(is_present(token)))
    }
}

impl Record for JsonRecord<'_> {
    fn is_decoded(&self) -> bool {
        stored::is_decoded(self.payload)
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        self.scanner.warnings.set(field, flag);
    }

    fn get(&self, field: FieldId) -> Value<'_> {
        match (&self.scanner.tokens[field], self.source) {
            // On an input, a payload must not be able to forge its sender.
            (_, Some(source)) if field == SOURCE => Value::Address(source),
            (Token::Scalar(value), _) => *value,
            (Token::Text(range), _) => Value::Text(&self.payload[range.clone()]),
            (Token::Unescaped(range), _) => Value::Text(&self.scanner.unescaped[range.clone()]),
        }
    }
}

/// The fields that a value may be or contain: one bit for each, and the length of the path up to that value.
#[derive(Clone, Copy, Default)]
struct Wanted {
    exact: u64,
    inside: u64,
    path_bytes: usize,
}

impl Scanner {
    pub fn new(schema: &Schema, capacity_bytes: usize) -> Self {
        let paths: Vec<_> = schema.names().map(|name| name.as_bytes().into()).collect();
        let tokens = vec![Token::Scalar(Value::Absent); paths.len()];
        Self { paths, tokens, unescaped: Vec::with_capacity(capacity_bytes), warnings: schema.warnings.clone() }
    }

    #[inline]
    pub fn scan<'a>(&'a mut self, payload: &'a [u8], source: Option<Address>) -> Result<JsonRecord<'a>, JsonError> {
        self.tokens.fill(Token::Scalar(Value::Absent));
        self.unescaped.clear();
        let wanted = Wanted { inside: u64::MAX >> (64 - self.paths.len()), ..Wanted::default() };
        let end = self.value(payload, skip_space(payload, 0), wanted, 0)?;
        if skip_space(payload, end) < payload.len() {
            return Err(JsonError::Syntax);
        }
        Ok(JsonRecord { scanner: self, payload, source })
    }

    /// Returns whether `text` is one valid value.
    pub fn is_valid(&mut self, text: &[u8]) -> bool {
        self.value(text, skip_space(text, 0), Wanted::default(), 0).is_ok_and(|end| skip_space(text, end) == text.len())
    }

    /// Scans the value at `start`, and returns the position after it.
    fn value(&mut self, text: &[u8], start: usize, wanted: Wanted, depth: usize) -> Result<usize, JsonError> {
        let (end, token) = match &text[start..] {
            [b'{' | b'[', ..] => {
                let end = self.container(text, start, wanted, depth)?;
                (end, Token::Text(start..end))
            }
            [b'"', ..] if wanted.inside != 0 => self.tags(text, start, wanted).ok_or(JsonError::Syntax)?,
            [b'"', ..] => self.string(text, start, wanted.exact != 0).ok_or(JsonError::Syntax)?,
            [b't', b'r', b'u', b'e', ..] => (start + 4, Token::Scalar(Value::Bool(true))),
            [b'f', b'a', b'l', b's', b'e', ..] => (start + 5, Token::Scalar(Value::Bool(false))),
            [b'n', b'u', b'l', b'l', ..] => (start + 4, Token::Scalar(Value::Absent)),
            _ => {
                let end = number_end(text, start).ok_or(JsonError::Syntax)?;
                let number = if wanted.exact == 0 { Value::Absent } else { Value::parse_number(&text[start..end]) };
                (end, Token::Scalar(number))
            }
        };
        if wanted.exact != 0 {
            self.tokens[wanted.exact.trailing_zeros() as usize] = token;
        }
        Ok(end)
    }

    /// Scans a string in place of an object. If it is the `tags` of a statsd series, it has fields like `tags.env`.
    #[cold]
    fn tags(&mut self, text: &[u8], start: usize, wanted: Wanted) -> Option<(usize, Token)> {
        let (end, token) = self.string(text, start, true)?;
        let (tags, offset, locate): (_, _, fn(_) -> _) = match &token {
            Token::Unescaped(range) => (&self.unescaped[range.clone()], range.start, Token::Unescaped),
            _ => (&text[start + 1..end - 1], start + 1, Token::Text),
        };
        for (field, path) in self.paths.iter().enumerate().filter(|(field, _)| wanted.inside >> field & 1 == 1) {
            let key = path.strip_prefix(TAG_PREFIX.as_bytes()).filter(|_| wanted.path_bytes == TAG_PREFIX.len());
            if let Some(value) = key.and_then(|key| tag_value(tags, key)) {
                self.tokens[field] = locate(offset + value.start..offset + value.end);
            }
        }
        Some((end, token))
    }

    fn container(&mut self, text: &[u8], start: usize, wanted: Wanted, depth: usize) -> Result<usize, JsonError> {
        if depth == DEPTH_MAX {
            return Err(JsonError::TooDeep);
        }
        let close = if text[start] == b'{' { b'}' } else { b']' };
        let mut at = skip_space(text, start + 1);
        if text.get(at) == Some(&close) {
            return Ok(at + 1);
        }
        loop {
            let mut inner = Wanted::default();
            if close == b'}' {
                (at, inner) = self.key(text, at, wanted).ok_or(JsonError::Syntax)?;
            }
            at = skip_space(text, self.value(text, at, inner, depth + 1)?);
            match text.get(at) {
                Some(b',') => at = skip_space(text, at + 1),
                Some(&byte) if byte == close => return Ok(at + 1),
                _ => return Err(JsonError::Syntax),
            }
        }
    }

    /// Scans a key and its colon. Returns the position of the value, and the fields that are wanted from it.
    fn key(&mut self, text: &[u8], start: usize, outer: Wanted) -> Option<(usize, Wanted)> {
        text.get(start).filter(|&&byte| byte == b'"')?;
        let (end, token) = self.string(text, start, outer.inside != 0)?;
        let key = match token {
            Token::Unescaped(range) => &self.unescaped[range],
            _ => &text[start + 1..end - 1],
        };
        let mut inner = Wanted { path_bytes: outer.path_bytes + key.len() + 1, ..Wanted::default() };
        let mut candidates = outer.inside;
        while candidates != 0 {
            let field = candidates.trailing_zeros() as usize;
            candidates &= candidates - 1;
            match self.paths[field][outer.path_bytes..].split_at_checked(key.len()) {
                Some((name, [])) if name == key => inner.exact |= 1 << field,
                Some((name, [b'.', ..])) if name == key => inner.inside |= 1 << field,
                _ => {}
            }
        }
        let colon = skip_space(text, end);
        (text.get(colon) == Some(&b':')).then(|| (skip_space(text, colon + 1), inner))
    }

    /// Scans the string whose opening quote is at `start`. Resolves its escapes only if it `is_wanted`.
    fn string(&mut self, text: &[u8], start: usize, is_wanted: bool) -> Option<(usize, Token)> {
        let (mut at, mut copied, first) = (start + 1, start + 1, self.unescaped.len());
        loop {
            at = skip_plain(text, at);
            match *text.get(at)? {
                b'"' if copied == start + 1 => return Some((at + 1, Token::Text(copied..at))),
                b'"' => {
                    self.unescaped.extend_from_slice(&text[copied..at]);
                    return Some((at + 1, Token::Unescaped(first..self.unescaped.len())));
                }
                b'\\' => {
                    let (letter, length) = escape(&text[at..])?;
                    if is_wanted {
                        self.unescaped.extend_from_slice(&text[copied..at]);
                        self.unescaped.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
                        copied = at + length;
                    }
                    at += length;
                }
                0..0x20 => return None,
                0x20..0x80 => at += 1,
                _ => at += utf8_sequence(&text[at..])?.len(),
            }
        }
    }
}

/// Replaces `out` with `text`, with its escapes resolved. Returns `false` if `text` has no backslash.
pub fn unescape(mut text: &[u8], out: &mut Vec<u8>) -> bool {
    out.clear();
    while let Some(at) = memchr::memchr(b'\\', text) {
        let (letter, length) = escape(&text[at..]).unwrap_or(('\\', 1));
        out.extend_from_slice(&text[..at]);
        out.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
        text = &text[at + length..];
    }
    let has_escapes = !out.is_empty();
    if has_escapes {
        out.extend_from_slice(text);
    }
    has_escapes
}

/// Returns the character for the escape at the start of `text`, and the escape's length.
fn escape(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |unit, &digit| Some(unit << 4 | char::from(digit).to_digit(16)? as u16))
    };
    let letter = match *text.get(1)? {
        byte @ (b'"' | b'\\' | b'/') => byte.into(),
        b'b' => '\x08',
        b'f' => '\x0c',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => {
            let letter = char::decode_utf16([unit(0)?, unit(6).unwrap_or(0)]).next()?;
            let letter = letter.unwrap_or(char::REPLACEMENT_CHARACTER);
            return Some((letter, 6 * letter.len_utf16()));
        }
    };
    Some((letter, 2))
}

/// Returns the position of the quote that closes a valid string, whose content starts at `at`.
#[inline(always)]
pub(crate) fn string_end(text: &[u8], mut at: usize) -> Option<usize> {
    loop {
        at = skip_plain(text, at);
        match *text.get(at)? {
            b'"' => return Some(at),
            b'\\' => at += escape(&text[at..])?.1,
            0..0x20 => return None,
            0x20..0x80 => at += 1,
            _ => at += utf8_sequence(&text[at..])?.len(),
        }
    }
}

/// Skips whole words of ASCII that need no escape, and the start of the first other word.
#[inline(always)]
fn skip_plain(text: &[u8], mut at: usize) -> usize {
    while let Some(word) = text[at..].first_chunk() {
        let plain = plain_prefix(u64::from_le_bytes(*word));
        at += plain;
        if plain < 8 {
            break;
        }
    }
    at
}

pub(crate) fn number_end(text: &[u8], start: usize) -> Option<usize> {
    let digits = |at: usize| {
        let count = text[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        (count > 0).then_some(at + count)
    };
    let mut at = start + usize::from(text.get(start) == Some(&b'-'));
    at = if text.get(at) == Some(&b'0') { at + 1 } else { digits(at)? };
    if text.get(at) == Some(&b'.') {
        at = digits(at + 1)?;
    }
    if let Some(b'e' | b'E') = text.get(at) {
        at = digits(at + 1 + usize::from(matches!(text.get(at + 1), Some(b'+' | b'-'))))?;
    }
    Some(at)
}

#[inline]
pub(crate) fn skip_space(text: &[u8], mut at: usize) -> usize {
    while let Some(b' ' | b'\t' | b'\n' | b'\r') = text.get(at) {
        at += 1;
    }
    at
}
