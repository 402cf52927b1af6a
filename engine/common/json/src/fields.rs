//! Splits a line into its fields without interpreting them, so that a reader checks only the fields that it uses.

use std::borrow::Cow;
use std::str::FromStr;

use eventstream_record::json::flat_members;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::value::RawValue;

/// The reader of a line, which decides the meaning of some fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Dialect {
    /// The gateway's API. `class` is ignored.
    Http,
    /// `send --json` and `log import --text`.
    Text,
    /// `log import`. Every line is a record, with `payload` in base64.
    Base64,
}

macro_rules! keys {
    ($($key:ident = $name:literal,)*) => {
        #[derive(Clone, Copy, Deserialize)]
        #[serde(field_identifier)]
        pub(crate) enum Key {
            $(#[serde(rename = $name)] $key,)*
        }

        const NAMES: &[&str] = &[$($name),*];

        #[inline]
        fn key_named(name: &str) -> Option<Key> {
            match name {
                $($name => Some(Key::$key),)*
                _ => None,
            }
        }
    };
}

keys! {
    Topic = "topic", Payload = "payload", PayloadBase64 = "payload_base64", Priority = "priority", Id = "id",
    Class = "class", SentTimeNs = "sent_time_ns", ReceivedTimeNs = "received_time_ns", Delivery = "delivery",
    Stream = "stream", Epoch = "epoch", Offset = "offset", Queue = "queue", Reason = "reason", Rejection = "rejection",
    // Only in records.
    Head = "head", Kind = "kind", TimeNs = "time_ns", ArrivalNs = "arrival_ns", Reference = "reference",
    // Only in the documents of bridges.
    Log = "log", Time = "time", Timestamp = "@timestamp", Message = "_msg",
}

impl Key {
    pub fn name(self) -> &'static str {
        NAMES[self as usize]
    }
}

#[derive(Default)]
pub(crate) struct Fields<'a> {
    values: [Option<&'a str>; NAMES.len()],
    has_escapes: bool,
}

impl<'a> Fields<'a> {
    pub fn read(&mut self, line: &'a [u8], dialect: Dialect) -> Result<(), String> {
        let line =
            str::from_utf8(line).map_err(|error| format!("invalid UTF-8 at column {}", error.valid_up_to() + 1))?;
        self.has_escapes = memchr::memchr(b'\\', line.as_bytes()).is_some();
        let take = |key, value| self.values[key_named(key)? as usize].replace(value).is_none().then_some(());
        if flat_members(line, take).is_some() {
            return Ok(());
        }
        // serde is slower, but reads nested values, and explains what is wrong with a line.
        self.values.fill(None);
        let mut json = serde_json::Deserializer::from_str(line);
        json.deserialize_any(FieldsVisitor(self)).and_then(|()| json.end()).map_err(|error| {
            let hint =
                if error.is_data() || dialect == Dialect::Http { "" } else { "; each line must be a JSON object" };
            format!("{} at column {}{hint}", without_position(&error), error.column())
        })
    }

    /// Returns a field's JSON text, even if it is `null`.
    pub fn raw(&self, key: Key) -> Option<&'a str> {
        self.values[key as usize]
    }

    /// Returns whether a field is present and not null.
    pub fn has(&self, key: Key) -> bool {
        self.raw(key).is_some_and(|json| json != "null")
    }

    pub fn get<T: Deserialize<'a>>(&self, key: Key) -> Result<Option<T>, String> {
        let value = self.raw(key).map_or(Ok(None), serde_json::from_str);
        value.map_err(|error| format!("{}: {}", key.name(), without_position(&error)))
    }

    /// Like [`get`](Self::get), but faster for plain digits.
    #[inline]
    pub fn number<T: FromStr + Deserialize<'a>>(&self, key: Key) -> Result<Option<T>, String> {
        self.raw(key).map_or(Ok(None), |json| json.parse().map(Some).or_else(|_| self.get(key)))
    }

    #[inline]
    pub fn text(&self, key: Key) -> Result<Option<Cow<'a, str>>, String> {
        let Some(json) = self.raw(key) else { return Ok(None) };
        // Most strings have no escapes, and do not need to be parsed again.
        match json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            Some(text) if !(self.has_escapes && text.contains('\\')) => Ok(Some(Cow::Borrowed(text))),
            _ => self.get(key),
        }
    }

    #[inline]
    pub fn required_text(&self, key: Key) -> Result<Cow<'a, str>, String> {
        self.text(key)?.ok_or_else(|| format!("missing field `{}`", key.name()))
    }
}

/// Omits serde's position, whose line number is always 1.
fn without_position(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&*text, |(message, _)| message).to_owned()
}

struct FieldsVisitor<'f, 'a>(&'f mut Fields<'a>);

impl<'a> Visitor<'a> for FieldsVisitor<'_, 'a> {
    type Value = ();

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<(), A::Error> {
        let Self(Fields { values, .. }) = self;
        while let Some(key) = map.next_key::<Key>()? {
            if values[key as usize].replace(map.next_value::<&RawValue>()?.get()).is_some() {
                return Err(A::Error::duplicate_field(key.name()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replaces each character of a line with each of several texts, and compares the result with serde's.
    #[test]
    fn flat_lines_are_read_as_serde_reads_them() {
        const LINE: &str = r#" {"topic":"grün\n\u00e4", "epoch" : -10.5e+3,"id":0,"kind":"longer than a word"} "#;
        const TEXTS: [&str; 16] =
            ["", " ", "\t", "\0", "\"", "\\", ",", ":", "{", "}", "0", "-", ".", "e", "null", r#","id":1,"#];
        let mut flat_count = 0;
        for (at, letter) in LINE.char_indices() {
            for text in TEXTS {
                let line = [&LINE[..at], text, &LINE[at + letter.len_utf8()..]].concat();
                let mut expected = Fields::default();
                let mut json = serde_json::Deserializer::from_str(&line);
                let is_valid = json.deserialize_any(FieldsVisitor(&mut expected)).and_then(|()| json.end()).is_ok();
                let mut fields = Fields::default();
                assert_eq!(fields.read(line.as_bytes(), Dialect::Text).is_ok(), is_valid, "{line}");
                assert!(!is_valid || fields.values == expected.values, "{line}");
                flat_count += usize::from(flat_members(&line, |_, _| Some(())).is_some());
            }
        }
        assert!(flat_count > 100, "only {flat_count} lines did not need serde");
    }
}
