//! The record that `invalid: keep` makes of a payload that is not JSON.

use eventstream_record::columns::{Key, RowBuilder, RowPrefix};
use eventstream_record::scan::floor_char_boundary;
use eventstream_record::schema::Schema;
use eventstream_record::value::{Address, FieldId, Flag, Record, SOURCE, Value};

pub(crate) struct InvalidJson<'a> {
    pub(crate) schema: &'a Schema,
    pub(crate) source: Address,
    pub(crate) text: &'a [u8],
}

impl InvalidJson<'_> {
    /// Builds the row of the record. With `bytes_max`, the text is cut and marked as truncated.
    pub(crate) fn build(&self, row: &mut RowBuilder, bytes_max: Option<usize>) {
        let text = bytes_max.map_or(self.text, |bytes| &self.text[..floor_char_boundary(self.text, bytes)]);
        row.start(RowPrefix::default());
        row.push(const { Key::of("message") }, Value::Text(text));
        row.push(const { Key::of("truncated") }, bytes_max.map_or(Value::Absent, |_| Value::Bool(true)));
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
