//! The decoder for lines of text that have no header.

use eventstream_record::columns::{Key, RowBuilder, RowPrefix};
use eventstream_record::scan::{BYTE_ORDER_MARK, floor_char_boundary};
use eventstream_record::schema::{Declaration, Kind, SOURCE_FIELD, names_and_kinds};
use eventstream_record::value::{Address, FieldId, Record, SOURCE, Value};

pub(crate) const DECLARED: [Declaration; 2] =
    [SOURCE_FIELD, ("message", Kind::Text, "The line, without a byte order mark, or a trailing NUL or line break.")];
pub(crate) const FIELDS: [(&str, Kind); 2] = names_and_kinds(&DECLARED);

pub(crate) struct Line<'a> {
    source: Address,
    text: &'a [u8],
}

impl<'a> Line<'a> {
    pub(crate) fn new(mut text: &'a [u8], source: Address) -> Self {
        while let [rest @ .., 0 | b'\n' | b'\r'] = text {
            text = rest;
        }
        Self { source, text: text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text) }
    }

    /// Builds the row of the line. With `bytes_max`, the text is cut and marked as truncated.
    pub(crate) fn build(&self, row: &mut RowBuilder, one_in: u64, bytes_max: Option<usize>) {
        row.start(RowPrefix::default());
        let length = bytes_max.map_or(self.text.len(), |bytes| floor_char_boundary(self.text, bytes));
        row.push(const { Key::of("source") }, Value::Address(self.source));
        row.push(const { Key::of("message") }, Value::Text(&self.text[..length]));
        row.push(const { Key::of("sampling_rate") }, if one_in > 1 { Value::Unsigned(one_in) } else { Value::Absent });
        row.push(const { Key::of("truncated") }, bytes_max.map_or(Value::Absent, |_| Value::Bool(true)));
    }
}

impl Record for Line<'_> {
    fn is_decoded(&self) -> bool {
        false
    }

    fn get(&self, field: FieldId) -> Value<'_> {
        if field == SOURCE { Value::Address(self.source) } else { Value::Text(self.text) }
    }
}
