//! Reads a parsed value as a serde type.
//!
//! An error has the position and the path of the value, and does not quote it. A key that a struct lacks is an error.

use std::collections::HashSet;
use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::str::FromStr;

use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer as _, Expected, IntoDeserializer as _, Unexpected, Visitor,
};

use super::tree::{Entry, Error, HIDDEN, Node, Position, Value, shown};
use super::variables::unset_message;

/// Reads `node`, which is the value of `key` in `document`. A null value also counts as an empty mapping or list.
pub fn typed<T: DeserializeOwned>(node: &Node<'_>, key: &str, document: &str) -> Result<T, Error> {
    let reader = Reader { at: node.at, part: Part::Value(node), path: key.to_owned(), document };
    reader.read(PhantomData).map_err(|mistake| match mistake {
        Mistake::Located(error) => error,
        other => Error { at: node.at, key: key.to_owned(), message: other.to_string() },
    })
}

#[derive(Debug)]
enum Mistake {
    /// A message of this module.
    Own(String),
    /// A message of the type that is being read, which may quote the value.
    Custom(String),
    Located(Error),
}

impl Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Own(message) | Self::Custom(message) | Self::Located(Error { message, .. })) = self;
        f.write_str(message)
    }
}

impl std::error::Error for Mistake {}

impl de::Error for Mistake {
    fn custom<T: Display>(message: T) -> Self {
        Self::Custom(message.to_string())
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::Own(format!("expected {expected}"))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(found, expected)
    }

    fn unknown_variant(_: &str, expected: &'static [&'static str]) -> Self {
        Self::Own(format!("expected one of {}", expected.join(" | ")))
    }

    fn unknown_field(_: &str, expected: &'static [&'static str]) -> Self {
        Self::Own(format!("unknown key; the keys are [{}]", expected.join(", ")))
    }

    fn missing_field(key: &'static str) -> Self {
        Self::Own(format!("the key `{key}` is missing"))
    }
}

#[derive(Clone, Copy)]
enum Part<'a> {
    Key(&'a str),
    Value(&'a Node<'a>),
}

struct Reader<'a> {
    at: Position,
    part: Part<'a>,
    path: String,
    document: &'a str,
}

impl<'a> Reader<'a> {
    fn read<'de, S: DeserializeSeed<'de>>(&self, seed: S) -> Result<S::Value, Mistake> {
        seed.deserialize(self).map_err(|mistake| self.locate(mistake))
    }

    fn locate(&self, mistake: Mistake) -> Mistake {
        // A shorter text is too likely to be part of the message's own words.
        let secret = self.text().filter(|text| self.value().is_some() && text.len() > 3);
        let message = match (mistake, secret) {
            (located @ Mistake::Located(_), _) => return located,
            (Mistake::Custom(message), Some(secret)) => message.replace(&secret, HIDDEN),
            (other, _) => other.to_string(),
        };
        Mistake::Located(Error { at: self.at, key: self.path.clone(), message })
    }

    fn value(&self) -> Option<&'a Value<'a>> {
        if let Part::Value(node) = self.part { Some(&node.value) } else { None }
    }

    /// Returns a key, or a scalar of any type, as it is written.
    fn text(&self) -> Option<String> {
        match self.part {
            Part::Key(key) => Some(key.to_owned()),
            Part::Value(Node { value: Value::Null | Value::Unset(_) | Value::List(_) | Value::Map(_), .. }) => None,
            Part::Value(node) => Some(node.scalar(self.document)),
        }
    }

    /// Parses a key or the value of a variable, which the document has only as text.
    fn parsed<T: FromStr>(&self) -> Option<T> {
        let is_untyped = self.value().is_none_or(|value| matches!(value, Value::Text(text) if text.has_variables()));
        self.text().filter(|_| is_untyped)?.trim().parse().ok()
    }

    fn child(&self, at: Position, part: Part<'a>, step: &str) -> Self {
        Self { at, part, path: format!("{}{step}", self.path), document: self.document }
    }

    /// Returns the keys and the values of a mapping, alternating.
    fn entries(&self) -> Option<Children<'a>> {
        let entries = match self.value()? {
            Value::Map(entries) => &**entries,
            Value::Null => &[],
            _ => return None,
        };
        let pair = |Entry { key, at, node }: &'a Entry<'a>| {
            let step = format!(".{}", shown(key));
            [self.child(*at, Part::Key(key), &step), self.child(node.at, Part::Value(node), &step)]
        };
        Some(Children(Vec::from_iter(entries.iter().flat_map(pair)).into_iter()))
    }

    fn visit_list<'de, V: Visitor<'de>>(&self, items: &'a [Node<'a>], visitor: V) -> Result<V::Value, Mistake> {
        let item = |(index, node): (usize, &'a Node<'a>)| self.child(node.at, Part::Value(node), &format!("[{index}]"));
        let mut children = Children(Vec::from_iter(items.iter().enumerate().map(item)).into_iter());
        let list = visitor.visit_seq(&mut children)?;
        children.0.next().map_or(Ok(list), |extra| Err(extra.locate(Mistake::Own("the list is too long".into()))))
    }
}

struct Children<'a>(std::vec::IntoIter<Reader<'a>>);

impl<'a> Children<'a> {
    fn next_child(&mut self) -> Result<Reader<'a>, Mistake> {
        self.0.next().ok_or_else(|| Mistake::Own("expected a value".into()))
    }
}

impl<'de> de::SeqAccess<'de> for Children<'_> {
    type Error = Mistake;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Mistake> {
        self.0.next().map(|child| child.read(seed)).transpose()
    }
}

impl<'de> de::MapAccess<'de> for Children<'_> {
    type Error = Mistake;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Mistake> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Mistake> {
        self.next_child()?.read(seed)
    }
}

/// Reads a mapping whose only key is the variant.
impl<'de, 'a> de::EnumAccess<'de> for Children<'a> {
    type Error = Mistake;
    type Variant = Reader<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Result<(S::Value, Reader<'a>), Mistake> {
        Ok((self.next_child()?.read(seed)?, self.next_child()?))
    }
}

impl<'de> de::VariantAccess<'de> for Reader<'_> {
    type Error = Mistake;

    fn unit_variant(self) -> Result<(), Mistake> {
        self.read(PhantomData)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Mistake> {
        self.read(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Mistake> {
        self.deserialize_seq(visitor).map_err(|mistake| self.locate(mistake))
    }

    fn struct_variant<V: Visitor<'de>>(self, keys: &'static [&'static str], visitor: V) -> Result<V::Value, Mistake> {
        self.deserialize_struct("", keys, visitor).map_err(|mistake| self.locate(mistake))
    }
}

/// Implements the methods for types that can also be [parsed](Reader::parsed) from text.
macro_rules! or_parsed {
    ($($visit:ident: $($method:ident)+;)+) => {$($(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
            match self.parsed() {
                Some(value) => visitor.$visit(value),
                None => self.deserialize_any(visitor),
            }
        }
    )+)+};
}

impl<'de> de::Deserializer<'de> for &Reader<'_> {
    type Error = Mistake;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        match self.value() {
            None | Some(Value::Text(_)) => self.deserialize_string(visitor),
            Some(Value::Null) => visitor.visit_unit(),
            Some(Value::Boolean(value)) => visitor.visit_bool(*value),
            Some(Value::Integer(value)) => visitor.visit_u64(*value),
            Some(Value::Number(text)) => match (text.parse(), text.parse()) {
                (Ok(integer), _) => visitor.visit_i64(integer),
                (_, Ok(float)) => visitor.visit_f64(float),
                _ => Err(Mistake::Own("expected a decimal number".into())),
            },
            Some(Value::Unset(name)) => Err(Mistake::Own(unset_message(name))),
            Some(Value::List(items)) => self.visit_list(items, visitor),
            Some(Value::Map(_)) => self.deserialize_map(visitor),
        }
    }

    or_parsed! {
        visit_bool: deserialize_bool;
        visit_u64: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128;
        visit_i64: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128;
        visit_f64: deserialize_f32 deserialize_f64;
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        match self.text() {
            Some(text) => visitor.visit_string(text),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        self.deserialize_string(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        if let Some(Value::Null) = self.value() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Mistake> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        if let Some(Value::Null) = self.value() { self.visit_list(&[], visitor) } else { self.deserialize_any(visitor) }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        let children = self.entries().ok_or_else(|| Mistake::Own("expected a mapping".into()))?;
        let mut keys = HashSet::new();
        match children.0.as_slice().iter().find(|child| matches!(child.part, Part::Key(key) if !keys.insert(key))) {
            Some(repeated) => Err(repeated.locate(Mistake::Own("this key is repeated".into()))),
            None => visitor.visit_map(children),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mistake> {
        let is_unknown = |child: &Reader<'_>| matches!(child.part, Part::Key(key) if !keys.contains(&key));
        match self.entries().and_then(|mut children| children.0.find(is_unknown)) {
            Some(unknown) => Err(unknown.locate(de::Error::unknown_field("", keys))),
            None => self.deserialize_map(visitor),
        }
    }

    /// Reads a word, or a mapping with one key.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mistake> {
        match (self.text(), self.entries().filter(|children| children.0.len() == 2)) {
            (Some(word), _) => visitor.visit_enum(word.into_deserializer()),
            (_, Some(children)) => visitor.visit_enum(children),
            _ => Err(de::Error::unknown_variant("", variants)),
        }
    }

    serde::forward_to_deserialize_any! { char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any }
}
