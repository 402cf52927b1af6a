//! The kinds of booleans, keywords and strings.

use std::fmt;

use eventstream_text::yaml::Value;
use serde::Serialize;

use crate::{Item, Kind, Shape, Written, lenient};

/// `true` or `false`.
pub struct Boolean;

impl Kind<bool> for Boolean {
    fn read(&self, item: &Item<'_>, _: Option<&bool>) -> Option<bool> {
        let (value, null) = (item.value(), if item.is_nullable { "null | " } else { "" });
        item.accept(lenient::boolean(item).ok_or_else(|| match item.hides_values {
            true => lenient::mismatch(item, "true | false"),
            false => format!("expected {null}true | false, found {value}"),
        }))
    }

    fn write(&self, value: &bool) -> Written {
        Written::plain(value)
    }

    fn shape(&self, _: Option<&bool>) -> Shape {
        Shape::boolean()
    }
}

/// One of a fixed set of keywords. Usually declared with [`words!`](crate::words).
#[derive(Clone)]
pub struct Words<T: 'static> {
    words: &'static [&'static str],
    values: &'static [T],
}

impl<T: Copy> Words<T> {
    pub const fn new(words: &'static [&'static str], values: &'static [T]) -> Self {
        assert!(words.len() == values.len());
        Self { words, values }
    }

    pub fn parse(&self, word: &str) -> Option<T> {
        Some(self.values[index_of(word, self.words)?])
    }
}

fn index_of(word: &str, words: &[&str]) -> Option<usize> {
    words.iter().position(|known| *known == word)
}

fn read_word(item: &Item<'_>, words: &[&str]) -> Option<usize> {
    item.accept(item.text().and_then(|word| index_of(word, words)).ok_or_else(|| {
        let expected = format!("one of {}", words.join(" | "));
        match item.hides_values {
            true => lenient::mismatch(item, &expected),
            false => format!("value {} is not {expected}", item.value()),
        }
    }))
}

impl<T> fmt::Display for Words<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words.join(" | "))
    }
}

impl<T: Copy + PartialEq> Kind<T> for Words<T> {
    fn read(&self, item: &Item<'_>, _: Option<&T>) -> Option<T> {
        Some(self.values[read_word(item, self.words)?])
    }

    fn write(&self, value: &T) -> Written {
        Written::plain(&self.values.iter().position(|known| known == value).map(|index| self.words[index]))
    }

    fn shape(&self, _: Option<&T>) -> Shape {
        Shape::words(self.words)
    }
}

type Parse<T> = fn(&str) -> Result<T, String>;

enum Parser<T> {
    Text(Parse<T>),
    Decimal(Parse<T>),
    Value(fn(&Value<'_>) -> Result<T, String>),
}

/// A string that a function validates and converts.
pub struct Text<T> {
    what: &'static str,
    parser: Parser<T>,
    write: fn(&T) -> Written,
}

/// Returns the kind of a string that `parse` accepts. `what` describes it, as in "an absolute path".
pub const fn text<T: Serialize>(what: &'static str, parse: Parse<T>) -> Text<T> {
    text_with(what, parse, Written::plain)
}

/// Like [`text`], for a type that does not serialize to its text.
pub const fn text_with<T>(what: &'static str, parse: Parse<T>, write: fn(&T) -> Written) -> Text<T> {
    Text { what, parser: Parser::Text(parse), write }
}

/// Like [`text`], but `parse` also provides the error for values that are not strings.
pub const fn scalar<T: Serialize>(what: &'static str, parse: fn(&Value<'_>) -> Result<T, String>) -> Text<T> {
    Text { what, parser: Parser::Value(parse), write: Written::plain }
}

/// Like [`text`], for a number that may have a fraction.
pub const fn decimal<T: Serialize>(what: &'static str, parse: Parse<T>) -> Text<T> {
    Text { what, parser: Parser::Decimal(parse), write: Written::plain }
}

/// Returns the kind of any string.
pub const fn string<T: Serialize + for<'a> From<&'a str>>(what: &'static str) -> Text<T> {
    text(what, |text| Ok(text.into()))
}

fn read_text<'a>(item: &Item<'a>, what: &str) -> Option<&'a str> {
    let (value, null) = (item.value(), if item.is_nullable { "null or " } else { "" });
    item.accept(lenient::scalar(item).ok_or_else(|| match item.hides_values {
        true => lenient::mismatch(item, "a string"),
        false => format!("expected {null}{what}, found {value}"),
    }))
}

impl<T: Clone> Kind<T> for Text<T> {
    fn read(&self, item: &Item<'_>, _: Option<&T>) -> Option<T> {
        item.accept(match self.parser {
            Parser::Text(parse) => parse(read_text(item, self.what)?),
            Parser::Value(parse) => parse(item.value()),
            Parser::Decimal(parse) => match item.value() {
                Value::Integer(number) => parse(&number.to_string()),
                Value::Number(text) => parse(text),
                Value::Text(text) => parse(text),
                other => Err(format!("expected {}, found {other}", self.what)),
            },
        })
    }

    fn write(&self, value: &T) -> Written {
        (self.write)(value)
    }

    fn shape(&self, _: Option<&T>) -> Shape {
        match self.parser {
            Parser::Decimal(_) => Shape::decimal(self.what),
            _ => Shape::text(self.what),
        }
    }
}
