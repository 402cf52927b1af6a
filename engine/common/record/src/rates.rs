//! The duration, the rates and the service of a stored flow. They are calculated when a search needs them.

use crate::amount::StoredCounters;
use crate::schema::Schema;
use crate::time::SECOND_NS;
use crate::value::{FieldId, Fields, Value};

/// The fields that a search calculates for flows. A payload's own field of the same name takes precedence.
pub const CALCULATED_FIELDS: [&str; 4] = ["duration", "bits_per_s", "packets_per_s", "service_port"];
/// The index of `service_port` among them.
const SERVICE: usize = 3;
/// Common services above the system ports. Their clients can have lower ports, especially behind NAT.
const HIGH_SERVICES: [u64; 16] =
    [1194, 1433, 1900, 2049, 3306, 3389, 3478, 4500, 4789, 5060, 5432, 6379, 8080, 8443, 11211, 51820];

#[derive(Default)]
pub(crate) struct Rates {
    /// The id of each of the [`CALCULATED_FIELDS`], if the query uses it.
    fields: [Option<FieldId>; 4],
    /// `format`, `start`, `delta_start`, `end`, `bytes` and `packets`.
    inputs: [FieldId; 6],
    /// `format`, `src_port` and `dst_port`, if the query uses `service_port`.
    service_inputs: [FieldId; 3],
    /// Scales the counters, both for the rates and for the filter.
    pub(crate) counters: StoredCounters,
}

impl Rates {
    /// Adds the inputs of the calculated fields and the counters that `schema` has.
    pub(crate) fn new(schema: &mut Schema) -> Result<Self, String> {
        let fields = CALCULATED_FIELDS.map(|wanted| schema.names().position(|name| name == wanted));
        if fields == [None; 4] {
            return Ok(Self { counters: StoredCounters::new(schema)?, ..Self::default() });
        }
        let inputs = schema.resolve_all(["format", "start", "delta_start", "end", "bytes", "packets"])?;
        let service_inputs = fields[SERVICE].map(|_| schema.resolve_all(["format", "src_port", "dst_port"]));
        let service_inputs = service_inputs.transpose()?.unwrap_or_default();
        Ok(Self { fields, inputs, service_inputs, counters: StoredCounters::new(schema)? })
    }

    #[inline(always)]
    pub(crate) fn is_calculated(&self, field: FieldId) -> bool {
        self.fields.contains(&Some(field))
    }

    /// Returns the fields from which `field` is calculated, starting with the one that marks a flow.
    pub(crate) fn inputs_of(&self, field: FieldId) -> impl Iterator<Item = FieldId> {
        let inputs: &[FieldId] = if self.fields[SERVICE] == Some(field) { &self.service_inputs } else { &self.inputs };
        inputs.iter().copied().chain(self.counters.fields()).filter(move |_| self.is_calculated(field))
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
                Some(SERVICE) => return self.service_port(flow),
                Some(_) => rate(packets, 1.0),
            };
        value.map_or(Value::Absent, Value::number)
    }

    /// Returns the port that is more likely the server's. It is the same for a request and its reply.
    fn service_port(&self, flow: &impl Fields) -> Value<'static> {
        let port = |field: &FieldId| if let Value::Unsigned(port) = flow.get(*field) { Some(port) } else { None };
        let rank = |port: &u64| (*port >= 1024 && !HIGH_SERVICES.contains(port), *port);
        self.service_inputs[1..].iter().filter_map(port).min_by_key(rank).map_or(Value::Absent, Value::Unsigned)
    }
}
