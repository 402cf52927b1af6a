//! Turns the keys and values that a format has found into named, typed fields.

use eventstream_record::value::{Address, Value, decimal, parse_float};

use super::rule::Rule;
use super::{ExtractType, byte_table};
use crate::added::AddedFields;
use crate::counts::{Counter, Counts};
use crate::syslog::{self, SenderZones};

/// Maximum length of a name with its prefix.
pub(super) const NAME_BYTES_MAX: usize = 128;
/// Negative numbers are floats, which hold integers of up to this magnitude exactly.
const NEGATIVE_MAX: u64 = 1 << 53;

pub(super) struct Output<'a> {
    pub(super) rule: &'a Rule,
    /// The rule's prefix, and the path to the current key.
    pub(super) name: &'a mut Vec<u8>,
    pub(super) fields: &'a mut AddedFields,
    pub(super) counts: &'a mut Counts,
    /// The zones, the sender and the arrival time, which complete a time without an offset or a year.
    pub(super) clock: (&'a SenderZones, Address, i64),
    /// Set if a limit has cost the record a field.
    pub(super) is_limited: &'a mut bool,
}

impl Output<'_> {
    pub(super) fn text(&mut self, key: &[u8], text: &[u8]) {
        if !self.rule.keys.is_empty() {
            return self.add(key, text, ExtractType::Text);
        }
        let parent = self.enter(key);
        *self.is_limited |= self.name.len() > NAME_BYTES_MAX || !self.fields.insert(self.name, Value::Text(text));
        self.name.truncate(parent);
    }

    /// Adds a field. It has the type `own` if the rule gives it none and the text fits.
    pub(super) fn add(&mut self, key: &[u8], text: &[u8], own: ExtractType) {
        let parent = self.enter(key);
        let listed = self.rule.keys.get(&self.name[self.rule.prefix.len()..]);
        let value = match listed.map(|key| key.wanted) {
            None if self.rule.is_selective => Value::Absent,
            None | Some(None) => self.convert(text, own).unwrap_or(Value::Text(text)),
            Some(Some(ExtractType::Text)) => Value::Text(text),
            Some(Some(_)) if text.trim_ascii().is_empty() => Value::Absent,
            Some(Some(wanted)) => self.convert(text.trim_ascii(), wanted).unwrap_or_else(|| {
                self.counts.count(Counter::Mistyped);
                Value::Text(text)
            }),
        };
        if !value.is_absent() {
            let name = listed.and_then(|key| key.name.as_ref()).map_or(&self.name[..], String::as_bytes);
            *self.is_limited |= name.len() > NAME_BYTES_MAX || !self.fields.insert(name, value);
        }
        self.name.truncate(parent);
    }

    /// Adds a field that is not stored.
    pub(super) fn temporary(&mut self, key: &[u8], text: &[u8]) {
        let parent = self.enter(key);
        *self.is_limited |= !self.fields.insert_temporary(self.name, text);
        self.name.truncate(parent);
    }

    /// Calls `add`, whose keys then start with `key` and a dot.
    pub(super) fn within<T>(&mut self, key: &[u8], add: impl FnOnce(&mut Self) -> T) -> T {
        let parent = self.enter(key);
        self.enter(b".");
        let result = add(self);
        self.name.truncate(parent);
        result
    }

    /// Appends `key` to the name, up to one byte beyond the limit. Returns the previous length.
    #[inline(always)]
    fn enter(&mut self, key: &[u8]) -> usize {
        let (parent, key) = (self.name.len(), if key.is_empty() { b"_" } else { key });
        let key = &key[..key.len().min(NAME_BYTES_MAX + 1 - parent)];
        let replacements = &byte_table!(|byte| if is_name_byte(byte) { byte } else { b'_' });
        self.name.extend(key.iter().map(|&byte| replacements[usize::from(byte)]));
        parent
    }

    #[inline(always)]
    fn convert<'a>(&self, text: &'a [u8], wanted: ExtractType) -> Option<Value<'a>> {
        let is_any = |words: [&str; 4]| words.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(text));
        match wanted {
            ExtractType::Text => Some(Value::Text(text)),
            ExtractType::Integer => integer(text),
            ExtractType::Float => parse_float(text).map(Value::number),
            ExtractType::Address => Address::parse(text).map(Value::Address),
            ExtractType::Time => syslog::parse_time(text, self.clock).map(Value::Time),
            ExtractType::Boolean if is_any(["true", "yes", "on", "1"]) => Some(Value::Bool(true)),
            ExtractType::Boolean => is_any(["false", "no", "off", "0"]).then_some(Value::Bool(false)),
        }
    }
}

/// Returns whether a byte needs no escape in JSON, or between the backticks of a filter.
#[inline(always)]
pub(super) const fn is_name_byte(byte: u8) -> bool {
    !matches!(byte, 0..=b' ' | b'"' | b'\\' | b'`' | 0x7f)
}

fn integer(text: &[u8]) -> Option<Value<'static>> {
    match text {
        [b'-', digits @ ..] => {
            decimal(digits).filter(|number| *number <= NEGATIVE_MAX).map(|number| Value::number(-(number as f64)))
        }
        [b'0', b'x' | b'X', digits @ ..] if digits.iter().all(u8::is_ascii_hexdigit) => {
            u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok().map(Value::Unsigned)
        }
        _ => decimal(text.strip_prefix(b"+").unwrap_or(text)).map(Value::Unsigned),
    }
}
