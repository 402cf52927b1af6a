//! Parses text into a tree, and converts parser errors into user-facing messages.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::options::NonFiniteFloatPolicy;
use serde_saphyr::{Error as ParserError, Location, MessageFormatter, Options, Spanned, Tagged, UserMessageFormatter};

use super::hint::syntax_hint;
use super::tree::{Entry, Error, Node, Position, Text, Value};
use crate::escape::escaped;

/// Parses one document. An empty document is `Null`. `options` sets the limits and the allowed YAML features.
pub fn parse(text: &str, mut options: Options) -> Result<Node<'_>, Error> {
    // A snippet would quote the neighboring lines, which may hold a password.
    options.with_snippet = false;
    // Retaining comments uses memory and is subject to a separate limit.
    options.emit_comments = false;
    // Only accept `true` and `false`, because some keys take `on` and `off` as strings.
    options.strict_booleans = true;
    options.non_finite_float_policy = NonFiniteFloatPolicy::PassThrough;
    // Many rules may share one anchor. The limits on nodes and replayed events still stop an alias bomb.
    options.budget.iter_mut().for_each(|budget| budget.enforce_alias_anchor_ratio = false);
    let mut document: Node<'_> =
        serde_saphyr::from_str_with_options(text, options).map_err(|error| describe(&error, text))?;
    document.each_scalar(&mut |node| {
        if let Value::Number(_) = node.value {
            node.value = Value::Number(node.source(text));
        }
    });
    Ok(document)
}

fn describe(error: &ParserError, text: &str) -> Error {
    let message = match error.without_snippet() {
        ParserError::Budget { breach, .. } => match breach {
            BudgetBreach::Anchors { anchors: 1 } | BudgetBreach::Aliases { aliases: 1 } => {
                "anchors and aliases are not supported; write the value out".to_owned()
            }
            BudgetBreach::Depth { depth } => {
                format!("the value is nested deeper than the {} levels allowed", depth - 1)
            }
            BudgetBreach::Documents { .. } => {
                "a second YAML document begins here; a file may contain only one".to_owned()
            }
            other => format!("too large for a configuration: {other:?}"),
        },
        // The parser's messages for these two errors would quote the file.
        ParserError::UnsupportedTag { .. } => "tags are not supported; quote a value that starts with `!`".to_owned(),
        ParserError::DuplicateMappingKey { .. } => "this key is repeated".to_owned(),
        other => escaped(UserMessageFormatter.format_message(other).as_bytes()).into_owned(),
    };
    let at = error.location().map_or(Position::START, position);
    Error { at, key: String::new(), message: format!("invalid YAML: {message}{}", syntax_hint(text, at)) }
}

fn position(location: Location) -> Position {
    let number = |n: u64| u32::try_from(n).unwrap_or(u32::MAX).max(1);
    Position { line: number(location.line()), column: number(location.column()) }
}

impl<'de> Deserialize<'de> for Node<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Spanned { value: Tagged(value, tag), referenced, defined } = Spanned::deserialize(deserializer)?;
        let bytes = |count: Option<u64>| count.and_then(|count| u32::try_from(count).ok()).unwrap_or_default();
        let (at, span) = (position(referenced), defined.span());
        let node = Self { at, value, span: (bytes(span.byte_offset()), bytes(span.byte_len())) };
        // `!http {url: …}` is an alternative syntax for `http: {url: …}`.
        let variant = tag.as_deref().and_then(|tag| tag.strip_prefix('!')).filter(|name| !name.starts_with('!'));
        Ok(match (variant, &node.value) {
            (Some(name), Value::Map(_)) if !name.is_empty() => {
                Self::new(at, Value::Map(Box::new([Entry { key: name.to_owned().into(), at, node }])))
            }
            _ => node,
        })
    }
}

impl<'de> Deserialize<'de> for Value<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Self::Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(Value::Boolean(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(Value::Integer(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(u64::try_from(value).map_or(Value::Number(""), Value::Integer))
    }

    fn visit_u128<E>(self, _: u128) -> Result<Self::Value, E> {
        Ok(Value::Number(""))
    }

    fn visit_i128<E>(self, _: i128) -> Result<Self::Value, E> {
        Ok(Value::Number(""))
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self::Value, E> {
        Ok(Value::Number(""))
    }

    fn visit_borrowed_str<E>(self, value: &'de str) -> Result<Self::Value, E> {
        Ok(Value::Text(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
        Ok(Value::Text(Text::literal(value.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut list = Vec::new();
        while let Some(node) = items.next_element()? {
            list.push(node);
        }
        Ok(Value::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut map = Vec::new();
        while let Some(Spanned { value: Key(key), referenced, .. }) = entries.next_key()? {
            map.push(Entry { key, at: position(referenced), node: entries.next_value()? });
        }
        Ok(Value::Map(map.into_boxed_slice()))
    }
}

/// A mapping key, borrowed from the document unless it contains escapes.
#[derive(serde::Deserialize)]
#[serde(transparent)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);
