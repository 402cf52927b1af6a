//! Deserializes a tree into a Rust type, with support for variables and units.
//!
//! Any key in such a file may hold a password, so errors include the position and the key but never the value.

use std::fmt;

use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Expected, Unexpected, Visitor};
use serde::forward_to_deserialize_any;

use super::hint::value_hint;
use super::parse::parse;
use super::tree::{Entry, Error, Node, Position, Value};
use super::variables::{Lookup, expand, unset_message};
use crate::units::Unit;

/// Deserializes a document. Returns the value and any warnings, or the first error.
///
/// An integer may be written with a unit if its key has a unit suffix, as in `wait_ms` or `body_bytes`.
pub fn deserialize<T: DeserializeOwned>(text: &str, lookup: Lookup<'_>) -> Result<(T, Vec<Error>), Error> {
    let mut document = parse(text, serde_saphyr::Options::default())?;
    let warnings = expand(&mut document, lookup);
    let root = Reader { text, node: &document, key: "", path: String::new(), fields: &[] };
    let value = root.read(|reader| T::deserialize(reader)).map_err(|Failure { place, message }| {
        let (at, key) = place.unwrap_or((Position::START, String::new()));
        let hint = value_hint(text, at, &message);
        Error { at, key, message: message + &hint }
    })?;
    Ok((value, warnings))
}

#[derive(Debug)]
struct Failure {
    /// The error's position and key path, taken from the innermost value that was being read.
    place: Option<(Position, String)>,
    message: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

impl de::Error for Failure {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self { place: None, message: message.to_string() }
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::custom(format!("expected {expected}"))
    }

    fn invalid_value(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::custom(format!("the value is out of range or invalid; expected {expected}"))
    }

    fn unknown_variant(_: &str, known: &'static [&'static str]) -> Self {
        Self::custom(format!("expected one of {}", known.join(" | ")))
    }

    fn unknown_field(_: &str, known: &'static [&'static str]) -> Self {
        Self::custom(format!("unknown key; valid keys: {}", known.join(", ")))
    }

    fn missing_field(key: &'static str) -> Self {
        Self::custom(format!("the key `{key}` is missing"))
    }
}

#[derive(Clone)]
struct Reader<'r> {
    /// The whole document.
    text: &'r str,
    node: &'r Node<'r>,
    key: &'r str,
    path: String,
    /// The known keys, if the value is read as a struct.
    fields: &'static [&'static str],
}

impl<'r> Reader<'r> {
    /// Calls `read`, and attributes its error to this value.
    fn read<T>(&self, read: impl FnOnce(Self) -> Result<T, Failure>) -> Result<T, Failure> {
        let result = match &self.node.value {
            Value::Unset(name) => Err(de::Error::custom(unset_message(name))),
            _ => read(self.clone()),
        };
        result.map_err(|failure| self.blame(self.node.at, failure))
    }

    fn blame(&self, at: Position, Failure { place, message }: Failure) -> Failure {
        Failure { place: place.or_else(|| Some((at, self.path.clone()))), message: self.node.value.masked(message) }
    }

    fn entry(&self, entry: &'r Entry<'r>) -> Self {
        // A stray comma or a missing space can turn part of a password into a key without a value.
        let is_name = entry.key.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
        let is_safe = self.fields.contains(&&*entry.key) || (is_name && !matches!(entry.node.value, Value::Null));
        let name = if is_safe { &entry.key } else { "" };
        let dot = if self.path.is_empty() || name.is_empty() { "" } else { "." };
        Self {
            text: self.text,
            node: &entry.node,
            key: &entry.key,
            path: format!("{}{dot}{name}", self.path),
            fields: &[],
        }
    }

    /// Deserializes the key of `entry`, and returns it with a reader for the value.
    fn key<'de, S: DeserializeSeed<'de>>(&self, entry: &'r Entry<'r>, seed: S) -> Result<(S::Value, Self), Failure> {
        let value = self.entry(entry);
        let key = seed.deserialize(StrDeserializer::new(&entry.key)).map_err(|error| value.blame(entry.at, error))?;
        Ok((key, value))
    }

    /// Returns a scalar of any type as a string, so that strings such as `007` and `true` do not need quotes.
    fn scalar(&self, expected: &str) -> Result<&'r str, Failure> {
        match &self.node.value {
            Value::Text(text) => Ok(text),
            Value::Boolean(_) | Value::Integer(_) | Value::Number(_) => Ok(self.node.source(self.text)),
            _ => Err(self.mismatch(expected)),
        }
    }

    fn mismatch(&self, expected: &str) -> Failure {
        de::Error::custom(match &self.node.value {
            value @ (Value::Null | Value::List(_) | Value::Map(_)) => format!("expected {expected}, found {value}"),
            _ => format!("expected {expected}"),
        })
    }

    fn integer(&self) -> Result<u64, Failure> {
        const EXPECTED: &str = "a whole number, 0 or more";
        if let Value::Integer(number) = self.node.value {
            return Ok(number);
        }
        let text = self.scalar(EXPECTED)?;
        match (crate::units::plain(text), self.key.rsplit('_').next().and_then(Unit::named)) {
            (Some(number), _) => Ok(number),
            (None, Some(unit)) => unit.parse(text).map_err(de::Error::custom),
            (None, None) => Err(self.mismatch(EXPECTED)),
        }
    }
}

macro_rules! forward {
    ($target:ident: $($method:ident)+) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
            self.$target(visitor)
        })+
    };
}

impl<'de> de::Deserializer<'de> for Reader<'_> {
    type Error = Failure;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        match &self.node.value {
            Value::Null | Value::Unset(_) => visitor.visit_unit(),
            Value::Boolean(value) => visitor.visit_bool(*value),
            Value::Integer(value) => visitor.visit_u64(*value),
            Value::Number(text) => match (text.parse(), text.parse()) {
                (Ok(whole), _) => visitor.visit_i64(whole),
                (_, Ok(fraction)) => visitor.visit_f64(fraction),
                _ => visitor.visit_str(text),
            },
            Value::Text(text) => visitor.visit_str(text),
            Value::List(_) => self.deserialize_seq(visitor),
            Value::Map(_) => self.deserialize_map(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        match self.scalar("true | false")?.trim().to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => visitor.visit_bool(true),
            "false" | "no" | "n" | "off" => visitor.visit_bool(false),
            _ => Err(self.mismatch("true | false")),
        }
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        visitor.visit_u64(self.integer()?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        visitor.visit_str(self.scalar("a string")?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        if matches!(self.node.value, Value::Null) { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Failure> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        let items = match &self.node.value {
            Value::List(items) => items.as_slice(),
            Value::Null => &[],
            _ => return Err(de::Error::custom("expected a list: put the items in brackets, or start each with `- `")),
        };
        visitor.visit_seq(Items { list: self, items: items.iter().enumerate() })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        let entries: &[Entry<'_>] = match &self.node.value {
            Value::Map(entries) => entries,
            Value::Null => &[],
            _ => return Err(self.mismatch("a mapping")),
        };
        visitor.visit_map(Entries { value: self.clone(), map: self, entries: entries.iter() })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Failure> {
        Self { fields, ..self }.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, known: &[&str], visitor: V) -> Result<V::Value, Failure> {
        let expected = format!("one of {}", known.join(" | "));
        match &self.node.value {
            Value::Map(entries) if entries.len() == 1 => visitor.visit_enum(Variant(self, &entries[0])),
            _ => visitor.visit_enum(StrDeserializer::new(self.scalar(&expected)?)),
        }
    }

    forward!(deserialize_u64: deserialize_u8 deserialize_u16 deserialize_u32);
    forward!(deserialize_str: deserialize_string deserialize_char deserialize_identifier);
    forward_to_deserialize_any!(i8 i16 i32 i64 f32 f64 bytes byte_buf unit unit_struct tuple tuple_struct ignored_any);
}

struct Items<'r> {
    list: Reader<'r>,
    items: std::iter::Enumerate<std::slice::Iter<'r, Node<'r>>>,
}

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = Failure;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Failure> {
        let Some((index, node)) = self.items.next() else { return Ok(None) };
        let item = Reader { node, path: format!("{}[{index}]", self.list.path), ..self.list };
        item.read(|reader| seed.deserialize(reader)).map(Some)
    }
}

struct Entries<'r> {
    map: Reader<'r>,
    entries: std::slice::Iter<'r, Entry<'r>>,
    /// Reader for the value of the most recent key.
    value: Reader<'r>,
}

impl<'de> de::MapAccess<'de> for Entries<'_> {
    type Error = Failure;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Failure> {
        let Some(entry) = self.entries.next() else { return Ok(None) };
        let (key, value) = self.map.key(entry, seed)?;
        self.value = value;
        Ok(Some(key))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Failure> {
        self.value.read(|reader| seed.deserialize(reader))
    }
}

/// An enum variant with contents, written as a map with one entry.
struct Variant<'r>(Reader<'r>, &'r Entry<'r>);

impl<'de, 'r> de::EnumAccess<'de> for Variant<'r> {
    type Error = Failure;
    type Variant = Reader<'r>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Reader<'r>), Failure> {
        self.0.key(self.1, seed)
    }
}

impl<'de> de::VariantAccess<'de> for Reader<'_> {
    type Error = Failure;

    fn unit_variant(self) -> Result<(), Failure> {
        self.read(de::Deserialize::deserialize)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Failure> {
        self.read(|reader| seed.deserialize(reader))
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Failure> {
        self.read(|reader| de::Deserializer::deserialize_seq(reader, visitor))
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value, Failure> {
        self.read(|reader| de::Deserializer::deserialize_map(reader, visitor))
    }
}
