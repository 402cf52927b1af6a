//! A stored event as a summary sees it, whether its fields come from JSON text or from columns.

use crate::amount::StoredCounters;
use crate::columns::{Cells, ColumnReader, TimeParser, typed_text};
use crate::error::SpecError;
use crate::json::JsonRecord;
use crate::schema::{Schema, Warnings};
use crate::summary::{Prefix, Summary};
use crate::value::{FieldId, Fields, Flag, Record, Value};

/// The field that stands for the event's topic in a summary.
const TOPIC: &str = "topic";

/// The fields whose values are calculated. A payload's own field of the same name takes precedence.
#[derive(Default)]
pub(super) struct SpecialFields {
    pub(super) topic: Option<FieldId>,
    /// Each key such as `src_addr/24`, the field with its address, and the lengths.
    networks: Vec<(FieldId, FieldId, Prefix)>,
    counters: StoredCounters,
}

impl SpecialFields {
    pub(super) fn new(summary: &Summary, schema: &mut Schema) -> Result<Self, SpecError> {
        let mut networks = Vec::new();
        for &key in &summary.by {
            if let Some((name, prefix)) = Prefix::split(&schema.fields[key].0.clone()) {
                networks.push((key, schema.resolve(name).map_err(|message| SpecError::new("by", message))?.0, prefix));
            }
        }
        Ok(Self { topic: schema.names().position(|name| name == TOPIC), networks, counters: StoredCounters::default() })
    }

    /// Adds the fields from which the amounts of flows are calculated.
    pub(super) fn add_counters(&mut self, schema: &mut Schema) -> Result<(), SpecError> {
        self.counters = StoredCounters::new(schema).map_err(|message| SpecError::new("sum", message))?;
        Ok(())
    }

    pub(super) fn is_derived(&self, field: FieldId) -> bool {
        self.topic == Some(field) || self.networks.iter().any(|(key, ..)| *key == field)
    }

    /// Returns the fields that can stand in for `field`, including itself.
    pub(super) fn alternatives(&self, field: FieldId) -> impl Iterator<Item = FieldId> {
        self.networks.iter().filter(move |(_, address, _)| *address == field).map(|(key, ..)| *key).chain([field])
    }

    /// Returns the fields that the calculated ones depend on.
    pub(super) fn inputs(&self) -> impl Iterator<Item = FieldId> {
        self.networks.iter().map(|(_, address, _)| *address).chain(self.counters.fields())
    }
}

/// The fields of JSON text, or none if the payload is not JSON.
pub(super) struct TextFields<'a>(pub(super) Option<JsonRecord<'a>>, pub(super) &'a TimeParser);

impl Fields for TextFields<'_> {
    fn get(&self, field: FieldId) -> Value<'_> {
        match self.0.as_ref().map_or(Value::Absent, |json| json.get(field)) {
            Value::Text(text) => typed_text(text, self.1),
            value => value,
        }
    }
}

pub(super) struct ColumnFields<'a> {
    pub(super) reader: &'a ColumnReader,
    pub(super) cells: &'a [Cells],
    pub(super) shape: usize,
    pub(super) row: u32,
}

impl Fields for ColumnFields<'_> {
    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        self.cells[field].typed(self.reader, self.shape, self.row)
    }
}

pub(super) struct StoredRecord<'a, F> {
    pub(super) topic: &'a [u8],
    pub(super) fields: F,
    pub(super) special: &'a SpecialFields,
    pub(super) warnings: &'a Warnings,
}

impl<F: Fields> StoredRecord<'_, F> {
    #[inline(never)]
    fn network(&self, field: FieldId) -> Value<'_> {
        let own = self.fields.get(field);
        let Some((_, address, prefix)) = self.special.networks.iter().find(|(key, ..)| *key == field) else {
            return own;
        };
        prefix.network(if own.is_absent() { self.fields.get(*address) } else { own })
    }
}

impl<F: Fields> Record for StoredRecord<'_, F> {
    #[inline(always)]
    fn flag(&self, field: FieldId, flag: Flag) {
        self.warnings.set(field, flag);
    }

    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        match if self.special.networks.is_empty() { self.fields.get(field) } else { self.network(field) } {
            Value::Absent if Some(field) == self.special.topic => Value::Text(self.topic),
            value => value,
        }
    }

    #[inline(always)]
    fn measure(&self, field: FieldId) -> Value<'_> {
        self.special.counters.measure(self.get(field), field, &self.fields)
    }
}
