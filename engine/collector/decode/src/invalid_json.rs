//! The record that `invalid: keep` makes of a payload that is not JSON.

use eventstream_record::scalars::HourCache;
use eventstream_record::scan::floor_char_boundary;
use eventstream_record::schema::Schema;
use eventstream_record::value::{Address, FieldId, Flag, Record, SOURCE, Value};
use eventstream_record::writer::{Writer, key};

pub(crate) struct InvalidJson<'a> {
    pub(crate) schema: &'a Schema,
    pub(crate) source: Address,
    pub(crate) text: &'a [u8],
}

impl InvalidJson<'_> {
    /// Renders the record. With `bytes_max`, the text is cut and marked as truncated.
    pub(crate) fn render(&self, buffer: &mut [u8], cache: &mut HourCache, bytes_max: Option<usize>) -> Option<usize> {
        let text = bytes_max.map_or(self.text, |bytes| &self.text[..floor_char_boundary(self.text, bytes)]);
        let mut out = Writer::new(buffer);
        out.member(b"{\"message\":", Value::Text(text), cache);
        out.member(key!("truncated"), bytes_max.map_or(Value::Absent, |_| Value::Bool(true)), cache);
        out.raw(b"}");
        out.finish()
    }
}

impl Record for InvalidJson<'_> {
    fn is_decoded(&self) -> bool {
        false
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        self.schema.warnings.set(field, flag);
    }

    fn get(&self, field: FieldId) -> Value<'_> {
        match field {
            SOURCE => Value::Address(self.source),
            _ if self.schema.fields[field].0 == "message" => Value::Text(self.text),
            _ => Value::Absent,
        }
    }
}
