//! Gives conditions the [amounts](crate::amount) of a flow's counters, so that they select what sums and sorting show.

use super::Filter;
use crate::amount::{COUNTERS, StoredCounters};
use crate::schema::Schema;
use crate::value::{FieldId, Fields, Flag, Record, Value};

impl Filter {
    /// Makes a condition compare amounts, if it names a counter.
    pub(super) fn scaled(self, schema: &Schema) -> Self {
        let mut counters = self.fields();
        counters.retain(|field| COUNTERS.contains(&schema.fields[*field].0.as_str()));
        if counters.is_empty() { self } else { Self::Scaled(Box::new(self), counters) }
    }

    /// Returns the fields whose [measures](Record::measure) the filter needs.
    pub fn counters(&self) -> Vec<FieldId> {
        match self {
            Self::All(filters) | Self::Any(filters) => filters.iter().flat_map(Self::counters).collect(),
            Self::Not(filter) => filter.counters(),
            Self::Scaled(_, counters) => counters.clone(),
            Self::Test(..) | Self::Canonical { .. } | Self::Quoted(..) | Self::Fields(_) => Vec::new(),
        }
    }
}

/// A record with amounts in place of its counters. It is not generic, because [`Filter::matches`] is recursive.
pub(super) struct Amounts<'a> {
    pub(super) record: &'a dyn Record,
    pub(super) counters: &'a [FieldId],
}

impl Record for Amounts<'_> {
    fn get(&self, field: FieldId) -> Value<'_> {
        match self.record.get(field) {
            // Any other value is not a flow's, and text must stay text.
            Value::Unsigned(_) if self.counters.contains(&field) => self.record.measure(field),
            value => value,
        }
    }

    fn is_decoded(&self) -> bool {
        self.record.is_decoded()
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        self.record.flag(field, flag);
    }
}

/// The fields of an event, which may be a flow.
pub(super) struct Stored<'a, R>(pub(super) &'a R, pub(super) &'a StoredCounters);

impl<R: Record> Fields for Stored<'_, R> {
    fn get(&self, field: FieldId) -> Value<'_> {
        self.0.get(field)
    }
}

impl<R: Record> Record for Stored<'_, R> {
    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        self.0.get(field)
    }

    fn is_decoded(&self) -> bool {
        self.0.is_decoded()
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        self.0.flag(field, flag);
    }

    fn measure(&self, field: FieldId) -> Value<'_> {
        self.1.measure(self.0.get(field), field, self)
    }
}
