//! The statsd decoder, with the DogStatsD extensions. Each value is one record.

mod merge;
mod table;

pub use self::merge::Gauge;
pub(crate) use self::merge::SeriesMerger;
pub(crate) use self::table::SeriesTable;
use crate::counts::Dropped;
use crate::error::{SpecError, check_interval, check_range};
use crate::rows::{Column, Role};
use crate::scan::find;
use crate::schema::{Kind, Schema};
use crate::spec::Spec;
use crate::topic::Topic;
use crate::value::{Address, FieldId, Record, SOURCE, Value, finite, parse_float, split_before};

pub(crate) const FIELDS: [(&str, Kind); 5] = [
    ("source", Kind::Address),
    ("name", Kind::Text),
    ("type", Kind::Text),
    ("tags", Kind::Text),
    ("value", Kind::Number),
];
/// The additional fields of a timer's event.
pub(crate) const TIMER_FIELDS: [&str; 7] = ["count", "sum", "min", "max", "p50", "p90", "p99"];
const VALUE: FieldId = 4;
pub(crate) const TAG_PREFIX: &str = "tags.";

/// Maximum length of a name and its tags. It also bounds the work per value in a line with many values.
const SERIES_BYTES_MAX: usize = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum MetricType {
    Counter,
    Gauge,
    Timer,
    Set,
}

#[derive(Debug)]
pub(crate) struct SeriesPlan {
    schema: Schema,
    topic: Topic,
    /// Whether each sender has its own series, because the topic contains `{source}`.
    is_per_source: bool,
    max_series: usize,
    max_values: usize,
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
        let names = FIELDS.map(|(name, _)| name).into_iter().chain(TIMER_FIELDS);
        let role = |name| match name {
            "source" | "name" | "type" | "tags" => Role::Key,
            "count" | "sum" => Role::Total,
            _ => Role::Statistic,
        };
        let columns: Vec<_> = names.map(|name| Column { name: name.into(), role: role(name) }).collect();
        let is_per_source = topic.fields().any(|field| field == SOURCE);
        let Spec { max_series, max_values, .. } = *spec;
        Ok(Self { schema: schema.clone(), topic, is_per_source, max_series, max_values, columns })
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Metric<'a> {
    schema: &'a Schema,
    source: Address,
    name: &'a [u8],
    tags: &'a [u8],
    metric_type: MetricType,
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
            3 if self.tags.is_empty() => Value::Absent,
            3 => Value::Text(self.tags),
            VALUE => Value::number(self.value),
            _ => {
                let key = &self.schema.fields[field].0.as_bytes()[TAG_PREFIX.len()..];
                let mut tags = self.tags.split(|&byte| byte == b',').map(|tag| split_before(tag, |byte| byte == b':'));
                tags.find(|tag| tag.0 == key)
                    .map_or(Value::Absent, |tag| Value::Text(tag.1.get(1..).unwrap_or_default()))
            }
        }
    }

    fn measure(&self, field: FieldId) -> Value<'_> {
        if field == VALUE { Value::number(self.scaled()) } else { self.get(field) }
    }
}

/// Passes each value of a datagram to `sink`, or the reason why it or its line is unusable.
#[inline]
pub(crate) fn parse<'a>(
    datagram: &'a [u8],
    source: Address,
    schema: &'a Schema,
    mut sink: impl FnMut(Result<&Metric<'a>, Dropped>),
) {
    let mut unread = datagram;
    while !unread.is_empty() {
        let mut line = &unread[..find(unread, b'\n').unwrap_or(unread.len())];
        unread = unread.get(line.len() + 1..).unwrap_or_default();
        while let [rest @ .., 0 | b'\r' | b' '] = line {
            line = rest;
        }
        if line.starts_with(b"_e{") || line.starts_with(b"_sc|") {
            sink(Err(Dropped::Unsupported));
        } else if !line.is_empty() && parse_line(line, source, schema, &mut sink).is_none() {
            sink(Err(Dropped::Malformed));
        }
    }
}

/// Parses `name:1:2|ms|@0.5|#tags`, and `name:1|ms:2|c`.
#[inline]
fn parse_line<'a>(
    line: &'a [u8],
    source: Address,
    schema: &'a Schema,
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
        for text in values.split(|&byte| byte == b':' && metric_type != MetricType::Set) {
            let value = match metric_type {
                MetricType::Set => Some(f64::NAN),
                _ => parse_float(text).filter(|value| *value >= 0.0 || code != b"ms"),
            };
            let metric = value.map(|value| Metric { schema, source, name, tags, metric_type, text, value, weight });
            sink(metric.as_ref().ok_or(Dropped::Malformed));
        }
    }
    Some(())
}
