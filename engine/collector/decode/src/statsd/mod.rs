//! The statsd decoder, with the DogStatsD extensions. Each value is one record.

mod cut;
mod merge;
mod table;
mod tags;
mod timer;

use std::time::Duration;

use eventstream_record::canonical::tag_value;
use eventstream_record::error::{SpecError, check_interval, check_range};
use eventstream_record::rows::{Column, Role};
use eventstream_record::scan::{find, split_line, trim_line};
use eventstream_record::schema::{Declaration, Kind, SOURCE_FIELD, Schema, field_names, names_and_kinds};
use eventstream_record::topic::Topic;
use eventstream_record::value::{Address, FieldId, Record, SOURCE, Value, finite, parse_float, split_before};
use eventstream_record::vocabulary::TAG_PREFIX;

pub(crate) use self::merge::SeriesMerger;
pub use self::merge::{Gauge, Measurement, RelativeChange, SeriesUpdate};
pub(crate) use self::table::SeriesTable;
pub use self::tags::split_tags;
pub use self::timer::Observations;
use crate::counts::Dropped;
use crate::percentile::Percentile;
use crate::spec::{MetricType, Spec};

pub(crate) const DECLARED: [Declaration; 5] = [
    SOURCE_FIELD,
    ("name", Kind::Text, "The metric's name, which ends at the first colon."),
    ("type", Kind::Text, "`counter` (sent as `c` or `m`), `gauge` (`g`), `timer` (`ms`, `h` or `d`) or `set` (`s`)."),
    ("tags", Kind::Text, "The sorted list of DogStatsD tags."),
    ("value", Kind::Number, "A counter's sum, corrected by the sample rate; a gauge's last value; a set's size."),
];
pub(crate) const FIELDS: [(&str, Kind); 5] = names_and_kinds(&DECLARED);
/// The additional fields of a timer's event, with the default percentiles last.
pub(crate) const TIMER_DECLARED: [Declaration; 8] = [
    ("count", Kind::Number, "Timers: the number of values, corrected by the sample rate."),
    ("sum", Kind::Number, "Timers: the sum of the values."),
    ("min", Kind::Number, "Timers: the smallest value."),
    ("max", Kind::Number, "Timers: the largest value."),
    ("mean", Kind::Number, "Timers: the mean."),
    ("p50", Kind::Number, "Timers: the 50th percentile. `percentiles: [95, 99.9]` gives `p95` and `p99_9` instead."),
    ("p90", Kind::Number, "Timers: the 90th percentile."),
    ("p99", Kind::Number, "Timers: the 99th percentile."),
];
pub(crate) const TIMER_FIELDS: [&str; 8] = field_names(&TIMER_DECLARED);
const VALUE: FieldId = 4;

/// Maximum length of a name and its tags. It also bounds the work per value in a line with many values.
const SERIES_BYTES_MAX: usize = 2048;
/// Average size of a name and its tags for which there is capacity.
const KEY_BYTES: usize = 160;
/// Number of flushes without a value after which a series is idle, and makes room in a full table.
pub const IDLE_FLUSHES: u32 = 10;

#[derive(Debug)]
pub(crate) struct SeriesPlan {
    schema: Schema,
    topic: Topic,
    /// Whether each sender has its own series, because the topic contains `{source}`.
    is_per_source: bool,
    max_series: usize,
    /// Maximum size of all names and tags.
    max_text_bytes: usize,
    max_values: usize,
    percentiles: Vec<Percentile>,
    is_dogstatsd: bool,
    has_all_statistics: bool,
    names_sender: bool,
    repeat_idle: Vec<MetricType>,
    flush: Duration,
    pub(crate) columns: Vec<Column>,
}

impl SeriesPlan {
    pub(crate) fn compile(spec: &Spec, schema: &Schema, topic: Topic) -> Result<Self, SpecError> {
        check_interval("flush", spec.flush)?;
        check_range("max_series", spec.max_series, 1..=4_000_000)?;
        check_range("max_values", spec.max_values, 1..=32_000_000)?;
        if topic.fields().any(|field| field == VALUE) {
            return Err(SpecError::new("topic", "a series has many values; use {name}, {type}, {source} or a tag"));
        }
        let statistics = TIMER_FIELDS.into_iter().take(TIMER_FIELDS.len() - Percentile::DEFAULT.len());
        let names = FIELDS.map(|(name, _)| name).into_iter().chain(statistics);
        let role = |name| match name {
            "source" | "name" | "type" | "tags" => Role::Key,
            "count" | "sum" => Role::Total,
            _ => Role::Statistic,
        };
        let mut columns: Vec<_> = names.map(|name| Column { name: name.into(), role: role(name) }).collect();
        for name in spec.percentiles.iter().map(|percentile| percentile.field_name()) {
            if columns.iter().any(|column| column.name == name) {
                return Err(SpecError::new("percentiles", format!("{name} is listed twice")));
            }
            columns.push(Column { name, role: Role::Statistic });
        }
        if spec.has_all_statistics {
            let of = |percentile: &Percentile| {
                timer::PERCENTILE_FIELDS.map(|name| format!("{name}_{}", &percentile.field_name()[1..]))
            };
            let names = timer::OVERALL_FIELDS.map(String::from).into_iter().chain(spec.percentiles.iter().flat_map(of));
            columns.extend(names.chain(["interval".into()]).map(|name| Column { name, role: Role::Statistic }));
        }
        let is_per_source = topic.fields().any(|field| field == SOURCE);
        Ok(Self {
            schema: schema.clone(),
            topic,
            is_per_source,
            max_series: spec.max_series,
            max_text_bytes: spec.max_series * KEY_BYTES + SERIES_BYTES_MAX,
            max_values: spec.max_values,
            percentiles: spec.percentiles.clone(),
            is_dogstatsd: spec.is_dogstatsd,
            has_all_statistics: spec.has_all_statistics,
            names_sender: spec.names_sender,
            repeat_idle: spec.repeat_idle.clone(),
            flush: spec.flush,
            columns,
        })
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Metric<'a> {
    schema: &'a Schema,
    source: Address,
    name: &'a [u8],
    tags: &'a [u8],
    metric_type: MetricType,
    is_milliseconds: bool,
    /// The value as it was written.
    text: &'a [u8],
    value: f64,
    /// The inverse of the sample rate.
    weight: f64,
}

impl Metric<'_> {
    pub(crate) fn is_gauge(&self) -> bool {
        self.metric_type == MetricType::Gauge
    }

    /// Calls `read` with the metric under the name that its series has.
    pub(crate) fn with_sorted_name<T>(&self, read: impl FnOnce(&Metric<'_>) -> T) -> T {
        tags::with_sorted_name(self.name, |name| read(&Metric { name, ..*self }))
    }

    /// Returns the value, corrected by the sample rate if it is a counter's. It is finite, so that no sum becomes NaN.
    #[inline(always)]
    fn scaled(&self) -> f64 {
        if self.metric_type == MetricType::Counter { finite(self.value * self.weight) } else { self.value }
    }
}

impl Record for Metric<'_> {
    /// The numbers are positions in [`FIELDS`].
    fn get(&self, field: FieldId) -> Value<'_> {
        match field {
            SOURCE => Value::Address(self.source),
            1 => Value::Text(self.name),
            2 => Value::Text(["counter", "gauge", "timer", "set"][self.metric_type as usize].as_bytes()),
            3 if self.tags.iter().all(|&byte| byte == b',') => Value::Absent,
            3 => Value::Text(self.tags),
            VALUE => Value::number(self.value),
            _ => {
                let key = &self.schema.fields[field].0.as_bytes()[TAG_PREFIX.len()..];
                tag_value(self.tags, key).map_or(Value::Absent, |value| Value::Text(&self.tags[value]))
            }
        }
    }

    fn measure(&self, field: FieldId) -> Value<'_> {
        if field == VALUE { Value::number(self.scaled()) } else { self.get(field) }
    }
}

/// Passes each value of a datagram to `sink`, or the reason why its line is unusable.
#[inline]
pub(crate) fn parse<'a>(
    datagram: &'a [u8],
    source: Address,
    schema: &'a Schema,
    mut sink: impl FnMut(Result<&Metric<'a>, Dropped>),
) {
    let mut unread = datagram;
    while !unread.is_empty() {
        let line;
        (line, unread) = split_line(unread);
        let line = trim_line(line);
        if line.starts_with(b"_e{") || line.starts_with(b"_sc|") {
            sink(Err(Dropped::Unsupported));
        } else if !line.is_empty() && parse_line(line, source, schema, true, &mut sink).is_none() {
            sink(Err(Dropped::Malformed));
        }
    }
}

/// Returns whether `text` is a list of short numbers without signs, such as `:1:2.5`. This is faster than parsing them.
#[inline(never)]
fn are_plain_numbers(text: &[u8]) -> bool {
    let (mut digit_count, mut has_point) = (1, false);
    for byte in text {
        match byte {
            b'0'..=b'9' => digit_count += 1,
            b'.' if !has_point => has_point = true,
            b':' if (1..32).contains(&digit_count) => (digit_count, has_point) = (0, false),
            _ => return false,
        }
    }
    (1..32).contains(&digit_count)
}

#[inline(never)]
fn is_valid(line: &[u8], schema: &Schema) -> bool {
    parse_line(line, Address::default(), schema, false, &mut |_| {}).is_some()
}

/// Parses `name:1:2|ms|@0.5|#tags`, and `name:1|ms:2|c`. With `must_validate`, `sink` gets no value of an invalid line.
#[inline]
fn parse_line<'a>(
    line: &'a [u8],
    source: Address,
    schema: &'a Schema,
    mut must_validate: bool,
    sink: &mut impl FnMut(Result<&Metric<'a>, Dropped>),
) -> Option<()> {
    let (name, mut rest) = line.split_at(find(line, b':').filter(|colon| *colon > 0)?);
    let (mut tags, mut has_tags): (&[u8], _) = (&[], false);
    while let [b':', group @ ..] = rest {
        let (values, after) = split_before(group, |byte| byte == b'|');
        let code;
        (code, rest) = split_before(after.get(1..)?, |byte| byte == b'|' || byte == b':');
        let metric_type = match code {
            b"c" | b"m" => MetricType::Counter,
            b"g" => MetricType::Gauge,
            b"ms" | b"h" | b"d" => MetricType::Timer,
            b"s" => MetricType::Set,
            _ => return None,
        };
        // The tags follow the last group, and apply to all.
        if !std::mem::replace(&mut has_tags, true)
            && let Some(start) = rest.windows(2).position(|pair| pair == b"|#")
        {
            tags = &rest[start + 2..];
            tags = &tags[..find(tags, b'|').unwrap_or(tags.len())];
        }
        let mut weight = 1.0;
        while let [b'|', section @ ..] = rest {
            if let [b'@', section @ ..] = section {
                let rate;
                (rate, rest) = split_before(section, |byte| byte == b'|' || byte == b':');
                weight = parse_float(rate).filter(|rate| *rate >= 1e-12)?.recip();
            } else {
                rest = &section[find(section, b'|').unwrap_or(section.len())..];
            }
        }
        if name.len() + tags.len() > SERIES_BYTES_MAX {
            sink(Err(Dropped::TooLarge));
            break;
        }
        let is_milliseconds = code == b"ms";
        for text in values.split(|&byte| byte == b':' && metric_type != MetricType::Set) {
            let value = match metric_type {
                // This is the rest of a name such as `Billing::Refund` or `http://host`, but `::1` is a member.
                MetricType::Set if text.starts_with(b"//") || matches!(text, [b':', next, ..] if *next != b':') => {
                    return None;
                }
                MetricType::Set => f64::NAN,
                _ => parse_float(text).filter(|value| *value >= 0.0 || !is_milliseconds)?,
            };
            if (text.len() < values.len() || !rest.is_empty()) && std::mem::take(&mut must_validate) {
                let is_plain = rest.is_empty() && are_plain_numbers(&values[text.len()..]);
                if !is_plain && !is_valid(line, schema) {
                    return None;
                }
            }
            sink(Ok(&Metric { schema, source, name, tags, metric_type, is_milliseconds, text, value, weight }));
        }
    }
    Some(())
}
