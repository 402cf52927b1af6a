//! Checks the values of types that are sent as JSON. ClickHouse would refuse the whole insert for one invalid value,
//! and silently wrap the numbers in a collection.

use eventstream_record::Field;
use eventstream_record::json::members;
use jiff::tz::TimeZone;
use serde_json::value::RawValue;

use super::native::{Encoding, argument};
use super::rows::{write_string, write_value};
use super::server::unquote;
use crate::schema::Type;
use crate::targets::columns::{Column, Syntax, Values, rule, with_field};

pub enum Shape {
    Scalar(Encoding, Column),
    /// The names, each with its number.
    Enum(Vec<(String, String)>),
    Decimal {
        integer_digits: i32,
    },
    Uuid,
    Object,
    Array(Box<Shape>),
    Map(Box<Shape>, Box<Shape>),
    Nullable(Box<Shape>),
}

impl Shape {
    /// Parses a type as `DESCRIBE TABLE` prints it. Returns `None` if it is not supported.
    pub fn of(declared: &str, zone: &Option<TimeZone>) -> Option<Self> {
        let declared = argument(declared, "LowCardinality").unwrap_or(declared);
        let (family, arguments) = declared.split_once('(').unwrap_or((declared, ")"));
        let (arguments, inner) = (arguments.strip_suffix(')')?, |kind| Self::of(kind, zone).map(Box::new));
        Some(match family {
            "Nullable" => Self::Nullable(inner(arguments)?),
            "Array" => Self::Array(inner(arguments)?),
            "Map" => arguments.split_once(", ").and_then(|(key, value)| Some(Self::Map(inner(key)?, inner(value)?)))?,
            "JSON" | "Object" => Self::Object,
            "UUID" => Self::Uuid,
            "Decimal" => {
                let (precision, scale) = arguments.split_once(", ")?;
                Self::Decimal { integer_digits: precision.parse::<i32>().ok()? - scale.parse::<i32>().ok()? }
            }
            "Enum8" | "Enum16" => {
                let (mut entries, mut rest) = (Vec::new(), arguments);
                while let Some((name, after)) = unquote(rest, '\'') {
                    let number;
                    (number, rest) = after.split_once(", ").unwrap_or((after, ""));
                    entries.push((name, number.trim_start_matches([' ', '=']).to_owned()));
                }
                Self::Enum(entries)
            }
            _ => {
                let encoding = Some(Encoding::of(declared)).filter(Encoding::is_native)?;
                let column = Column { zone: encoding.zone(zone), ..Column::new("", encoding.kind) };
                Self::Scalar(encoding, column)
            }
        })
    }
}

impl Syntax for Shape {
    fn write(&self, field: Field<'_>, out: &mut Vec<u8>) -> Option<()> {
        let text = match field {
            Field::Number(text) | Field::Text(text) | Field::Nested(text) => text,
            Field::Bool(value) => [&b"false"[..], b"true"][usize::from(value)],
            Field::Absent => b"",
        };
        match self {
            Self::Nullable(_) if field == Field::Absent => out.extend_from_slice(b"null"),
            Self::Nullable(inner) => inner.write(field, out)?,
            Self::Scalar(_, Column { kind: Type::Text, .. }) => write_string(text, out),
            Self::Scalar(..) if field == Field::Absent => return None,
            Self::Scalar(encoding, column) => {
                let mut values = Values::new(column);
                values.push_field(field)?;
                write_value(values.cells().next()?, encoding, out);
            }
            Self::Enum(entries) => {
                let named = entries.iter().find(|(name, _)| name.as_bytes() == text);
                let (name, _) = named.or_else(|| entries.iter().find(|(_, number)| number.as_bytes() == text))?;
                write_string(name.as_bytes(), out);
            }
            Self::Decimal { integer_digits } => {
                let number = str::from_utf8(text).ok()?.parse::<f64>().ok()?.abs();
                // An `f64` rounds the largest values of a long type up to the limit, so the server decides on those.
                let limit = 10f64.powi(*integer_digits) * if *integer_digits > 15 { 1.000_001 } else { 1.0 };
                (number < limit).then(|| out.extend_from_slice(text))?;
            }
            Self::Uuid => {
                let is_dash = |index| text.len() == 36 && [8, 13, 18, 23].contains(&index);
                let fits =
                    |(index, byte): (_, &u8)| if is_dash(index) { *byte == b'-' } else { byte.is_ascii_hexdigit() };
                ([32, 36].contains(&text.len()) && text.iter().enumerate().all(fits))
                    .then(|| write_string(text, out))?;
            }
            Self::Object => {
                let object = serde_json::from_slice::<&RawValue>(text).ok()?.get();
                object.starts_with('{').then(|| out.extend_from_slice(object.as_bytes()))?;
            }
            Self::Array(element) => {
                out.push(b'[');
                for value in serde_json::from_slice::<Vec<&RawValue>>(text).ok()? {
                    with_field(value, |field| element.write(field, out))?;
                    out.push(b',');
                }
                out.pop_if(|last| *last == b',');
                out.push(b']');
            }
            Self::Map(key, element) => {
                let object = serde_json::from_slice::<&RawValue>(text).ok().filter(|it| it.get().starts_with('{'))?;
                out.push(b'{');
                for member in members(object.get().as_bytes()) {
                    let name: String = serde_json::from_slice(member.quoted_key()).ok()?;
                    let value = serde_json::from_slice(member.value).ok()?;
                    key.write(Field::Text(name.as_bytes()), &mut Vec::new())?;
                    write_string(name.as_bytes(), out);
                    out.push(b':');
                    with_field(value, |field| element.write(field, out))?;
                    out.push(b',');
                }
                out.pop_if(|last| *last == b',');
                out.push(b'}');
            }
        }
        Some(())
    }

    fn rule(&self) -> String {
        match self {
            Self::Scalar(_, column) => rule(column),
            Self::Enum(entries) => {
                let names: Vec<_> = entries.iter().take(20).map(|(name, _)| format!("{name:?}")).collect();
                format!("takes one of {}{}", names.join(", "), if entries.len() > names.len() { ", ..." } else { "" })
            }
            Self::Decimal { integer_digits } => format!("takes numbers with {integer_digits} digits before the point"),
            Self::Uuid => "takes UUIDs".to_owned(),
            Self::Object => "takes JSON objects".to_owned(),
            Self::Array(element) => format!("takes arrays, of which each element {}", element.rule()),
            Self::Map(_, element) => format!("takes objects, of which each value {}", element.rule()),
            Self::Nullable(inner) => inner.rule(),
        }
    }

    fn takes_words(&self) -> bool {
        matches!(self, Self::Enum(_) | Self::Uuid) || matches!(self, Self::Nullable(inner) if inner.takes_words())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_checked_against_the_declared_type() {
        const LEVELS: &str = r"Enum8('a, b' = -2, 'it\'s' = 1)";
        for (kind, json, expected) in [
            (LEVELS, r#""it's""#, Some(r#""it's""#)),
            (LEVELS, "-2", Some(r#""a, b""#)),
            (LEVELS, r#""trace""#, None),
            ("Decimal(4, 2)", "-99.99", Some("-99.99")),
            ("Decimal(4, 2)", "100", None),
            ("Decimal(4, 2)", r#""NaN""#, None),
            ("UUID", r#""0123456789abcdef0123456789abcdeg""#, None),
            ("JSON(max_dynamic_paths=8)", r#"{"a":[1]}"#, Some(r#"{"a":[1]}"#)),
            ("JSON", r#""{}\n{}""#, None),
            ("Array(UInt8)", r#"[1, "2"]"#, Some("[1,2]")),
            ("Array(UInt8)", "[256]", None),
            ("Array(UInt8)", "[null]", None),
            ("Array(Array(Nullable(Float64)))", "[[],[null,0.5]]", Some("[[],[null,0.5]]")),
            ("Array(LowCardinality(String))", r#"[1,"\"",{}]"#, Some(r#"["1","\"","{}"]"#)),
            ("Array(Date)", r#"["2026-01-02"]"#, Some(r#"["2026-01-02"]"#)),
            ("Map(String, UInt8)", r#"{"b":1,"a":2}"#, Some(r#"{"b":1,"a":2}"#)),
            ("Map(UInt8, String)", r#"{"300":"a"}"#, None),
        ] {
            let (shape, mut out) = (Shape::of(kind, &None).unwrap(), Vec::new());
            let written = with_field(serde_json::from_str(json).unwrap(), |field| shape.write(field, &mut out));
            assert_eq!(written.map(|()| str::from_utf8(&out).unwrap()), expected, "{kind} {json}");
        }
        assert!(Shape::of("Array(Tuple(UInt8, String))", &None).is_none());
    }
}
