//! Gives a scalar the type of its key, so `007` and `true` need no quotes as strings, and `'64'` is also a number.
//!
//! Any of the gateway's keys may hold a password, so its errors include the position and the key but never the text.

use eventstream_text::units::{self, Unit};
use eventstream_text::yaml::{Entry, Value};

use crate::Item;

/// Returns whether a key may be part of a password. A stray comma or a missing space can cause that.
pub(crate) fn may_be_password(entry: &Entry<'_>) -> bool {
    let is_name = entry.key.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    !is_name || matches!(entry.node.value, Value::Null)
}

/// Returns the error message for a value of the wrong type.
pub fn mismatch(item: &Item<'_>, expected: &str) -> String {
    match item.value() {
        value @ (Value::Null | Value::List(_) | Value::Map(_)) => format!("expected {expected}, found {value}"),
        _ => format!("expected {expected}"),
    }
}

/// Returns a scalar of any type as a string.
pub(crate) fn scalar<'a>(item: &Item<'a>) -> Option<&'a str> {
    match item.value() {
        Value::Boolean(_) | Value::Integer(_) | Value::Number(_) => Some(item.node.source(item.source)),
        _ => item.text(),
    }
}

pub(crate) fn boolean(item: &Item<'_>) -> Option<bool> {
    if let Value::Boolean(value) = item.value() {
        return Some(*value);
    }
    match scalar(item).unwrap_or_default().trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

pub(crate) fn integer(item: &Item<'_>, unit: Option<Unit>) -> Result<u64, String> {
    if let Value::Integer(number) = item.value() {
        return Ok(*number);
    }
    let number = scalar(item).and_then(|text| units::plain(text).map(Ok).or_else(|| Some(unit?.parse(text))));
    number.unwrap_or_else(|| Err(mismatch(item, "a whole number, 0 or more")))
}
