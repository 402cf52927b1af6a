//! The values in a document, and their formatting in error messages.

use std::borrow::Cow;
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Deref;

pub(super) const HIDDEN: &str = "<hidden>";

/// A position in a text file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Line number, starting at 1.
    pub line: u32,
    /// Column in characters, starting at 1.
    pub column: u32,
}

impl Position {
    /// The first character of a file.
    pub const START: Self = Self { line: 1, column: 1 };
}

/// An error in a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub at: Position,
    /// Dotted path of the key. Empty for a syntax error.
    pub key: String,
    pub message: String,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at: Position { line, column }, key, message } = self;
        let separator = if key.is_empty() { "" } else { ": " };
        write!(f, "line {line}, column {column}: {key}{separator}{message}")
    }
}

pub struct Node<'a> {
    pub at: Position,
    pub value: Value<'a>,
    /// Offset and length of the value in the document, in bytes.
    pub(super) span: (u32, u32),
}

pub enum Value<'a> {
    Null,
    Boolean(bool),
    Integer(u64),
    /// Any other number, as written in the document.
    Number(&'a str),
    Text(Text<'a>),
    /// A string that refers to an unset environment variable. Contains the variable's name.
    Unset(Box<str>),
    List(Vec<Node<'a>>),
    /// A mapping. It is a boxed slice to save memory, because a topic table can have a million small mappings.
    Map(Box<[Entry<'a>]>),
}

pub struct Entry<'a> {
    pub key: Cow<'a, str>,
    pub at: Position,
    pub node: Node<'a>,
}

/// A string value, with its variables expanded.
pub struct Text<'a> {
    pub(super) value: Cow<'a, str>,
    /// The original unexpanded text, if it contains variables.
    pub(super) template: Option<Box<str>>,
}

impl<'a> Node<'a> {
    /// Creates a node that has no source text.
    pub const fn new(at: Position, value: Value<'a>) -> Self {
        Self { at, value, span: (0, 0) }
    }

    /// Returns a scalar's source text in `document`. The parser only provides the parsed value.
    pub fn source<'t>(&self, document: &'t str) -> &'t str {
        let (start, length) = (self.span.0 as usize, self.span.1 as usize);
        document.get(start..start + length).unwrap_or_default().trim()
    }

    /// Returns the value of a key in a mapping, unless it is null.
    pub fn child(&self, key: &str) -> Option<&Self> {
        let Value::Map(entries) = &self.value else { return None };
        entries.iter().find(|it| it.key == key && !matches!(it.node.value, Value::Null)).map(|entry| &entry.node)
    }

    /// Returns a scalar of any type as text.
    pub fn scalar(&self, document: &str) -> String {
        if let Value::Text(text) = &self.value { text } else { self.source(document) }.to_owned()
    }

    /// Returns a hash that ignores comments and positions. It is valid only within one process.
    pub fn fingerprint(&self, document: &str) -> u64 {
        let hasher = &mut DefaultHasher::new();
        std::mem::discriminant(&self.value).hash(hasher);
        match &self.value {
            Value::List(items) => items.iter().for_each(|item| item.fingerprint(document).hash(hasher)),
            Value::Map(entries) => entries.iter().for_each(|it| (&it.key, it.node.fingerprint(document)).hash(hasher)),
            _ => self.scalar(document).hash(hasher),
        }
        hasher.finish()
    }

    pub(super) fn each_scalar(&mut self, visit: &mut impl FnMut(&mut Self)) {
        match &mut self.value {
            Value::List(items) => items.iter_mut().for_each(|item| item.each_scalar(visit)),
            Value::Map(entries) => entries.iter_mut().for_each(|entry| entry.node.each_scalar(visit)),
            _ => visit(self),
        }
    }
}

impl Value<'_> {
    /// Redacts this value in `message` if it came from a variable or looks like a credential.
    pub fn masked(&self, message: String) -> String {
        let Self::Text(text) = self else { return message };
        if !text.has_variables() && !may_be_secret(text) {
            return message;
        }
        let safe = self.to_string();
        let message = message.replace(&format!("`{text}`"), &safe).replace(&format!("`{}`", shown(text)), &safe);
        // The message may also quote part of the value. Ignore very short matches, which are the message's own
        // examples, such as `/`.
        let is_piece = |(index, part): (usize, &str)| index % 2 == 1 && part.len() > 3 && text.contains(part);
        let parts = message.split('`').enumerate().map(|part| if is_piece(part) { HIDDEN } else { part.1 });
        parts.collect::<Vec<_>>().join("`")
    }
}

impl<'a> Text<'a> {
    pub(super) fn literal(value: impl Into<Cow<'a, str>>) -> Self {
        Self { value: value.into(), template: None }
    }

    /// Returns whether the text was produced by variable expansion, in which case it may represent a number or a
    /// boolean.
    pub const fn has_variables(&self) -> bool {
        self.template.is_some()
    }
}

impl<'a> From<&'a str> for Text<'a> {
    fn from(value: &'a str) -> Self {
        Self::literal(value)
    }
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.value
    }
}

impl AsRef<str> for Text<'_> {
    fn as_ref(&self) -> &str {
        self
    }
}

impl PartialEq<str> for Text<'_> {
    fn eq(&self, other: &str) -> bool {
        self.value == other
    }
}

impl fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

/// Formats a value for an error message. Variables appear unexpanded.
impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("nothing"),
            Self::Boolean(value) => write!(f, "{value}"),
            Self::Integer(value) => write!(f, "{value}"),
            Self::Number(value) => f.write_str(value),
            Self::Text(text) => write!(f, "`{}`", shown(text.template.as_deref().unwrap_or(text))),
            Self::Unset(name) => write!(f, "the unset variable {name}"),
            Self::List(_) => f.write_str("a list"),
            Self::Map(_) => f.write_str("a mapping"),
        }
    }
}

/// Formats text from the file for an error message. Truncates it, escapes invisible characters, and hides it if it
/// looks like a credential.
pub fn shown(text: &str) -> String {
    const CHARS_SHOWN: usize = 64;
    if may_be_secret(text) {
        return HIDDEN.to_owned();
    }
    let mut shown = String::new();
    for c in text.chars().take(CHARS_SHOWN) {
        match c {
            '"' | '\'' | '\\' => shown.push(c),
            c => shown.extend(c.escape_debug()),
        }
    }
    if text.chars().nth(CHARS_SHOWN).is_some() {
        shown.push('…');
    }
    shown
}

/// Detects likely credentials: `user:password@host`, URLs with a query string, labels such as `password=…`, and the
/// engine's tokens.
fn may_be_secret(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    let is_labeled = |label: &str| lower.split(label).skip(1).any(|rest| rest.starts_with(['=', ':', ' ']));
    text.rsplit_once('@').is_some_and(|(before, _)| before.contains(':'))
        || (text.contains('?') && text.contains('='))
        || ["password", "passwd", "secret", "token", "key", "bearer", "basic"].into_iter().any(is_labeled)
        || text.split_once("esc_").is_some_and(|(_, rest)| rest.len() >= 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_hidden_and_other_text_is_escaped() {
        for secret in ["htp://u:pw@h", "u:pw@h", "h/?k=v", "host=h Password=x", "Bearer x", "esc_0123456789abcdefgh"] {
            assert_eq!(shown(secret), "<hidden>");
        }
        for plain in ["alice@example.org", "/etc/tokens/a", "[::1]:80", "desc_a", "grün"] {
            assert_eq!(shown(plain), plain);
        }
        assert_eq!(shown("a\u{a0}\x1b"), "a\\u{a0}\\u{1b}");
    }
}
