//! Presents the reverse direction of a bidirectional flow as a record of its own.

use crate::error::SpecError;
use crate::schema::Schema;
use crate::value::{FieldId, Record, Value};

/// The prefixes of fields that trade places.
const OPPOSITES: [(&str, &str); 5] =
    [("src_", "dst_"), ("nat_src_", "nat_dst_"), ("in_", "out_"), ("delta_", "delta_reverse_"), ("", "reverse_")];

#[derive(Debug)]
pub(super) struct Reversal {
    /// For each field, the one that supplies its value. `None` if the record has it only for the forward direction.
    fields: Vec<Option<FieldId>>,
    counters: [Option<FieldId>; 2],
    direction: Option<FieldId>,
}

impl Reversal {
    /// Fails if one of the `used` fields is looked up for only one end of a flow, because the reverse traffic would
    /// then be counted under the name of the wrong end.
    pub(super) fn new(schema: &Schema, used: &[FieldId]) -> Result<Self, SpecError> {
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
        // Until all tables have been read, the opposite may be among their columns.
        if let Some(&field) = used.iter().find(|field| schema.extractable.is_empty() && one_sided.contains(field)) {
            let fix = "look up both ends, and start the fields' names with src_ and dst_, or with in_ and out_";
            let message = format!("`{}` has no value for the reverse direction; {fix}", schema.fields[field].0);
            return Err(SpecError::new("both_directions", message));
        }
        Ok(Self { fields, counters: ["reverse_bytes", "reverse_packets"].map(find), direction })
    }

    /// Returns the reverse direction, if it had traffic.
    pub(super) fn of<'a, R: Record>(&'a self, record: &'a R) -> Option<impl Record> {
        let has_traffic = self.counters.iter().flatten().any(|&field| record.measure(field).as_f64() > Some(0.0));
        has_traffic.then_some(Reversed(self, record))
    }
}

struct Reversed<'a, R>(&'a Reversal, &'a R);

impl<R: Record> Record for Reversed<'_, R> {
    fn get(&self, field: FieldId) -> Value<'_> {
        match self.0.fields[field].map_or(Value::Absent, |field| self.1.get(field)) {
            Value::Unsigned(direction @ 0..=1) if Some(field) == self.0.direction => Value::Unsigned(1 - direction),
            value => value,
        }
    }

    fn measure(&self, field: FieldId) -> Value<'_> {
        self.0.fields[field].map_or(Value::Absent, |field| self.1.measure(field))
    }
}
