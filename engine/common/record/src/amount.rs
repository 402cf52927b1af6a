//! The amount that a flow adds to a sum. Summaries, searches and filters share this definition.

use crate::schema::Schema;
use crate::value::{FieldId, Fields, Value};

/// The fields that are scaled in sums. Each has a `delta_` field that replaces it where present.
pub const COUNTERS: [&str; 4] = ["bytes", "packets", "reverse_bytes", "reverse_packets"];
pub(crate) const REVERSE_COUNTERS: [&str; 2] = ["reverse_bytes", "reverse_packets"];

/// The number of packets that one sampled packet stands for. To fit in a register, it is either a whole number, or the
/// bits of a negated float.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Rate(i64);

impl Rate {
    pub const UNKNOWN: Self = Self(0);

    #[inline(always)]
    pub fn whole(rate: u64) -> Self {
        Self(rate.try_into().unwrap_or(i64::MAX))
    }

    /// Returns an unknown rate for a ratio that sampling cannot have.
    pub fn new(ratio: f64) -> Self {
        match ratio {
            1.0..=f64::MAX if ratio.fract() == 0.0 => Self(ratio as i64),
            1.0..=f64::MAX => Self((-ratio).to_bits() as i64),
            _ => Self::UNKNOWN,
        }
    }

    #[inline(always)]
    pub fn known(self) -> Option<Self> {
        (self != Self::UNKNOWN).then_some(self)
    }

    /// Returns the rate if it is not whole.
    #[inline(always)]
    pub fn ratio(self) -> Option<f64> {
        (self.0 < 0).then(|| -f64::from_bits(self.0 as u64))
    }

    #[inline(always)]
    pub fn rounded(self) -> Option<u64> {
        if self.0 > 0 { Some(self.0 as u64) } else { self.ratio().map(|ratio| (ratio + 0.5) as u64) }
    }

    /// Returns the rate of two samplers in a row. An unknown rate counts as 1.
    #[inline]
    pub fn times(self, other: Self) -> Self {
        let factor = |rate: Self| rate.ratio().unwrap_or(rate.0.max(1) as f64);
        Self::new(factor(self) * factor(other))
    }
}

/// Returns the traffic that a counter stands for: the part that no earlier record reported, times the exact rate.
#[inline(always)]
pub fn amount(sent: Option<u64>, delta: Option<u64>, rate: Rate) -> Value<'static> {
    match (delta.or(sent), rate.ratio()) {
        (None, _) => Value::Absent,
        (Some(count), None) => Value::Unsigned(count.saturating_mul(rate.0.max(1) as u64)),
        (Some(count), Some(ratio)) => Value::number(count as f64 * ratio),
    }
}

/// The fields from which a query gets the amounts of stored flows.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoredCounters {
    /// Each counter that the query uses, with its delta, `format`, `sampling_rate` and `sampling_ratio`.
    fields: Vec<[FieldId; 5]>,
}

impl StoredCounters {
    /// Adds the fields that the counters in `schema` depend on.
    pub(crate) fn new(schema: &mut Schema) -> Result<Self, String> {
        let mut fields = Vec::new();
        for name in COUNTERS {
            if schema.names().any(|known| known == name) {
                let delta = format!("delta_{name}");
                fields.push(schema.resolve_all([name, &delta, "format", "sampling_rate", "sampling_ratio"])?);
            }
        }
        Ok(Self { fields })
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = FieldId> {
        self.fields.iter().flatten().copied()
    }

    /// Returns the delta, `format`, `sampling_rate` and `sampling_ratio` that belong to a field, if it is a counter.
    pub(crate) fn inputs_of(&self, field: FieldId) -> Option<[FieldId; 4]> {
        self.fields.iter().find(|fields| fields[0] == field)?.last_chunk().copied()
    }

    #[inline(always)]
    pub(crate) fn is_flow(&self, record: &impl Fields) -> bool {
        let format = self.fields.first().map(|&[_, _, format, ..]| record.get(format));
        matches!(format, Some(Value::Text(b"netflow5" | b"netflow9" | b"ipfix" | b"sflow5")))
    }

    /// Returns the amount of a flow's counter, and any other field's `value` as a [number](Value::numeric) if it is one.
    #[inline(always)]
    pub(crate) fn measure<'a>(&self, value: Value<'a>, field: FieldId, others: &impl Fields) -> Value<'a> {
        let counter = self.fields.iter().find(|fields| fields[0] == field);
        let (Value::Unsigned(sent), Some(&[_, delta, _, rate, ratio])) = (value, counter) else {
            return value.numeric();
        };
        let number = |value| if let Value::Unsigned(number) = value { Some(number) } else { None };
        let rate = match others.get(ratio).as_f64() {
            Some(ratio) => Rate::new(ratio),
            None => number(others.get(rate)).map_or(Rate::UNKNOWN, Rate::whole),
        };
        let delta = number(others.get(delta));
        // Most flows need no correction, which saves comparing text.
        let is_unchanged = delta.is_none() && matches!(rate, Rate::UNKNOWN | Rate(1));
        if is_unchanged || !self.is_flow(others) {
            return value;
        }
        amount(Some(sent), delta, rate)
    }
}
