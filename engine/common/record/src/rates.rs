//! The duration and the rates of a stored flow. They are calculated when a search needs them.

use crate::amount::StoredCounters;
use crate::schema::Schema;
use crate::time::SECOND_NS;
use crate::value::{FieldId, Fields, Value};

/// The fields that a search calculates for flows. A payload's own field of the same name takes precedence.
pub const CALCULATED_FIELDS: [&str; 3] = ["duration", "bits_per_s", "packets_per_s"];

#[derive(Default)]
pub(crate) struct Rates {
    /// The id of each of the [`CALCULATED_FIELDS`], if the query uses it.
    fields: [Option<FieldId>; 3],
    /// `format`, `start`, `delta_start`, `end`, `bytes` and `packets`.
    inputs: [FieldId; 6],
    counters: StoredCounters,
}

impl Rates {
    /// Adds the inputs of the calculated fields, if `schema` has any of these.
    pub(crate) fn new(schema: &mut Schema) -> Result<Self, String> {
        let fields = CALCULATED_FIELDS.map(|wanted| schema.names().position(|name| name == wanted));
        if fields == [None; 3] {
            return Ok(Self::default());
        }
        let [format, start, delta_start, end, bytes, packets] =
            ["format", "start", "delta_start", "end", "bytes", "packets"]
                .map(|name| schema.resolve(name).map(|found| found.0));
        Ok(Self {
            fields,
            inputs: [format?, start?, delta_start?, end?, bytes?, packets?],
            counters: StoredCounters::new(schema)?,
        })
    }

    #[inline(always)]
    pub(crate) fn is_calculated(&self, field: FieldId) -> bool {
        self.fields.contains(&Some(field))
    }

    /// Returns the fields from which `field` is calculated, starting with the one that marks a flow.
    pub(crate) fn inputs_of(&self, field: FieldId) -> impl Iterator<Item = FieldId> {
        self.inputs.into_iter().chain(self.counters.fields()).filter(move |_| self.is_calculated(field))
    }

    /// Returns a calculated field. A rate covers the traffic that the record adds to a sum, and needs a duration above 0.
    #[inline(never)]
    pub(crate) fn get(&self, field: FieldId, flow: &impl Fields) -> Value<'static> {
        let [_, start, delta_start, end, bytes, packets] = self.inputs;
        let seconds_from = |start| {
            let length_ns = flow.get(end).as_time()?.checked_sub(flow.get(start).as_time()?)?;
            (length_ns >= 0).then_some(length_ns as f64 / SECOND_NS as f64)
        };
        let rate = |counter, factor: f64| {
            let amount = self.counters.measure(flow.get(counter), counter, flow).as_f64()?;
            Some(factor * amount / seconds_from(delta_start).or_else(|| seconds_from(start))?)
        };
        let value =
            match self.fields.iter().position(|known| *known == Some(field)).filter(|_| self.counters.is_flow(flow)) {
                None => None,
                Some(0) => seconds_from(start),
                Some(1) => rate(bytes, 8.0),
                Some(_) => rate(packets, 1.0),
            };
        value.map_or(Value::Absent, Value::number)
    }
}
