//! Builds topics from fields. A value stays within one topic level, whatever the sender puts in it.

use crate::error::SpecError;
use crate::scalars::HourCache;
use crate::scan::floor_char_boundary;
use crate::schema::{Kind, shown};
use crate::spec::InputContext;
use crate::template::{self, Case, Conversion, Part, Placeholder, Source};
use crate::value::{FieldId, Record, Value};
use crate::writer::{Writer, utf8_sequence};

const VALUE_BYTES_MAX: usize = 128;
/// Enough for any value that is not text. The longest is an IPv6 address.
const VALUE_BYTES_MIN: usize = 39;

#[derive(Clone, Debug)]
pub struct Topic {
    /// Literal text, and the placeholder that follows it.
    parts: Vec<(Vec<u8>, Choice)>,
    suffix: Vec<u8>,
    value_bytes_max: usize,
}

/// A compiled placeholder.
#[derive(Clone, Debug)]
struct Choice {
    /// The first of these fields that is neither absent nor empty is used.
    fields: Vec<(FieldId, Option<Conversion>)>,
    default: Vec<u8>,
    case: Option<Case>,
}

impl Choice {
    fn compile(
        Placeholder { alternatives, names, case, time_format, .. }: Placeholder,
        resolve: &mut impl FnMut(&str) -> Result<(FieldId, Kind), String>,
    ) -> Result<Self, String> {
        if time_format.is_some() {
            return Err("a topic cannot have a date; put it into the path or name of a bridge's target".to_owned());
        }
        let mut fields = Vec::new();
        for ((source, conversion), name) in alternatives.into_iter().zip(names) {
            let (field, _) = match source {
                _ if conversion == Some(Conversion::Dns) => Err("for a DNS name, add a lookup with `from: dns`".into()),
                Source::Literal(text) => return Ok(Self { fields, default: text.into(), case }),
                Source::Field(short) if short != name => resolve(&name).or_else(|_| resolve(&short)),
                // The record has no topic yet, so names such as `topic` and `1` can only be its fields.
                _ => resolve(&name),
            }?;
            fields.push((field, conversion));
        }
        Ok(Self { fields, default: Vec::new(), case })
    }

    #[inline(always)]
    fn value<'a>(&'a self, record: &'a impl Record) -> Value<'a> {
        for &(field, conversion) in &self.fields {
            match (record.get(field), conversion) {
                (Value::Absent | Value::Text(b""), _) => {}
                (value @ Value::Unsigned(number), Some(conversion)) => {
                    return conversion.name_of(number as usize).map_or(value, |name| Value::Text(name.as_bytes()));
                }
                (value, _) => return value,
            }
        }
        Value::Text(&self.default)
    }
}

impl Topic {
    /// Returns the fields in the topic, each with its level.
    pub fn fields_by_level(&self) -> impl Iterator<Item = (usize, FieldId)> {
        let mut level = 0;
        self.parts.iter().flat_map(move |(literal, choice)| {
            level += literal.iter().filter(|byte| **byte == b'/').count();
            choice.fields.iter().map(move |(field, _)| (level, *field))
        })
    }

    pub fn compile(
        pattern: &str,
        input: InputContext<'_>,
        mut resolve: impl FnMut(&str) -> Result<(FieldId, Kind), String>,
    ) -> Result<Self, SpecError> {
        let error = |problem: String| SpecError::new("topic", format!("topic `{}`: {problem}", shown(pattern)));
        let parsed = template::parse(pattern, |text| {
            Placeholder::parse(text).or_else(|problem| {
                // The name of a JSON field can have spaces and colons.
                let names = Vec::from_iter(text.split('|').map(str::to_owned));
                let field = |name: &String| resolve(name).map(|_| (Source::Field(name.clone()), None));
                let alternatives = names.iter().map(field).collect::<Result<_, _>>().map_err(|_| problem)?;
                Ok(Placeholder { alternatives, names, ..Placeholder::default() })
            })
        });
        let (mut parts, mut literal) = (Vec::new(), Vec::new());
        for part in parsed.map_err(error)? {
            match part {
                Part::Text(text) => literal.extend(text.bytes()),
                Part::Value(value) if value.text == "port" => literal.extend(input.port.to_string().bytes()),
                Part::Value(value) if value.text == "input" => literal.extend(input.name.bytes()),
                Part::Value(value) => {
                    parts.push((std::mem::take(&mut literal), Choice::compile(value, &mut resolve).map_err(error)?));
                }
            }
        }
        let literal_bytes = literal.len() + parts.iter().map(|(text, ..)| text.len()).sum::<usize>();
        let needed = literal_bytes + parts.len() * VALUE_BYTES_MIN;
        if !(1..=input.topic_bytes_max).contains(&needed) {
            return Err(error(format!("it needs {needed} bytes, outside 1..={}", input.topic_bytes_max)));
        }
        let value_bytes_max = ((input.topic_bytes_max - literal_bytes) / parts.len().max(1)).min(VALUE_BYTES_MAX);
        Ok(Self { parts, suffix: literal, value_bytes_max })
    }

    pub fn fields(&self) -> impl Iterator<Item = FieldId> {
        self.parts.iter().flat_map(|(_, choice)| &choice.fields).map(|(field, _)| *field)
    }

    /// Writes the topic to the start of `buffer`. Returns its length, or `None` if it does not fit.
    #[inline(always)]
    pub fn render(&self, record: &impl Record, buffer: &mut [u8], cache: &mut HourCache) -> Option<usize> {
        let mut out = Writer::new(buffer);
        for (text, choice) in &self.parts {
            out.raw(text);
            self.level(choice.value(record), choice.case, &mut out, cache);
        }
        out.raw(&self.suffix);
        out.finish()
    }

    #[inline(never)]
    fn level(&self, value: Value<'_>, case: Option<Case>, out: &mut Writer<'_>, cache: &mut HourCache) {
        match value {
            Value::Absent => out.raw(b"_"),
            Value::Text(text) => write_level(&text[..floor_char_boundary(text, self.value_bytes_max)], case, out),
            _ => out.bare(value, cache),
        }
    }
}

/// Writes `text` as one level of a topic, with `_` for each byte that a level cannot have. An empty text becomes `_`.
#[inline]
pub fn write_level(text: &[u8], case: Option<Case>, out: &mut Writer<'_>) {
    let mut rest = if let b"" | b"." | b".." = text { b"_" } else { text };
    while let Some(first) = rest.first() {
        let safe: &[u8] = match first {
            0..=b' ' | 0x7f | b'/' | b'+' | b'#' | b'$' => b"_",
            0..0x80 => {
                out.raw(&[match case {
                    None => *first,
                    Some(Case::Lower) => first.to_ascii_lowercase(),
                    Some(Case::Upper) => first.to_ascii_uppercase(),
                }]);
                rest = &rest[1..];
                continue;
            }
            // The first pattern is the C1 control characters.
            _ => utf8_sequence(rest).filter(|sequence| !matches!(sequence, [0xc2, ..0xa0])).unwrap_or(b"_"),
        };
        out.raw(safe);
        rest = &rest[safe.len()..];
    }
}
