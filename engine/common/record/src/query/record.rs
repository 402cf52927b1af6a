//! A stored event as a query sees it, whether its fields come from JSON text or from columns.

use std::cell::Cell;
use std::ops::Range;

use super::matcher::instant;
use super::terms::FoundTerms;
use crate::amount::StoredCounters;
use crate::columns::{TimeParser, typed_text};
use crate::error::SpecError;
use crate::filter::Filter;
use crate::json::{JsonRecord, Scanner};
use crate::rates::Rates;
use crate::schema::{Schema, Warnings, shown};
use crate::summary::{Prefix, Summary, has_traffic, opposite_direction, opposite_name};
use crate::value::{Address, FieldId, Fields, Flag, Record, Value};
use crate::vocabulary::sides;

/// The field that stands for the event's topic.
pub(super) const TOPIC: &str = "topic";

/// The fields whose values are calculated. A payload's own field of the same name takes precedence.
#[derive(Default)]
pub(super) struct SpecialFields {
    pub(super) topic: Option<FieldId>,
    /// One bit for the field of each [term](super::terms).
    pub(super) terms: u64,
    /// Each key such as `src_addr/24`, the field with its address, and the lengths.
    networks: Vec<(FieldId, FieldId, Prefix)>,
    /// The networks that the filter tests as text, such as with `contains`.
    printed: Vec<(FieldId, Prefix)>,
    /// Each key such as `*_addr`, and its two fields.
    sides: Vec<(FieldId, [FieldId; 2])>,
    /// The condition under which a flow counts for each side of such a key.
    pub(super) side_conditions: Option<[Filter; 2]>,
    pub(super) rates: Rates,
    pub(super) counters: StoredCounters,
    /// The fields that show whether a flow has a reverse direction. Empty unless both directions count.
    pub(super) reverse_counters: Vec<FieldId>,
    pub(super) direction: Option<FieldId>,
    /// The fields that have no value for the reverse direction.
    pub(super) one_sided: Vec<FieldId>,
    pub(super) spreads_only_flows: bool,
}

impl SpecialFields {
    pub(super) fn new(by: &[FieldId], filter: Option<&Filter>, schema: &mut Schema) -> Result<Self, SpecError> {
        let [topic, direction] = [TOPIC, "direction"].map(|wanted| schema.names().position(|name| name == wanted));
        let mut special = Self { topic, direction, ..Self::default() };
        for key in filter.into_iter().flat_map(Filter::fields).chain(by.iter().copied()) {
            if let Some((name, prefix)) = Prefix::split(&schema.fields[key].0.clone()) {
                let (address, _) = schema.resolve(name).map_err(|message| SpecError::new("where", message))?;
                special.networks.push((key, address, prefix));
                special.printed.extend(filter.filter(|filter| !filter.takes_address(key)).map(|_| (key, prefix)));
            }
        }
        let names = Vec::from_iter(schema.names().map(|name| sides(name).filter(|_| Prefix::split(name).is_none())));
        for (key, names) in names.into_iter().enumerate().filter_map(|(key, names)| Some((key, names?))) {
            if !by.iter().flat_map(|field| special.inputs_of(*field)).any(|field| field == key) {
                return Err(SpecError::new(
                    "fields",
                    format!("only `by` and `where` can use both `{}` and `{}`", shown(&names[0]), shown(&names[1])),
                ));
            }
            let fields = schema.resolve_all([&names[0], &names[1]]).map_err(|why| SpecError::new("by", why))?;
            special.sides.push((key, fields));
        }
        Ok(special)
    }

    /// Returns whether each record has one key, which follows from the stored values of [`inputs_of`](Self::inputs_of).
    pub(super) fn has_stored_key(&self, by: &[FieldId]) -> bool {
        self.sides.is_empty() && !by.iter().any(|key| self.rates.is_calculated(*key))
    }

    /// Returns whether a payload that is not JSON lacks a field.
    pub(super) fn needs_json(&self, field: FieldId) -> bool {
        self.topic != Some(field) && self.terms >> field & 1 == 0
    }

    pub(super) fn is_derived(&self, field: FieldId) -> bool {
        !self.needs_json(field)
            || self.networks.iter().any(|(key, ..)| *key == field)
            || self.sides.iter().any(|(key, _)| *key == field)
    }

    /// Returns the stored fields that determine the value of a key, besides the event's topic.
    pub(super) fn inputs_of(&self, key: FieldId) -> impl Iterator<Item = FieldId> {
        self.networks.iter().filter(move |network| network.0 == key).map(|(_, address, _)| *address).chain([key])
    }

    /// Returns the fields that can stand in for `field`, including itself.
    pub(super) fn alternatives(&self, field: FieldId) -> impl Iterator<Item = FieldId> {
        let networks = self.networks.iter().filter(move |(_, address, _)| *address == field).map(|(key, ..)| *key);
        networks.chain(self.rates.inputs_of(field).take(1)).chain([field])
    }

    /// Returns the fields that the calculated ones depend on.
    pub(super) fn inputs(&self) -> impl Iterator<Item = FieldId> {
        self.networks
            .iter()
            .map(|(_, address, _)| *address)
            .chain(self.counters.fields())
            .chain(self.sides.iter().flat_map(|(_, fields)| *fields))
            .chain(self.side_conditions.iter().flatten().flat_map(Filter::fields))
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

/// Returns one of the [`CALCULATED_FIELDS`](crate::CALCULATED_FIELDS), if `payload` is a flow that has it.
pub fn calculated_field(name: &str, is_reverse: bool, payload: &[u8]) -> Option<f64> {
    let mut schema = Schema::json();
    let ((field, _), rates) = (schema.resolve(name).ok()?, Rates::new(&mut schema).ok()?);
    schema.fields.iter_mut().filter(|_| is_reverse).for_each(|(name, _)| *name = opposite_name(name));
    rates.get(field, &TextFields(Scanner::new(&schema, 0).scan(payload, None).ok(), &TimeParser::default())).as_f64()
}

pub(super) struct StoredRecord<'a, F> {
    pub(super) topic: &'a [u8],
    pub(super) fields: F,
    pub(super) special: &'a SpecialFields,
    pub(super) warnings: &'a Warnings,
    /// Whether `fields` are those of the reverse direction.
    pub(super) is_reverse: bool,
    /// The index of the field that a key such as `*_addr` has its value from.
    pub(super) side: Cell<usize>,
}

impl StoredRecord<'_, TextFields<'_>> {
    pub(super) fn passes(&self, filter: &Filter, terms: FoundTerms) -> bool {
        let print = |&(field, prefix): &(FieldId, Prefix)| Some((field, prefix.show(self.get(field))?));
        let printed = self.special.printed.iter().filter_map(print).collect();
        filter.matches_in_any_order(&Filtered { record: self, printed, terms })
    }
}

/// A record as a filter sees it. Unlike in a summary, the strings of the payload remain text.
struct Filtered<'a> {
    record: &'a StoredRecord<'a, TextFields<'a>>,
    printed: Vec<(FieldId, String)>,
    terms: FoundTerms,
}

impl Record for Filtered<'_> {
    fn get(&self, field: FieldId) -> Value<'_> {
        if let Some(is_found) = self.terms.get(field) {
            return if is_found { Value::Bool(true) } else { Value::Absent };
        }
        let StoredRecord { special, fields: TextFields(json, _), .. } = self.record;
        if special.networks.iter().all(|(key, ..)| *key != field) {
            return self.record.complete(field, json.as_ref().map_or(Value::Absent, |json| json.get(field)));
        }
        match (self.printed.iter().find(|(key, _)| *key == field), self.record.get(field)) {
            (Some((_, text)), _) => Value::Text(text.as_bytes()),
            // The row of a summary has its network in CIDR notation.
            (None, own @ Value::Text(text)) if special.printed.iter().all(|(key, _)| *key != field) => {
                text.split(|byte| *byte == b'/').next().and_then(Address::parse).map_or(own, Value::Address)
            }
            (None, value) => value,
        }
    }

    fn is_decoded(&self) -> bool {
        self.record.fields.0.as_ref().is_some_and(Record::is_decoded)
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        self.record.flag(field, flag);
    }

    fn measure(&self, field: FieldId) -> Value<'_> {
        self.record.special.rates.counters.measure(self.get(field), field, &self.record.fields)
    }
}

impl<F: Fields> StoredRecord<'_, F> {
    /// Returns the time in which the record counts, if it was stored at `time_ns`.
    #[inline(always)]
    pub(super) fn period(&self, summary: &Summary, time_ns: i64) -> Range<i64> {
        match &summary.spread {
            Some(spread) if !self.special.spreads_only_flows || self.special.counters.is_flow(&self.fields) => {
                spread.period(self, time_ns, i64::MIN)
            }
            _ => instant(time_ns),
        }
    }

    /// Returns whether the reverse direction counts too.
    pub(super) fn has_reverse(&self) -> bool {
        has_traffic(self, self.special.reverse_counters.iter().copied())
    }

    /// Returns the sides for which the record counts: those that it has, unless they give it the same key.
    #[inline(always)]
    pub(super) fn sides(&self, by: &[FieldId]) -> Range<usize> {
        let has = |side: usize| self.special.sides.iter().any(|(_, fields)| !self.fields.get(fields[side]).is_absent());
        let on_side = |side, key: FieldId| {
            self.side.set(side);
            self.get(key)
        };
        if !has(1) || by.iter().all(|key| on_side(0, *key) == on_side(1, *key)) {
            return 0..1;
        }
        let counts = |side: usize| self.special.side_conditions.as_ref().is_none_or(|it| it[side].matches(self));
        usize::from(!has(0) || !counts(0))..1 + usize::from(counts(1))
    }

    /// Returns the value of a field, given the one in the payload.
    #[inline(always)]
    fn complete<'v>(&'v self, field: FieldId, value: Value<'v>) -> Value<'v> {
        match value {
            Value::Absent if Some(field) == self.special.topic => Value::Text(self.topic),
            Value::Absent if self.special.rates.is_calculated(field) => self.special.rates.get(field, &self.fields),
            _ if self.is_reverse && Some(field) == self.special.direction => opposite_direction(value),
            _ => value,
        }
    }

    #[inline(never)]
    fn key(&self, field: FieldId) -> Value<'_> {
        let stored = |field| {
            let sides = self.special.sides.iter().find(|(key, _)| *key == field);
            self.fields.get(sides.map_or(field, |(_, fields)| fields[self.side.get()]))
        };
        let own = stored(field);
        let Some((_, address, prefix)) = self.special.networks.iter().find(|(key, ..)| *key == field) else {
            return own;
        };
        prefix.network(if own.is_absent() { stored(*address) } else { own })
    }
}

impl<F: Fields> Record for StoredRecord<'_, F> {
    #[inline(always)]
    fn flag(&self, field: FieldId, flag: Flag) {
        self.warnings.set(field, flag);
    }

    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        let is_plain = self.special.networks.is_empty() && self.special.sides.is_empty();
        self.complete(field, if is_plain { self.fields.get(field) } else { self.key(field) })
    }

    #[inline(always)]
    fn measure(&self, field: FieldId) -> Value<'_> {
        self.special.counters.measure(self.get(field), field, &self.fields)
    }
}
