//! Presents the reverse direction of a bidirectional flow as a record of its own.

use std::sync::Arc;

use crate::amount::{COUNTERS, REVERSE_COUNTERS};
use crate::interned::Interned;
use crate::schema::{Schema, Warnings};
use crate::set::{RecordSet, RowMask};
use crate::value::{FieldId, Flag, Record, Value};

/// The prefixes of fields that trade places.
const OPPOSITES: [(&str, &str); 5] =
    [("src_", "dst_"), ("nat_src_", "nat_dst_"), ("in_", "out_"), ("delta_", "delta_reverse_"), ("", "reverse_")];

/// Returns the name of the stored field that has a field's value for the reverse direction.
pub(crate) fn opposite_name(name: &str) -> String {
    // The last two pairs would fit any name. No flow has a `reverse_next_hop`, so that field becomes absent.
    let is_one_way = COUNTERS.contains(&name.trim_start_matches("delta_")) || name.starts_with("next_hop");
    let pairs = OPPOSITES.into_iter().take(if is_one_way { 5 } else { 3 });
    let mut pairs = pairs.flat_map(|(one, other)| [(other, one), (one, other)]);
    pairs.find_map(|(from, to)| Some(format!("{to}{}", name.strip_prefix(from)?))).unwrap_or_else(|| name.to_owned())
}

/// Swaps ingress and egress in a value of the field `direction`.
#[inline]
pub(crate) fn opposite_direction(value: Value<'_>) -> Value<'_> {
    if let Value::Unsigned(direction @ 0..=1) = value { Value::Unsigned(1 - direction) } else { value }
}

#[inline]
pub(crate) fn has_traffic(record: &impl Record, counters: impl IntoIterator<Item = FieldId>) -> bool {
    counters.into_iter().any(|field| record.measure(field).as_f64() > Some(0.0))
}

impl Schema {
    /// Returns the name of each looked-up field with that of each field of its key.
    pub fn lookup_key_names(&self) -> Vec<(String, String)> {
        let name = |field: FieldId| self.fields[field].0.clone();
        self.lookup_keys.iter().map(|&(field, key)| (name(field), name(key))).collect()
    }

    /// Returns the names of the fields that are looked up for only one end of a flow.
    pub fn one_sided_names(&self) -> Vec<String> {
        Reversal::with_one_sided(self).1.into_iter().map(|field| self.fields[field].0.clone()).collect()
    }
}

#[derive(Debug)]
pub struct Reversal {
    /// For each field, the one that supplies its value. `None` if the record has it only for the forward direction.
    fields: Vec<Option<FieldId>>,
    counters: [Option<FieldId>; 2],
    direction: Option<FieldId>,
    /// The fields that a sum uses, but that are looked up for only one end.
    lacking: Vec<FieldId>,
    warnings: Arc<Warnings>,
}

impl Reversal {
    /// Fails if one of the `used` fields is looked up for only one end of a flow.
    pub fn new(schema: &Schema, used: &[FieldId]) -> Result<Self, String> {
        let reversal = Self::of_sums(schema, used);
        let Some(&field) = reversal.lacking.first() else { return Ok(reversal) };
        let fix = "look up both ends, and start the fields' names with src_ and dst_, or with in_ and out_";
        Err(format!("`{}` has no value for the reverse direction; {fix}", schema.fields[field].0))
    }

    /// Leaves out the fields that are looked up for only one end of a flow, because the reverse traffic would count
    /// under the name of the wrong end. If any of them is `used`, such traffic causes a warning.
    pub(super) fn of_sums(schema: &Schema, used: &[FieldId]) -> Self {
        let (mut reversal, mut one_sided) = Self::with_one_sided(schema);
        one_sided.iter().for_each(|&field| reversal.fields[field] = reversal.fields[field].filter(|it| *it != field));
        // Until all tables have been read, the opposite may be among their columns.
        one_sided.retain(|field| schema.extractable.is_empty() && used.contains(field));
        Self { lacking: one_sided, ..reversal }
    }

    /// Also returns the fields that are looked up for only one end.
    fn with_one_sided(schema: &Schema) -> (Self, Vec<FieldId>) {
        let find = |name: &str| schema.names().position(|known| known == name);
        let opposite = |(field, name): (FieldId, &str)| {
            let mut pairs = OPPOSITES.into_iter().flat_map(|(one, other)| [(one, other), (other, one)]);
            let found = pairs.find_map(|(from, to)| find(&format!("{to}{}", name.strip_prefix(from)?)));
            found.or((name != "next_hop").then_some(field))
        };
        let (mut fields, direction): (Vec<_>, _) =
            (schema.names().enumerate().map(opposite).collect(), find("direction"));
        let mut one_sided = Vec::new();
        for &(field, key) in &schema.lookup_keys {
            let has_opposite = fields[field].is_some_and(|other| other != field && schema.declared.contains(&other));
            let is_shared = fields[key] == Some(key) && Some(key) != direction;
            if fields[key].is_none() {
                fields[field] = None;
            } else if one_sided.contains(&key) || !(is_shared || has_opposite) {
                one_sided.push(field);
            }
        }
        let counters = REVERSE_COUNTERS.map(find);
        (Self { fields, counters, direction, lacking: Vec::new(), warnings: schema.warnings.clone() }, one_sided)
    }

    /// Returns the flows that have counters for the reverse direction.
    #[inline]
    pub(super) fn candidates_in(&self, set: &RecordSet) -> RowMask {
        self.counters.into_iter().flatten().fold(0, |rows, field| rows | set.rows_with(set.measure_column(field)))
    }

    /// Returns the reverse direction, if it had traffic.
    #[inline]
    pub(super) fn of<'a, R: Record>(&'a self, record: &'a R) -> Option<impl Record> {
        has_traffic(record, self.counters.into_iter().flatten()).then(|| {
            self.lacking.iter().for_each(|&field| self.warnings.set(field, Flag::OneSided));
            self.apply(record)
        })
    }

    /// Returns the field that supplies a field's value for the reverse direction.
    pub fn source_of(&self, field: FieldId) -> Option<FieldId> {
        self.fields[field]
    }

    /// Returns a record with its two ends swapped.
    pub fn apply<'a, R: Record>(&'a self, record: &'a R) -> impl Record {
        Reversed(self, record)
    }
}

struct Reversed<'a, R>(&'a Reversal, &'a R);

impl<R: Record> Record for Reversed<'_, R> {
    fn get(&self, field: FieldId) -> Value<'_> {
        let value = self.0.fields[field].map_or(Value::Absent, |field| self.1.get(field));
        if Some(field) == self.0.direction { opposite_direction(value) } else { value }
    }

    fn interned(&self, field: FieldId) -> Option<Interned> {
        self.1.interned(self.0.fields[field]?)
    }

    fn measure(&self, field: FieldId) -> Value<'_> {
        self.0.fields[field].map_or(Value::Absent, |field| self.1.measure(field))
    }
}
