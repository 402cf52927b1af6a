//! Summaries: count, sum, minimum, maximum and distinct count per key.
//!
//! A row's measures are plain words, so that tables can be preallocated. Zeros are the empty state, and
//! [`Summary::combine`] merges two rows.

mod aggregator;
mod alerts;
mod batch;
mod distinct;
mod groups;
mod held;
mod hold;
mod key;
mod late;
mod listed;
mod merge;
mod prefix;
mod projection;
mod rank;
mod reverse;
mod spread;
mod summands;
mod table;
mod tally;

use std::cmp::Ordering;
use std::sync::Arc;

pub(crate) use self::aggregator::Aggregator;
pub use self::alerts::ALERT_DECLARED;
use self::alerts::Alerts;
pub use self::batch::FlowBatch;
pub use self::held::{HeldMerger, HeldTables};
pub(crate) use self::listed::Listed;
pub use self::merge::{Ranking, SummaryMerger};
pub(crate) use self::prefix::Prefix;
use self::rank::RankedBy;
pub use self::reverse::Reversal;
pub(crate) use self::reverse::{has_traffic, opposite_direction, opposite_name};
use self::spread::Spread;
pub use self::spread::spread_max;
pub use self::summands::Scope;
pub(crate) use self::summands::{Place, Summands};
pub use self::table::SummaryTable;
pub use self::tally::Tally;
use crate::counting::{Counted, FlowInputs, Question};
use crate::error::{SpecError, check_interval, check_range};
use crate::filter::{Filter, compile_filter};
use crate::rows::{Column, Role};
use crate::schema::{Kind, Schema, Warnings, shown};
use crate::spec::{InputContext, SummarySpec};
use crate::topic::Topic;
use crate::value::{FieldId, Flag, INEXACT, Value, finite};
use crate::vocabulary::INCOMPLETE;

const LIST_MAX: usize = 8;
const KEY_FIELDS_MAX: usize = 24;
const KEYS_MAX: usize = 4_000_000;
const TABLE_BYTES_MAX: usize = 1 << 30;
/// Limit on all tables of an agent for a summary with `spread`. Half of them are a reserve.
const HELD_BYTES_MAX: usize = 16 << 30;
/// Address space for all tables of an agent, if the summary grows.
const GROWING_BYTES: usize = 4 << 30;
/// Memory for one distinct count over all keys of a table. It determines the precision.
const DISTINCT_BYTES: usize = 32 << 20;

#[derive(Debug)]
pub struct Summary {
    filter: Option<Filter>,
    /// The text of the summary's own filter, and its choice among the copies. Equal ones select the same flows.
    selection: (Option<String>, Counted),
    pub(crate) by: Vec<FieldId>,
    /// For each field in `by` that is a network, the field with its address and the prefix lengths.
    networks: Vec<Option<prefix::Network>>,
    /// Whether the key has one word of types, and only values as the record has them.
    has_plain_key: bool,
    /// The position of the statsd tags in `by`.
    tag_list: Option<usize>,
    pub(crate) spread: Option<Spread>,
    reversal: Option<Reversal>,
    /// The field `exporter`, if the summary adds up traffic without selecting or grouping by it.
    summed_routers: Option<FieldId>,
    warnings: Arc<Warnings>,
    /// The field `incomplete`, if this adds up the traffic of an input's flows.
    incomplete: Option<FieldId>,
    pub(crate) sums: Vec<FieldId>,
    /// The minimums and maximums, each with the order in which a new value replaces the old one.
    extremes: Vec<(FieldId, Ordering)>,
    distinct: Vec<FieldId>,
    /// HyperLogLog registers per distinct count. A power of two.
    register_count: usize,
    key_words: usize,
    max_keys: usize,
    top: usize,
    ranked_by: RankedBy,
    /// Random, so that senders cannot choose colliding keys. All tables of a summary must share it.
    seed: [u64; 2],
    /// The same for distinct counts. A search fixes it, so that its estimates are repeatable.
    distinct_seed: [u64; 2],
    topic: Topic,
    pub columns: Vec<Column>,
    pub alerts: Alerts,
}

impl Summary {
    pub fn compile(spec: &SummarySpec, input: InputContext<'_>, schema: &mut Schema) -> Result<Self, SpecError> {
        check_interval("every", spec.every)?;
        check_range("max_keys", spec.max_keys, 1..=KEYS_MAX)?;
        check_range("top", spec.top.unwrap_or(1), 1..=spec.max_keys)?;
        let mut filter = compile_filter(spec.filter.as_deref(), schema)?;
        filter.iter().for_each(|filter| filter.check_types(input.has_flows, schema));
        for (key, is_set) in [("spread", spec.spread.is_some()), ("both_directions", spec.both_directions)] {
            if is_set && !input.has_flows {
                return Err(SpecError::new(key, "applies only to an input with `decode: flow`"));
            }
        }
        let (mut columns, mut networks) = (Vec::<Column>::new(), Vec::new());
        let mut list = |key: &'static str, names: &[String], role| {
            check_range(key, names.len(), 0..=if key == "by" { KEY_FIELDS_MAX } else { LIST_MAX })?;
            let mut fields = Vec::new();
            for (index, name) in names.iter().enumerate() {
                let resolved = match key {
                    "by" => Prefix::resolve(name, schema).map(|(field, network)| {
                        networks.push(network);
                        field
                    }),
                    _ => schema.resolve(name),
                };
                let (field, kind) = resolved.map_err(|message| SpecError::new(key, message))?;
                if key == "sum" && !matches!(kind, Kind::Number | Kind::Any) {
                    return Err(SpecError::new(key, format!("`{}` is not a number", shown(name))));
                } else if matches!(key, "min" | "max") && !matches!(kind, Kind::Number | Kind::Time | Kind::Any) {
                    return Err(SpecError::new(key, format!("`{}` is not a number or a time", shown(name))));
                } else if names[..index].contains(name) {
                    return Err(SpecError::new(key, format!("`{}` is listed twice", shown(name))));
                }
                let mut name = if matches!(key, "by" | "sum") { name.clone() } else { format!("{key}_{name}") };
                let reserved = ["start", "end", "count", "other", "partial", "error_bound"];
                while reserved.contains(&name.as_str()) || columns.iter().any(|column| column.name == name) {
                    name = format!("{key}_{name}");
                }
                columns.push(Column { name, role });
                fields.push(field);
            }
            Ok(fields)
        };
        let (by, sums) = (list("by", &spec.by, Role::Key)?, list("sum", &spec.sum, Role::Total)?);
        let minimums = list("min", &spec.min, Role::Statistic)?.into_iter().map(|field| (field, Ordering::Less));
        let maximums = list("max", &spec.max, Role::Statistic)?.into_iter().map(|field| (field, Ordering::Greater));
        let distinct = list("distinct", &spec.distinct, Role::Statistic)?;
        columns.insert(by.len(), Column { name: "count".into(), role: Role::Total });
        let topic = Topic::compile(&spec.topic, input, |name| {
            let index = spec.by.iter().position(|known| known == name);
            index.map(|index| (index, Kind::Any)).ok_or_else(|| format!("`{}` is not in `by`", shown(name)))
        })?;
        let mut counted = Counted::default();
        if input.has_copies && spec.sums_traffic() {
            let inputs = FlowInputs { lookup_keys: Some(schema.lookup_key_names()), ..FlowInputs::default() };
            counted = Question { by: &spec.by, inputs: &inputs, is_stored: true }.restrict(&mut filter, schema)?;
        }
        let max_keys = match (by.is_empty(), spec.grows) {
            (true, _) => 1,
            (false, true) => spec.max_keys.min(SummarySpec::KEYS),
            (false, false) => spec.max_keys,
        };
        let seed = std::array::from_fn(|index| std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), index));
        let extremes: Vec<_> = minimums.chain(maximums).collect();
        let mut used = [&by[..], &sums, &distinct].concat();
        used.extend(extremes.iter().map(|(field, _)| *field).chain(filter.iter().flat_map(Filter::fields)));
        let sums_traffic = input.has_flows && spec.sums_traffic();
        let exporter = schema.names().position(|name| name == "exporter");
        let mut summary = Self {
            incomplete: sums_traffic.then(|| Some(schema.resolve(INCOMPLETE).ok()?.0)).flatten(),
            filter,
            selection: (spec.filter.clone(), counted),
            tag_list: by.iter().position(|&field| schema.is_tag_list(field)),
            spread: spec.spread.map(|length| Spread::new(length, spec.every, schema)).transpose()?,
            reversal: spec.both_directions.then(|| Reversal::of_sums(schema, &used)),
            summed_routers: exporter.filter(|field| sums_traffic && !used.contains(field)),
            warnings: schema.warnings.clone(),
            has_plain_key: key::type_words(by.len()) == 1 && networks.iter().all(Option::is_none),
            key_words: key::type_words(by.len())
                + by.iter().map(|&field| key::words_max(schema.fields[field].1)).sum::<usize>(),
            ranked_by: if sums.is_empty() { RankedBy::Count } else { RankedBy::Sum(0) },
            by,
            networks,
            sums,
            extremes,
            distinct,
            register_count: 1 << (DISTINCT_BYTES / max_keys).ilog2().clamp(10, 14),
            max_keys,
            top: spec.top.unwrap_or(max_keys),
            seed,
            distinct_seed: seed,
            alerts: Alerts::compile(spec, input, &columns)?,
            topic,
            columns,
        };
        let row_bytes = summary.row_bytes();
        if row_bytes * max_keys > TABLE_BYTES_MAX {
            let message = format!("a table would exceed 1 GiB; use at most {}", TABLE_BYTES_MAX / row_bytes);
            return Err(SpecError::new("max_keys", message));
        }
        if spec.spread > Some(SummarySpec::SPREAD) && summary.memory_bytes() > HELD_BYTES_MAX {
            return Err(SpecError::new("spread", "its tables would exceed 16 GiB; shorten it, or lower max_keys"));
        }
        if spec.grows && !summary.by.is_empty() {
            let fitting = (GROWING_BYTES / summary.memory_bytes().div_ceil(max_keys)).min(TABLE_BYTES_MAX / row_bytes);
            summary.max_keys = fitting.clamp(max_keys, spec.max_keys);
            summary.top = summary.max_keys;
        }
        Ok(summary)
    }

    /// Returns the number of keys for which a table has space.
    pub fn max_keys(&self) -> usize {
        self.max_keys
    }

    /// Returns the condition with which the summary leaves out copies, if it chooses one.
    pub fn counted(&self) -> &str {
        &self.selection.1.condition
    }

    /// Returns whether the summary adds up several routers, which may report the same packets.
    fn has_several_routers(&self) -> bool {
        self.summed_routers.is_some_and(|field| self.warnings.has(field, Flag::SeveralRouters))
    }

    pub fn has_spread(&self) -> bool {
        self.spread.is_some()
    }

    /// Returns the number of tables per agent. After a stall, new windows open before any of the old ones has closed.
    fn table_count(&self) -> usize {
        self.spread.as_ref().map_or(2, |spread| 2 * spread.window_count() + 4)
    }

    /// Returns the size of an agent's tables when they are all full.
    pub fn memory_bytes(&self) -> usize {
        self.table_count() * self.table_bytes(self.max_keys)
            + self.late_row_count().map_or(0, |count| 2 * self.table_bytes(count))
    }

    /// Returns the size of a row's measures: the count, then a pair of words for each sum and each extreme.
    #[inline(always)]
    fn measure_words(&self) -> usize {
        1 + 2 * (self.sums.len() + self.extremes.len())
    }

    #[inline(always)]
    fn sketch_bytes(&self) -> usize {
        self.distinct.len() * self.register_count
    }

    #[inline(always)]
    fn combine(&self, target: &mut [u64], source: &[u64]) {
        target[0] += source[0];
        let mut pairs = target[1..].as_chunks_mut().0.iter_mut().zip(source[1..].as_chunks::<2>().0);
        for (sum, other) in pairs.by_ref().take(self.sums.len()) {
            add_sum(sum, *other);
        }
        for ((extreme, other), (_, order)) in pairs.zip(&self.extremes) {
            improve(extreme, extreme_value(other), *order);
        }
    }
}

#[inline(always)]
fn add_sum(sum: &mut [u64; 2], [whole, rest]: [u64; 2]) {
    match sum[0].checked_add(whole) {
        Some(total) => sum[0] = total,
        None => add(sum, Value::Unsigned(whole)),
    }
    if rest != 0 {
        add(sum, Value::Float(f64::from_bits(rest)));
    }
}

/// Adds to a sum. Whole numbers are exact in its first word. Everything else goes to a float in the second.
#[inline(always)]
fn add([whole, rest]: &mut [u64; 2], value: Value<'_>) {
    match value {
        Value::Unsigned(number) if number <= u64::MAX - *whole => *whole += number,
        _ => match f64::from_bits(*rest) + value.as_f64().unwrap_or(0.0) {
            sum if sum.abs() < INEXACT as f64 => *rest = sum.to_bits(),
            sum => [*whole, *rest] = large_sum([*whole, *rest], value).unwrap_or([*whole, finite(sum).to_bits()]),
        },
    }
}

/// Keeps a large negative sum exact, by moving the bits that its float would lose to the first word.
#[cold]
fn large_sum([whole, rest]: [u64; 2], value: Value<'_>) -> Option<[u64; 2]> {
    let added = if let Value::Negative(number) = value { number.into() } else { as_integer(value.as_f64()?)? };
    let sum = Some(as_integer(f64::from_bits(rest))? + added).filter(|sum| *sum < 0)?;
    let low = sum as u32;
    Some([whole.checked_add(low.into())?, ((sum - i128::from(low)) as f64).to_bits()])
}

fn as_integer(number: f64) -> Option<i128> {
    (number.fract() == 0.0 && number.abs() < 1e30).then_some(number as i128)
}

fn sum_value(&[whole, rest]: &[u64; 2]) -> Value<'static> {
    let exact = as_integer(f64::from_bits(rest)).map(|rest| i128::from(whole) + rest);
    let exact = exact.and_then(|sum| sum.try_into().map(Value::Unsigned).or(sum.try_into().map(Value::integer)).ok());
    exact.unwrap_or_else(|| Value::number(whole as f64 + f64::from_bits(rest)))
}

/// Updates a minimum or maximum. Numbers take precedence over times, so that the order of records does not matter.
#[inline]
fn improve(extreme: &mut [u64; 2], value: Value<'_>, order: Ordering) {
    if value.compare(extreme_value(extreme)).is_none_or(|found| found == order) {
        match value {
            Value::Unsigned(number) => *extreme = [1, number],
            Value::Float(number) => *extreme = [2, number.to_bits()],
            Value::Negative(number) => *extreme = [4, number as u64],
            Value::Time(time_ns) if matches!(extreme[0], 0 | 3) => *extreme = [3, time_ns as u64],
            _ => {}
        }
    }
}

#[inline]
fn extreme_value(extreme: &[u64; 2]) -> Value<'static> {
    match *extreme {
        [1, number] => Value::Unsigned(number),
        [2, bits] => Value::Float(f64::from_bits(bits)),
        [3, time_ns] => Value::Time(time_ns as i64),
        [4, number] => Value::Negative(number as i64),
        _ => Value::Absent,
    }
}
