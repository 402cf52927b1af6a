//! Reads named fields from JSON objects, for programs that turn payloads into rows.
//!
//! Unlike a filter, a table needs most of a payload's fields, and the source text of numbers. Payloads from one source
//! list their keys in the same order, so the reader first tries the key that followed in the previous payload.

use std::ops::Range;

use foldhash::HashMap;

use super::{Scanner, Token, Wanted, number_end, skip_space};
use crate::schema::Schema;

/// The value of a field. All text is valid UTF-8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field<'a> {
    /// The field is missing or `null`.
    Absent,
    /// `true` or `false`.
    Bool(bool),
    /// The source text of a number.
    Number(&'a [u8]),
    /// A string, with its escapes resolved.
    Text(&'a [u8]),
    /// The source text of an object or an array.
    Nested(&'a [u8]),
}

#[derive(Clone, Debug)]
enum Span {
    Absent,
    Bool(bool),
    Number(Range<usize>),
    Text(Range<usize>),
    Unescaped(Range<usize>),
    Nested(Range<usize>),
}

/// A wanted field, or an object on the path to one.
#[derive(Clone, Debug)]
struct Key {
    path: Box<[u8]>,
    /// `"path":`, unless the path would need escapes.
    quoted: Option<Box<[u8]>>,
    is_parent: bool,
    /// Whether [`Fields::others`] includes it.
    is_other: bool,
    /// The key that last followed this one.
    next: usize,
}

/// Extracts a fixed list of fields from one payload at a time. It stops allocating once its buffers have grown.
#[derive(Clone, Debug)]
pub struct FieldReader {
    scanner: Scanner,
    /// The wanted fields, followed by their parents.
    keys: Vec<Key>,
    by_path: HashMap<Box<[u8]>, usize>,
    first_key: usize,
    path: Vec<u8>,
    spans: Vec<Span>,
    others: Vec<Range<usize>>,
}

/// The fields of one payload.
#[derive(Clone, Copy, Debug)]
pub struct Fields<'a> {
    reader: &'a FieldReader,
    payload: &'a [u8],
}

impl<'a> Fields<'a> {
    /// Returns the field at `index` in the reader's list.
    #[inline]
    pub fn get(self, index: usize) -> Field<'a> {
        match self.reader.spans[index].clone() {
            Span::Absent => Field::Absent,
            Span::Bool(value) => Field::Bool(value),
            Span::Number(range) => Field::Number(&self.payload[range]),
            Span::Text(range) => Field::Text(&self.payload[range]),
            Span::Unescaped(range) => Field::Text(&self.reader.scanner.unescaped[range]),
            Span::Nested(range) => Field::Nested(&self.payload[range]),
        }
    }

    /// Returns the top-level members that are not in the reader's list, each as its source text `"key":value`.
    pub fn others(self) -> impl ExactSizeIterator<Item = &'a [u8]> {
        self.reader.others.iter().map(move |range| &self.payload[range.clone()])
    }
}

impl FieldReader {
    /// Creates a reader for distinct names. As in a filter, `a.b` finds both `{"a": {"b": 1}}` and `{"a.b": 1}`.
    pub fn new(names: &[&str]) -> Self {
        let mut paths = names.to_vec();
        let parents = || names.iter().flat_map(|name| name.match_indices('.').map(|(dot, _)| &name[..dot]));
        for parent in parents() {
            if !paths.contains(&parent) {
                paths.push(parent);
            }
        }
        let key = |path: &&str| {
            let is_plain = !path.contains(|letter: char| letter < ' ' || letter == '"' || letter == '\\');
            let quoted = is_plain.then(|| format!("\"{path}\":").into_bytes().into());
            let (is_parent, is_other) = (parents().any(|parent| parent == *path), !names.contains(path));
            Key { path: path.as_bytes().into(), quoted, is_parent, is_other, next: 0 }
        };
        let keys: Vec<Key> = paths.iter().map(key).collect();
        Self {
            scanner: Scanner::new(&Schema::json(), 0),
            by_path: keys.iter().map(|key| key.path.clone()).zip(0..).collect(),
            first_key: 0,
            path: Vec::new(),
            spans: vec![Span::Absent; keys.len()],
            others: Vec::new(),
            keys,
        }
    }

    /// Includes the field at `index` in [`Fields::others`], although it is in the reader's list.
    pub fn include_in_others(&mut self, index: usize) {
        self.keys[index].is_other = true;
    }

    /// Returns the payload's fields, or `None` if it is not a valid JSON object.
    pub fn read<'a>(&'a mut self, payload: &'a [u8]) -> Option<Fields<'a>> {
        self.spans.fill(Span::Absent);
        self.others.clear();
        self.scanner.unescaped.clear();
        let start = skip_space(payload, 0);
        payload.get(start).filter(|&&byte| byte == b'{')?;
        let end = self.object(payload, start, None)?;
        (skip_space(payload, end) == payload.len()).then_some(Fields { reader: self, payload })
    }

    /// Scans the object at `start`, and returns the position after it.
    fn object(&mut self, text: &[u8], start: usize, parent: Option<usize>) -> Option<usize> {
        let (mut at, mut previous) = (skip_space(text, start + 1), None);
        if text.get(at) == Some(&b'}') {
            return Some(at + 1);
        }
        loop {
            let (value, key) = match parent {
                None => self.top_level_key(text, at, previous)?,
                Some(_) => self.look_up_key(text, at, parent)?,
            };
            let value = skip_space(text, value);
            let end = match key {
                Some(key) => self.value(text, value, key)?,
                None => self.skip(text, value)?,
            };
            if parent.is_none() && key.is_none_or(|key| self.keys[key].is_other) {
                self.others.push(at..end);
            }
            (at, previous) = (skip_space(text, end), key.or(previous));
            match text.get(at)? {
                b',' => at = skip_space(text, at + 1),
                b'}' => return Some(at + 1),
                _ => return None,
            }
        }
    }

    /// Scans a key and its colon. Returns the position after them, and the key's index if it is known.
    #[inline]
    fn top_level_key(&mut self, text: &[u8], start: usize, previous: Option<usize>) -> Option<(usize, Option<usize>)> {
        let expected = previous.map_or(self.first_key, |previous| self.keys[previous].next);
        if let Some(Key { quoted: Some(quoted), .. }) = self.keys.get(expected)
            && text[start..].starts_with(quoted)
        {
            return Some((start + quoted.len(), Some(expected)));
        }
        let (end, key) = self.look_up_key(text, start, None)?;
        *previous.map_or(&mut self.first_key, |previous| &mut self.keys[previous].next) = key.unwrap_or(expected);
        Some((end, key))
    }

    fn look_up_key(&mut self, text: &[u8], start: usize, parent: Option<usize>) -> Option<(usize, Option<usize>)> {
        text.get(start).filter(|&&byte| byte == b'"')?;
        let (end, token) = self.scanner.string(text, start, true)?;
        self.path.clear();
        if let Some(parent) = parent {
            self.path.extend_from_slice(&self.keys[parent].path);
            self.path.push(b'.');
        }
        self.path.extend_from_slice(match token {
            Token::Unescaped(range) => &self.scanner.unescaped[range],
            _ => &text[start + 1..end - 1],
        });
        let colon = skip_space(text, end);
        (text.get(colon) == Some(&b':')).then(|| (colon + 1, self.by_path.get(&self.path[..]).copied()))
    }

    #[inline]
    fn value(&mut self, text: &[u8], start: usize, key: usize) -> Option<usize> {
        let nested = |end| (end, Span::Nested(start..end));
        let (end, span) = match text.get(start)? {
            b'"' => match self.scanner.string(text, start, true)? {
                (end, Token::Unescaped(range)) => (end, Span::Unescaped(range)),
                (end, _) => (end, Span::Text(start + 1..end - 1)),
            },
            b'{' if self.keys[key].is_parent => nested(self.object(text, start, Some(key))?),
            b'{' | b'[' => nested(self.skip(text, start)?),
            first @ (b't' | b'f') => (self.skip(text, start)?, Span::Bool(*first == b't')),
            b'n' => (self.skip(text, start)?, Span::Absent),
            _ => number_end(text, start).map(|end| (end, Span::Number(start..end)))?,
        };
        self.spans[key] = span;
        Some(end)
    }

    fn skip(&mut self, text: &[u8], start: usize) -> Option<usize> {
        self.scanner.value(text, start, Wanted::default(), 1).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_in_any_order_and_at_any_depth() {
        let mut reader = FieldReader::new(&["n", "text", "http.status", "list"]);
        let first = r#"{"n":-1.50,"text":"a\u00fc","x":[1],"http":{"status":true},"list":[{}]}"#;
        let second = r#" { "list" : [{}], "http.status":true, "t\u0065xt":"aü", "n":null, "n":-1.50 } "#;
        for (payload, other_count) in [(first, 2), (first, 2), (second, 0), (second, 0)] {
            let fields = reader.read(payload.as_bytes()).unwrap();
            let text = Field::Text("aü".as_bytes());
            let expected = [Field::Number(b"-1.50"), text, Field::Bool(true), Field::Nested(b"[{}]")];
            assert_eq!(([0, 1, 2, 3].map(|index| fields.get(index)), fields.others().len()), (expected, other_count));
        }
        assert_eq!(reader.read(b"{}").unwrap().get(0), Field::Absent);
        for end in 0..first.len() {
            assert!(reader.read(&first.as_bytes()[..end]).is_none(), "{end}");
        }
        for invalid in ["[]", "1", r#"{"n":1,}"#, r#"{"n":01}"#, r#"{"n":nil}"#, "{} {}"] {
            assert!(reader.read(invalid.as_bytes()).is_none(), "{invalid}");
        }
    }
}
