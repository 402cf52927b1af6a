//! The kinds of values that several sections use.

use std::net::IpAddr;
use std::path::PathBuf;

use eventstream_protocol::TopicFilter;
use eventstream_settings::{
    Item, Kind, Shape, Text, Written, brackets, custom, list, scalar, text, text_with, word_or,
};
use eventstream_text::topic::filter_warning;

use super::document::{Value, shown};

pub(super) const ADDRESS: Text<IpAddr> = scalar("an IPv4 or IPv6 address", |value| match value {
    Value::Text(text) => ip_address(text),
    other => Err(format!("expected an IPv4 or IPv6 address, found {other}")),
});

pub(super) const FILE: Text<PathBuf> = path(file);

pub(super) const fn path(parse: fn(&str) -> Result<PathBuf, String>) -> Text<PathBuf> {
    text_with("an absolute path", parse, |path| Written::plain(&path.to_string_lossy()))
}

pub(super) fn file(path: &str) -> Result<PathBuf, String> {
    if path.starts_with('/') && !path.ends_with('/') && !path.contains('\0') {
        Ok(PathBuf::from(path))
    } else {
        Err(format!("value `{}` is not an absolute file path", shown(path)))
    }
}

pub(super) fn directory(path: &str) -> Result<PathBuf, String> {
    if path.starts_with('/') && !path.contains('\0') && path.len() > 1 {
        Ok(PathBuf::from(path))
    } else {
        Err(format!("value `{}` is not an absolute directory path", shown(path)))
    }
}

/// Validates a name that is also used in a file system.
pub(super) fn plain_name(name: &str) -> Result<Box<str>, String> {
    const BYTES_MAX: usize = 64;
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-' || byte == b'_';
    if (1..=BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        Ok(name.into())
    } else {
        Err(format!("name `{}` must be 1 to {BYTES_MAX} characters from a-z, 0-9, - and _", shown(name)))
    }
}

pub(super) fn ip_address(text: &str) -> Result<IpAddr, String> {
    text.parse().map_err(|_| format!("value `{}` is not an IPv4 or IPv6 address", shown(text)))
}

pub(super) fn topic_filter(text: &str) -> Result<TopicFilter, String> {
    check_pattern(text)?;
    TopicFilter::parse(text).map_err(|why| format!("filter `{}`: {why}", shown(text)))
}

/// Rejects a topic or a filter that would not match the topics that it seems to.
pub(super) fn check_pattern(text: &str) -> Result<(), String> {
    let reserved = || text.starts_with("$esc/").then(|| format!("`{}` can never match an event", shown(text)));
    filter_warning(text).or_else(reserved).map_or(Ok(()), Err)
}

pub(super) fn topic_filters() -> impl Kind<Vec<TopicFilter>> {
    list(256, "topic filters", text("a string", topic_filter))
}

/// The kind of a list that needs no brackets if it has one item.
pub(super) struct OneOrList<One, List>(pub One, pub List);

impl<T: Clone, One: Kind<T>, List: Kind<Vec<T>>> Kind<Vec<T>> for OneOrList<One, List> {
    fn read(&self, item: &Item<'_>, _: Option<&Vec<T>>) -> Option<Vec<T>> {
        match item.value() {
            Value::List(_) => self.1.read(item, None),
            _ => self.0.read(item, None).map(|one| vec![one]),
        }
    }

    fn write(&self, values: &Vec<T>) -> Written {
        if let [one] = &values[..] { self.0.write(one) } else { self.1.write(values) }
    }

    fn shape(&self, _: Option<&Vec<T>>) -> Shape {
        self.0.shape(None).or(self.1.shape(None))
    }
}

/// Returns the kind of a value that is either `all`, which gives `None`, or a list that is not empty.
pub(super) fn all_or<T: Clone + PartialEq>(
    list: impl Kind<Vec<T>>,
    expected: String,
    if_empty: &'static str,
) -> impl Kind<Option<Vec<T>>> {
    let some = custom(
        list,
        move |list, item| match item.value() {
            Value::List(items) if items.is_empty() => item.accept(Err(if_empty.to_owned())),
            Value::List(_) => list.read(item, None).map(Some),
            other => item.accept(Err(format!("expected {expected}, found {other}{}", brackets(other)))),
        },
        |list, items: &Option<Vec<T>>| items.as_ref().map_or(Written::Absent, |items| list.write(items)),
    );
    word_or("all", None, some)
}
