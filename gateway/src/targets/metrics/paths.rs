//! Turns events into Graphite's lines. statsd rows follow `backends/graphite.js` of the reference statsd.

use std::fmt::{Display, Write as _};
use std::sync::Arc;

use foldhash::HashMap;

use super::record::{Record, SECOND_NS, StatsdRow, percentile_of};
use super::windows::Windows;
use crate::config::{GraphiteTarget, Shape};
use crate::item::Item;
use crate::positions::LogPosition;
use crate::template::{Names, Naming, Source, Template};

/// Time for which the count of a flush is kept after that flush, in case another row belongs to it.
const COUNT_LIFETIME_NS: i64 = 60 * SECOND_NS;

pub struct Paths {
    config: Arc<GraphiteTarget>,
    names: Names,
    /// The fields in `name` and `tags`, which are not values by default.
    keys: Vec<String>,
    pub windows: Windows,
    /// The latest count of each counter, timer and set. Graphite keeps only the last point of an interval, so the counts of
    /// several rows must be added here: those before and after a reload, and those whose names give the same path.
    counts: HashMap<(Option<char>, String), Count>,
    pruned_ns: i64,
}

#[derive(Clone, Copy)]
struct Count {
    time_ns: i64,
    /// The start of the first row that is included.
    start_ns: i64,
    /// The last row that is included, by which a repeated one is recognized.
    position: LogPosition,
    sum: f64,
}

/// Applies statsd's `sanitizeKeyName`.
fn sanitized(text: &str) -> String {
    let (mut key, mut was_space) = (String::with_capacity(text.len()), false);
    for letter in text.chars() {
        let is_repeated = std::mem::replace(&mut was_space, letter.is_whitespace());
        key.extend(match letter {
            _ if letter.is_whitespace() => (!is_repeated).then_some('_'),
            '/' => Some('-'),
            _ => (letter.is_ascii_alphanumeric() || "_-.;=".contains(letter)).then_some(letter),
        });
    }
    key
}

/// Repairs the tags that statsd passes on, but carbon's `TaggedSeries` cannot parse or replaces with the path.
fn with_valid_tags(key: String) -> String {
    let Some((name, tags)) = key.split_once(';') else { return key };
    let mut valid = name.to_owned();
    for tag in tags.split(';').filter(|tag| !tag.is_empty()) {
        let (tag, value) = tag.split_once('=').unwrap_or((tag, "true"));
        let prefix = if matches!(tag, "" | "name") { ";_" } else { ";" };
        valid.extend([prefix, tag, "=", if value.is_empty() { "_" } else { value }]);
    }
    valid
}

impl Paths {
    pub fn new(config: &Arc<GraphiteTarget>, shape: &Shape) -> Self {
        let sources = config.name.iter().flat_map(Template::fields).flat_map(|placeholder| &placeholder.alternatives);
        let in_name = sources.filter_map(|(source, _)| if let Source::Field(key) = source { Some(key) } else { None });
        let (names, keys) = (Names::new(Naming::Graphite), in_name.chain(&config.tags).cloned().collect());
        Self {
            config: config.clone(),
            names,
            keys,
            windows: Windows::new(shape),
            counts: HashMap::default(),
            pruned_ns: 0,
        }
    }

    /// Appends an event's lines, or returns why it has none.
    pub fn append(&mut self, item: &Item, out: &mut String) -> Result<(), String> {
        let (mut record, config) =
            (Record::parse(item).ok_or("the payload is not a JSON object")?, self.config.clone());
        if !item.shaped.other_series.is_empty() {
            record.merge_into_other(&config.tags);
        }
        let own = record.statsd().map(|row| row.value);
        if own.is_some() {
            record.use_whole_flush();
        }
        if let Some(name) = &config.name {
            return self.append_record(name, item, &record, out);
        }
        let (row, own) =
            record.statsd().zip(own).ok_or("the payload is not a statsd row; for other records, set `name`")?;
        self.append_statsd(item, &record, (&row, own), out);
        Ok(())
    }

    /// `row` has the value of the whole flush, and `own` is the part of it that is not in an earlier row.
    fn append_statsd(&mut self, item: &Item, record: &Record<'_>, (row, own): (&StatsdRow<'_>, f64), out: &mut String) {
        // A window that is cut short still stands for a whole flush, and a stall extends one.
        let time_ns = flush_end_ns(record, row);
        let seconds = row.end_ns.saturating_sub(row.start_ns).max(interval_ns(record)) as f64 / 1e9;
        // statsd compares tags in the order in which they were sent, and Graphite sorts them.
        let tags = row.tags.split(',').filter(|tag| !tag.is_empty());
        let tags: String = tags.map(|tag| format!(";{}", tag.replace(';', "_").replacen(':', "=", 1))).collect();
        let key = with_valid_tags(sanitized(&[row.name, &tags].concat()));
        let value = match row.kind {
            "gauge" => row.value,
            _ => self.count(key.clone(), time_ns, item.position(), (row, own)),
        };
        let (config, (name, tags)) = (&*self.config, key.split_at(key.find(';').unwrap_or(key.len())));
        let (prefix, default) = match row.kind {
            "counter" => (&config.prefix_counter, if config.legacy_namespace { "" } else { "counters" }),
            "gauge" => (&config.prefix_gauge, "gauges"),
            "timer" => (&config.prefix_timer, "timers"),
            _ => (&config.prefix_set, "sets"),
        };
        let namespace = [config.global_prefix.as_deref().unwrap_or("stats"), prefix.as_deref().unwrap_or(default)];
        let mut line = |namespace: [&str; 2], statistic: &str, value: &dyn Display| {
            out.extend(namespace.into_iter().filter(|level| !level.is_empty()).flat_map(|level| [level, "."]));
            out.push_str(name);
            let last = [statistic, config.global_suffix.as_deref().unwrap_or_default()];
            out.extend(last.into_iter().filter(|level| !level.is_empty()).flat_map(|level| [".", level]));
            // Writing to a string cannot fail.
            let _ = writeln!(out, "{tags} {value} {}", time_ns.div_euclid(SECOND_NS));
        };
        let rate = (value / seconds).clamp(f64::MIN, f64::MAX);
        match row.kind {
            "counter" => {
                line(namespace, if config.legacy_namespace { "" } else { "rate" }, &rate);
                match (config.flush_counts, config.legacy_namespace) {
                    (true, true) => line(["stats_counts", ""], "", &value),
                    (true, false) => line(namespace, "count", &value),
                    (false, _) => {}
                }
            }
            "gauge" => line(namespace, "", &value),
            "set" => line(namespace, "count", &value),
            _ => {
                line(namespace, "count", &value);
                line(namespace, "count_ps", &rate);
                for (field, value) in record.0.iter().filter(|(_, value)| value.number().is_some()) {
                    timer_statistic(record, field).inspect(|statistic| line(namespace, statistic, &value.text()));
                }
            }
        }
    }

    /// Returns the sum of all rows so far for a key and a time, or the largest set.
    fn count(&mut self, key: String, time_ns: i64, position: LogPosition, (row, own): (&StatsdRow<'_>, f64)) -> f64 {
        if time_ns.abs_diff(self.pruned_ns) > COUNT_LIFETIME_NS.unsigned_abs() {
            self.counts.retain(|_, count| count.time_ns >= time_ns.saturating_sub(COUNT_LIFETIME_NS));
            self.pruned_ns = time_ns;
        }
        let first = Count { time_ns, start_ns: row.start_ns, position, sum: row.value };
        let count = self.counts.entry((row.kind.chars().next(), key)).or_insert(first);
        if count.time_ns != time_ns {
            *count = first;
        } else if row.kind == "set" {
            count.sum = count.sum.max(row.value);
        } else if count.position < position {
            // The earlier parts of the flush are already included, unless this process has started since.
            let value = if count.start_ns == row.start_ns { row.value } else { own };
            (count.position, count.sum) = (position, (count.sum + value).clamp(f64::MIN, f64::MAX));
        }
        count.sum
    }

    fn append_record(
        &mut self,
        name: &Template,
        item: &Item,
        record: &Record<'_>,
        out: &mut String,
    ) -> Result<(), String> {
        let GraphiteTarget { values, tags, .. } = &*self.config;
        let seconds = point_time_ns(item, record).div_euclid(SECOND_NS);
        let lacks_key =
            record.0.contains_key("end") && self.keys.iter().any(|key| record.text(key).is_none_or(str::is_empty));
        let mut part = self.windows.part(item, record, seconds, lacks_key);
        let tag = |key: &String| {
            let value = record.text(key).filter(|value| !value.is_empty())?;
            // Graphite reserves the tag `name` for the path.
            Some(format!(";{}={}", if key == "name" { "_name".into() } else { plain(key, "") }, plain(value, ":/@")))
        };
        let (path, tags, start) =
            (self.names.of(name, item.route()), String::from_iter(tags.iter().filter_map(tag)), out.len());
        for (field, value) in record.0.iter().filter(|(field, value)| !field.is_empty() && value.number().is_some()) {
            if values.contains(field) || (values.is_empty() && !self.keys.contains(field)) {
                let series = format!("{path}.{}{tags}", plain(field, ""));
                let _ = match part.as_mut().and_then(|part| part.merge(&series, field, value.number()?)) {
                    Some(merged) => writeln!(out, "{series} {merged} {seconds}"),
                    None => writeln!(out, "{series} {} {seconds}", value.text()),
                };
            }
        }
        if out.len() > start { Ok(()) } else { Err("the record has no number to write; see `values`".to_owned()) }
    }
}

/// Returns the time of a record's points. All parts of a window get that of the whole, because Graphite rounds down, and
/// the end of a part would stand for the previous window.
fn point_time_ns(item: &Item, record: &Record<'_>) -> i64 {
    let own_ns = record.own_time_ns(item);
    let whole_ns = match own_ns {
        Some(_) if own_ns == record.time_ns("start") => record.time_ns("whole_start"),
        Some(_) if own_ns != record.time_ns("end") && record.0.contains_key("end") => None,
        _ => record.time_ns("whole_end").or_else(|| Some(flush_end_ns(record, &record.statsd()?))),
    };
    whole_ns.or(own_ns).unwrap_or(item.event.received_time_ns as i64)
}

fn interval_ns(record: &Record<'_>) -> i64 {
    record.number("interval").map_or(0, |seconds| (seconds * 1e9).round() as i64).max(1)
}

/// Returns the time at which the flush of a statsd row was due.
fn flush_end_ns(record: &Record<'_>, row: &StatsdRow<'_>) -> i64 {
    row.end_ns.saturating_add(row.end_ns.saturating_neg().rem_euclid(interval_ns(record)))
}

/// Replaces the characters that have a meaning in Graphite with `_`, except for those in `allowed`.
fn plain(text: &str, allowed: &str) -> String {
    text.replace(
        |letter: char| !(letter.is_ascii_alphanumeric() || ".-".contains(letter) || allowed.contains(letter)),
        "_",
    )
}

/// Returns statsd's name for a field of a timer's row. statsd omits a percentile that has no values.
fn timer_statistic(record: &Record<'_>, field: &str) -> Option<String> {
    let (statistic, percentile) = match (field, percentile_of(field)) {
        ("min", _) => return Some("lower".to_owned()),
        ("max", _) => return Some("upper".to_owned()),
        ("sum" | "mean" | "median" | "std" | "sum_squares", _) => return Some(field.to_owned()),
        (_, Some(percentile)) => ("upper_", percentile),
        _ => ["count_", "mean_", "sum_squares_", "sum_"]
            .into_iter()
            .find_map(|name| Some((name, field.strip_prefix(name)?)))?,
    };
    let is_number = percentile.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_');
    (is_number && record.number(&format!("count_{percentile}")) != Some(0.0)).then(|| [statistic, percentile].concat())
}
