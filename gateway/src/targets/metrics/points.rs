//! Turns events into line protocol: <https://docs.influxdata.com/influxdb/v2/reference/syntax/line-protocol/>.
//!
//! statsd rows get the measurements, tags and fields of Telegraf's statsd input.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

use eventstream_decode::split_tags;
use xxhash_rust::xxh3::xxh3_64;

use super::record::{Record, StatsdRow, Value, percentile_of};
use super::{Remainders, lines};
use crate::config::InfluxTarget;
use crate::item::Item;

pub const MILLISECOND_NS: i64 = 1_000_000;

/// Appends an event's points, or returns why it is invalid. Its valid lines of line protocol are appended even then.
pub fn append(
    config: &InfluxTarget,
    item: &Item<'_>,
    remainders: &mut Remainders,
    out: &mut String,
) -> Result<(), String> {
    let arrival_ns = distinct(whole_milliseconds(item.time_ns() as i64), item);
    if !item.event.payload.trim_ascii_start().starts_with(b"{") {
        return lines::append(config, item, arrival_ns, out);
    }
    let mut record = Record::parse(item).ok_or("the payload is not valid JSON")?;
    if !item.shaped.other_series.is_empty() {
        record.merge_into_other(&config.tags);
    }
    let Some(measurement) = &config.measurement else {
        let row = record.statsd().ok_or("the payload is not a statsd row; for other records, set `measurement`")?;
        return append_statsd(config, &record, &row, distinct(whole_milliseconds(row.end_ns), item), remainders, out);
    };
    let mut point = Point::default();
    point.tags.extend(config.tags.iter().filter_map(|key| Some((key.as_str(), record.text(key)?))));
    for (key, value) in &record.0 {
        let is_value = !config.tags.contains(key) && !record.is_time(key);
        match value {
            _ if !(config.values.contains(key) || config.values.is_empty() && is_value) => {}
            _ if config.integers.contains(key) => {
                let number: i64 =
                    value.text().parse().map_err(|_| format!("the field {key} is not a 64-bit integer"))?;
                point.field(key, format_args!("{number}i"));
            }
            Value::Literal(text) => point.field(key, text),
            Value::Text(text) => {
                point.field(key, format_args!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"")))
            }
        }
    }
    // Thousands of rows can share a series and the end of their window, so they need all six digits.
    let is_shared = record.is_summary_row(item) || record.statsd().is_some() || item.shaped.is_over_value_limit;
    let own_ns = record.own_time_ns(item).map(|time_ns| if is_shared { whole_milliseconds(time_ns) } else { time_ns });
    let time_ns = own_ns.map_or(arrival_ns, |time_ns| distinct(time_ns, item));
    point.write(config, &measurement.of(item.route()), time_ns, out)
}

pub fn whole_milliseconds(time_ns: i64) -> i64 {
    time_ns / MILLISECOND_NS * MILLISECOND_NS
}

/// Returns the sum that fits a sampled timer's count. The row has that of the received values, as in statsd.
fn scaled_sum(record: &Record<'_>, count: i64) -> Option<f64> {
    let (sum, scaled) = (record.number("sum")?, record.number("mean")? * count as f64);
    // Without sampling, the two differ only by rounding, and the row's sum is the exact one.
    ((scaled - sum).abs() > sum.abs() * 1e-12).then(|| scaled.clamp(f64::MIN, f64::MAX))
}

/// Fills the unused digits of a time from the event's offset. Points with the same tags would otherwise replace each other.
/// Each log starts counting at another number, because the nodes of a cluster flush at the same time with equal offsets.
fn distinct(time_ns: i64, item: &Item<'_>) -> i64 {
    let unit_ns = [MILLISECOND_NS, 1000].into_iter().find(|unit_ns| time_ns % unit_ns == 0).unwrap_or(1);
    time_ns.saturating_add((item.offset().wrapping_add(xxh3_64(item.log.as_bytes())) % unit_ns.unsigned_abs()) as i64)
}

fn append_statsd(
    config: &InfluxTarget,
    record: &Record<'_>,
    row: &StatsdRow<'_>,
    time_ns: i64,
    remainders: &mut Remainders,
    out: &mut String,
) -> Result<(), String> {
    let ((name, tags), mut point) = (split_tags(row.name, row.tags), Point::default());
    point.tags.extend(record.text("source").map(|source| ("source", source)));
    point.tags.extend(tags.map(|(key, value)| (key, if value.is_empty() { "true" } else { value })));
    point.tags.insert("metric_type", if row.kind == "timer" { "timing" } else { row.kind });
    let is_float = row.kind == "gauge" || (row.kind == "counter" && config.float_counters);
    let count = (!is_float).then(|| remainders.round((&name, &point.tags), row.value));
    match count {
        Some(count) => point.field(if row.kind == "timer" { "count" } else { "value" }, format_args!("{count}i")),
        None => point.field("value", row.value),
    }
    for (field, value) in record.0.iter().filter(|(_, value)| row.kind == "timer" && value.number().is_some()) {
        let key = match (field.as_str(), percentile_of(field)) {
            ("min", _) => "lower",
            ("max", _) => "upper",
            ("std", _) => "stddev",
            ("mean" | "median" | "sum", _) => field,
            (_, Some(percentile)) => &format!("{}_percentile", percentile.replace('_', ".")),
            _ => continue,
        };
        match count.filter(|_| key == "sum").and_then(|count| scaled_sum(record, count)) {
            Some(sum) => point.field(key, sum),
            None => point.field(key, value.text()),
        }
    }
    point.write(config, &name.replace('.', &config.separator), time_ns, out)
}

#[derive(Default)]
struct Point<'a> {
    tags: BTreeMap<&'a str, &'a str>,
    /// The fields so far, each after a comma.
    fields: String,
}

impl<'a> Point<'a> {
    fn field(&mut self, key: &str, value: impl Display) {
        if !is_blank(key) {
            self.fields.push(',');
            push_key(&mut self.fields, key);
            // Writing to a string cannot fail.
            let _ = write!(self.fields, "={value}");
        }
    }

    fn write(
        mut self,
        config: &'a InfluxTarget,
        measurement: &str,
        time_ns: i64,
        out: &mut String,
    ) -> Result<(), String> {
        // The server would skip such a line as a comment, and report success.
        if is_blank(measurement) || measurement.starts_with(['#', '\0']) {
            return Err("the measurement is empty or starts with `#`".to_owned());
        }
        let fields = self.fields.strip_prefix(',').ok_or("the record has no field to write; see `values`")?;
        self.tags.retain(|key, value| !is_blank(key) && !is_blank(value));
        config.add_tags.iter().for_each(|(key, value)| _ = self.tags.entry(key).or_insert(value));
        push_escaped(out, measurement, ", ");
        self.tags.iter().for_each(|(key, value)| push_tag(out, key, value));
        let _ = writeln!(out, " {fields} {time_ns}");
        Ok(())
    }
}

/// Returns whether nothing would remain of a name.
fn is_blank(text: &str) -> bool {
    text.bytes().all(|byte| byte == b'\\')
}

pub fn push_tag(out: &mut String, key: &str, value: &str) {
    out.push(',');
    push_key(out, key);
    out.push('=');
    push_escaped(out, value, ",= ");
}

/// Appends the key of a tag or field. InfluxDB refuses or drops those that it reserves.
fn push_key(out: &mut String, key: &str) {
    push_escaped(out, key, ",= ");
    out.extend(["time", "_field", "_measurement"].contains(&key).then_some('_'));
}

/// Appends a name or a tag's value. The protocol cannot express a line break, or a backslash before a separator.
fn push_escaped(out: &mut String, text: &str, separators: &str) {
    for letter in text.trim_end_matches('\\').chars() {
        match letter {
            '\n' | '\r' | '\t' => out.extend(letter.escape_default()),
            _ if separators.contains(letter) => {
                out.truncate(out.trim_end_matches('\\').len());
                out.extend(['\\', letter]);
            }
            _ => out.push(letter),
        }
    }
}
