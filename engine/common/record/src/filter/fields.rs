//! Evaluates a filter on fields that the caller has already read, so that several filters share one scan of a payload.

use super::{Filter, PayloadFilter, Stored};
use crate::json::Field;
use crate::schema::Schema;
use crate::stored;
use crate::value::{FieldId, Flag, Record, Value};

struct ReadFields<'a, F> {
    payload: &'a [u8],
    schema: &'a Schema,
    field: F,
}

impl<'a, F: Fn(usize) -> Field<'a>> Record for ReadFields<'a, F> {
    #[inline]
    fn get(&self, field: FieldId) -> Value<'_> {
        match (self.field)(field) {
            Field::Absent => Value::Absent,
            Field::Bool(value) => Value::Bool(value),
            Field::Number(text) => Value::parse_number(text),
            Field::Text(text) | Field::Nested(text) => Value::Text(text),
        }
    }

    fn is_decoded(&self) -> bool {
        stored::is_decoded(self.payload)
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        self.schema.warnings.set(field, flag);
    }
}

impl Filter {
    /// Returns the fields that the filter tests.
    pub fn fields(&self) -> Vec<FieldId> {
        let mut fields = Vec::new();
        self.for_each_test(&mut |field, _| fields.push(field));
        fields
    }
}

impl PayloadFilter {
    /// Returns the [tested fields](Self::tested_fields), and those that scale a flow's counters.
    pub fn read_fields(&self) -> Vec<(FieldId, String)> {
        self.named(&Vec::from_iter(self.filter.fields().into_iter().chain(self.counters.fields())))
    }

    /// Returns each field that a condition names.
    pub fn tested_fields(&self) -> Vec<(FieldId, String)> {
        self.named(&self.filter.fields())
    }

    /// Returns fields with their names, in ascending order of the indexes.
    fn named(&self, fields: &[FieldId]) -> Vec<(FieldId, String)> {
        self.schema.names().map(str::to_owned).enumerate().filter(|(field, _)| fields.contains(field)).collect()
    }

    /// Returns whether `payload` matches. `field` returns its value for the index of one of the
    /// [`read_fields`](Self::read_fields).
    pub fn matches_fields<'a>(&'a self, payload: &'a [u8], field: impl Fn(usize) -> Field<'a>) -> bool {
        self.filter.matches(&Stored(&ReadFields { payload, schema: &self.schema, field }, &self.counters))
    }
}
