//! Builds topics from fields. A value stays within one topic level, whatever the sender puts in it.

use crate::error::SpecError;
use crate::scalars::HourCache;
use crate::scan::floor_char_boundary;
use crate::schema::{Kind, shown};
use crate::spec::InputContext;
use crate::value::{FieldId, Record, Value};
use crate::writer::{Writer, utf8_sequence};

const VALUE_BYTES_MAX: usize = 128;
/// Enough for any value that is not text. The longest is an IPv6 address.
const VALUE_BYTES_MIN: usize = 39;

#[derive(Clone, Debug)]
pub struct Topic {
    /// Literal text, the field that follows it, and the fields to try if that is absent or empty.
    parts: Vec<(Vec<u8>, FieldId, Vec<FieldId>)>,
    suffix: Vec<u8>,
    value_bytes_max: usize,
}

impl Topic {
    pub fn compile(
        pattern: &str,
        input: InputContext<'_>,
        mut resolve: impl FnMut(&str) -> Result<(FieldId, Kind), String>,
    ) -> Result<Self, SpecError> {
        let error = |problem: String| SpecError::new("topic", format!("topic `{}`: {problem}", shown(pattern)));
        let (mut parts, mut literal, mut rest) = (Vec::new(), Vec::new(), pattern);
        while let Some(brace) = rest.find(['{', '}']) {
            literal.extend_from_slice(&rest.as_bytes()[..brace]);
            let placeholder = rest[brace..].strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let name;
            (name, rest) = placeholder.ok_or_else(|| error("its braces do not match".into()))?;
            match name {
                "port" => literal.extend_from_slice(input.port.to_string().as_bytes()),
                "input" => literal.extend_from_slice(input.name.as_bytes()),
                _ => {
                    let fields = name.split('|').map(|name| resolve(name).map(|(field, _)| field));
                    let mut fields = fields.collect::<Result<Vec<_>, _>>().map_err(error)?;
                    parts.push((std::mem::take(&mut literal), fields.remove(0), fields));
                }
            }
        }
        literal.extend_from_slice(rest.as_bytes());
        let literal_bytes = literal.len() + parts.iter().map(|(text, ..)| text.len()).sum::<usize>();
        let needed = literal_bytes + parts.len() * VALUE_BYTES_MIN;
        if !(1..=input.topic_bytes_max).contains(&needed) {
            return Err(error(format!("it needs {needed} bytes, outside 1..={}", input.topic_bytes_max)));
        }
        let value_bytes_max = ((input.topic_bytes_max - literal_bytes) / parts.len().max(1)).min(VALUE_BYTES_MAX);
        Ok(Self { parts, suffix: literal, value_bytes_max })
    }

    pub fn fields(&self) -> impl Iterator<Item = FieldId> {
        self.parts.iter().flat_map(|(_, field, fallbacks)| fallbacks.iter().chain([field])).copied()
    }

    /// Writes the topic to the start of `buffer`. Returns its length, or `None` if it does not fit.
    #[inline(always)]
    pub fn render(&self, record: &impl Record, buffer: &mut [u8], cache: &mut HourCache) -> Option<usize> {
        let mut out = Writer::new(buffer);
        for (text, field, fallbacks) in &self.parts {
            out.raw(text);
            let (mut field, mut fallbacks) = (field, fallbacks.iter());
            let value = loop {
                match (record.get(*field), fallbacks.next()) {
                    (Value::Absent | Value::Text(b""), Some(next)) => field = next,
                    (value, _) => break value,
                }
            };
            self.level(value, &mut out, cache);
        }
        out.raw(&self.suffix);
        out.finish()
    }

    #[inline(never)]
    fn level(&self, value: Value<'_>, out: &mut Writer<'_>, cache: &mut HourCache) {
        let text = match value {
            Value::Absent | Value::Text(b"" | b"." | b"..") => return out.raw(b"_"),
            Value::Text(text) => text,
            _ => return out.bare(value, cache),
        };
        let mut rest = &text[..floor_char_boundary(text, self.value_bytes_max)];
        while let Some(first) = rest.first() {
            let safe: &[u8] = match first {
                0..=b' ' | 0x7f | b'/' | b'+' | b'#' | b'$' => b"_",
                0..0x80 => {
                    out.raw(&[*first]);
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
}
