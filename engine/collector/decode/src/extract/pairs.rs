//! Reads `key=value` pairs, and the structured data of RFC 5424.

use eventstream_record::scan::find_space;
use eventstream_record::value::split_before;

use super::output::Output;
use super::{find, find_unescaped, is_key_byte, split_last_run, unescape};

/// Maximum number of apostrophes in a value in single quotes. It bounds the search for a quote that is never closed.
const APOSTROPHES_MAX: usize = 8;

/// The settings that extend a value without quotes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unquoted {
    pub(super) escapes: bool,
    pub(super) spaces: bool,
}

impl Unquoted {
    /// Splits `text` after its first value.
    #[inline(never)]
    fn split<'a: 'b, 'b>(
        self,
        text: &'a [u8],
        delimiter: Option<&[u8]>,
        separator: &[u8],
        buffer: &'b mut Vec<u8>,
    ) -> (&'b [u8], &'a [u8]) {
        let is_escaped = |at: usize| self.escapes && split_last_run(&text[..at], |byte| byte == b'\\').1.len() % 2 == 1;
        let is_space = |at: &usize| text[*at].is_ascii_whitespace() && !is_escaped(*at);
        let (mut positions, mut searched) = (0..text.len(), 0);
        let end = match delimiter.filter(|delimiter| *delimiter != b" ") {
            Some(delimiter) => positions.find(|&at| text[at..].starts_with(delimiter) && !is_escaped(at)),
            None if self.spaces => positions.filter(|&at| text[at..].starts_with(separator)).find_map(|at| {
                let before = &text[std::mem::replace(&mut searched, at)..at];
                let key = Some(key(before, None)).filter(|key| !key.is_empty())?;
                let quote_bytes = if matches!(before, [.., b'"' | b'\'']) { 2 } else { 0 };
                at.checked_sub(key.len() + quote_bytes + 1).filter(is_space)
            }),
            None => positions.find(is_space),
        };
        let (value, rest) = text.split_at(end.unwrap_or(text.len()));
        let value = &value[..(0..value.len()).rfind(|at| !is_space(at)).map_or(0, |last| last + 1)];
        let ends_pair = |value: &&[u8]| delimiter.is_none() && !rest.is_empty() && !is_escaped(value.len());
        let value = value.strip_suffix(b",").filter(ends_pair).unwrap_or(value);
        let [first, second] = delimiter.and_then(<[u8]>::first).map_or(*b" ,", |first| [*first, b' ']);
        let escaped = [b'\\', first, second, *separator.first().unwrap_or(&first)];
        (if self.escapes { unescape(value, &escaped, buffer) } else { value }, rest)
    }
}

/// Reads pairs, and skips the words between them. Without a `delimiter`, white space ends a value.
#[inline(always)]
pub(super) fn key_values(
    mut text: &[u8],
    delimiter: Option<&[u8]>,
    separator: &[u8],
    unquoted: Option<Unquoted>,
    buffer: &mut Vec<u8>,
    out: &mut Output<'_>,
) -> Option<()> {
    let mut matched = None;
    while let Some(at) = find(text, separator) {
        let (key, rest) = (key(&text[..at], delimiter), &text[at + separator.len()..]);
        let is_padded = delimiter.is_some_and(|delimiter| rest.starts_with(b" ") && !delimiter.starts_with(b" "));
        let rest = if is_padded { split_before(rest, |byte| byte != b' ').1 } else { rest };
        let value;
        (value, text) = match (quoted(rest, delimiter.unwrap_or(b" "), separator, buffer), unquoted, delimiter) {
            (Some(split), ..) => split,
            (None, Some(unquoted), _) => unquoted.split(rest, delimiter, separator, buffer),
            (None, None, None) => word(rest),
            (None, None, Some(delimiter)) => {
                let (value, rest) = rest.split_at(find(rest, delimiter).unwrap_or(rest.len()));
                (value.trim_ascii_end(), rest)
            }
        };
        if !key.is_empty() {
            out.text(key, value);
            matched = Some(());
        }
    }
    matched
}

/// Returns the key at the end of `text`.
#[inline(always)]
fn key<'a>(text: &'a [u8], delimiter: Option<&[u8]>) -> &'a [u8] {
    let text = if delimiter.is_some() { text.trim_ascii_end() } else { text };
    if let [inner @ .., quote @ (b'"' | b'\'')] = text
        && let ([_, ..], key) = split_last_run(inner, |byte| byte != *quote)
    {
        return key;
    }
    let Some(delimiter) = delimiter else { return word_key(text) };
    match (0..=text.len()).rev().find(|&end| text[..end].ends_with(delimiter)) {
        Some(start) => text[start..].trim_ascii_start(),
        // The first key can have several words too, but a label or a sentence may precede it.
        None => split_last_run(text, |byte| is_key_byte(byte) || byte == b' ').1.trim_ascii_start(),
    }
}

/// Returns the word at the end of `text`, with any index or unit, as in `a[0]` and `size(kb)`.
#[inline(always)]
fn word_key(text: &[u8]) -> &[u8] {
    if let [inner @ .., b']' | b')'] = text
        && let [name @ .., b'[' | b'('] = split_last_run(inner, is_key_byte).0
    {
        return &text[split_last_run(name, is_key_byte).0.len()..];
    }
    split_last_run(text, is_key_byte).1
}

/// Splits `text` after a value in quotes, if it starts with one.
#[inline(always)]
fn quoted<'a: 'b, 'b>(
    text: &'a [u8],
    delimiter: &[u8],
    separator: &[u8],
    buffer: &'b mut Vec<u8>,
) -> Option<(&'b [u8], &'a [u8])> {
    let [quote @ (b'"' | b'\''), inner @ ..] = text else { return None };
    // A message may have been cut within a value, but a single quote may be an apostrophe.
    let mut end = find_unescaped(inner, *quote).or((*quote == b'"').then_some(inner.len()))?;
    if let Some(after @ [next, ..]) = inner.get(end + 1..)
        && !(next.is_ascii_whitespace() || after.starts_with(delimiter) || b",;])".contains(next))
    {
        end = true_end(inner, end, separator)?;
    }
    Some((unescape(&inner[..end], &[*quote, b'\\'], buffer), inner.get(end + 1..).unwrap_or_default()))
}

/// Returns the end of a value from a sender that escapes nothing. Further text directly follows the quote at `end`.
#[cold]
fn true_end(text: &[u8], mut end: usize, separator: &[u8]) -> Option<usize> {
    let quote = text[end];
    // In `a="C:\" b="x"`, that quote starts a later value.
    if let Some(before) = text[..end].strip_suffix(separator)
        && let Some(escaped) = memchr::memrchr(quote, before)
    {
        return Some(escaped);
    }
    for _ in 0..=APOSTROPHES_MAX {
        if quote == b'"' || !text.get(end + 1).is_some_and(u8::is_ascii_alphabetic) {
            return Some(end);
        }
        end += 1 + find_unescaped(&text[end + 1..], quote)?;
    }
    None
}

/// Splits `text` after its first word, without the comma in `a=1, b=2`.
#[inline(always)]
fn word(text: &[u8]) -> (&[u8], &[u8]) {
    match text.split_at(find_space(text).unwrap_or(text.len())) {
        ([value @ .., b','], rest @ [_, ..]) | (value, rest) => (value, rest),
    }
}

/// Reads `[id name="value"]` as the field `id.name`, up to the first malformed element.
pub(super) fn structured_data(text: &[u8], buffer: &mut Vec<u8>, out: &mut Output<'_>) -> Option<()> {
    let (mut rest, mut matched) = (&text[find(text, b"[")?..], None);
    while let [b'[', element @ ..] = rest {
        let id;
        (id, rest) = split_before(element, |byte| byte == b' ' || byte == b']');
        out.within(id, |out| {
            let is_end = |byte| matches!(byte, b'=' | b' ' | b']');
            while let (name, [b'=', value @ ..]) = split_before(rest.trim_ascii_start(), is_end) {
                let (value, after) = match value {
                    [b'"', quoted @ ..] => match find_unescaped(quoted, b'"') {
                        Some(end) => (&quoted[..end], &quoted[end + 1..]),
                        None => break,
                    },
                    // RFC 5424 requires the quotes, but one value without them must not cost the later ones.
                    _ => split_before(value, |byte| byte == b' ' || byte == b']'),
                };
                out.text(name, unescape(value, b"\"\\]", buffer));
                (rest, matched) = (after, Some(()));
            }
        });
        rest = rest.trim_ascii_start().strip_prefix(b"]").unwrap_or_default().trim_ascii_start();
    }
    matched
}
