//! Turns events into Graphite's lines. statsd rows follow `backends/graphite.js` of the reference statsd.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex};

use eventstream_text::throttle::Throttle;
use foldhash::HashMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::merge::{Amount, Merge, Merger, Row, Rule};
use super::record::{Record, SECOND_NS, StatsdRow, percentile_of};
use crate::config::{Added, GraphiteTarget, Shape};
use crate::item::Item;
use crate::sync::lock;
use crate::template::{Names, Naming, Source, Template};

const LOG_TARGET: &str = "eventstream_gateway::target::metrics::windows";

pub struct Paths {
    config: Arc<GraphiteTarget>,
    names: Names,
    /// The fields in `name` and `tags`, which are not values by default.
    keys: Vec<String>,
    /// The rules of the keys, and of the fields that the bridge's shape creates.
    rules: HashMap<String, Rule>,
    pub merger: Arc<Mutex<Merger>>,
    connection: u32,
    /// The rows from before this time may have gone to an earlier process.
    created_ns: i64,
    /// Number of events with a point that may be wrong, until the reader takes it.
    pub incomplete_count: u64,
    incomplete_log: Throttle<60>,
}

/// Writes the points of one event.
struct Lines<'a> {
    record: &'a Record<'a>,
    /// The values that those of the whole flush have replaced.
    own: &'a Record<'a>,
    merge: Merge<'a>,
    time_s: i64,
    out: &'a mut String,
}

impl Lines<'_> {
    /// Appends the line for a field, if that is a number.
    fn push<'p>(&mut self, path: impl IntoIterator<Item = &'p str>, field: &str, rule: Rule) {
        let Some((value, text)) = self.record.0.get(field).and_then(|it| Some((it.number()?, it.text()))) else {
            return;
        };
        let start = self.out.len();
        self.out.extend(path);
        let Some(merged) = self.merge.add(&self.out[start..], rule, Amount { value, own: self.own.number(field) })
        else {
            return self.out.truncate(start);
        };
        // Writing to a string cannot fail.
        let _ = match merged == value {
            true => writeln!(self.out, " {text} {}", self.time_s),
            false => writeln!(self.out, " {merged} {}", self.time_s),
        };
    }
}

fn statsd_rule(kind: &str, field: &str) -> Rule {
    match (kind, field) {
        (_, "interval") => Rule::Constant,
        ("gauge", _) => Rule::Gauge,
        ("set", _) => Rule::Distinct,
        (_, "value" | "count" | "sum" | "sum_squares") => Rule::Sum,
        (_, "min") => Rule::Min,
        (_, "max") => Rule::Max,
        (_, "mean") => Rule::Mean,
        _ => Rule::Single,
    }
}

fn summary_rule(field: &str) -> Rule {
    match field.split_once('_') {
        Some(("min", _)) => Rule::Min,
        Some(("max", _) | ("error", "bound")) => Rule::Max,
        Some(("distinct", _)) => Rule::Distinct,
        _ => Rule::Sum,
    }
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
    pub fn new(config: &Arc<GraphiteTarget>, shape: &Shape, merger: &Arc<Mutex<Merger>>) -> Self {
        let sources = config.name.iter().flat_map(Template::fields).flat_map(|placeholder| &placeholder.alternatives);
        let in_name = sources.filter_map(|(source, _)| if let Source::Field(key) = source { Some(key) } else { None });
        let keys = Vec::from_iter(in_name.chain(&config.tags).cloned());
        let renamed = shape.rename.iter().map(|(from, to)| (to.clone(), summary_rule(from)));
        let rule_of = |value: &Added| if matches!(value, Added::Constant(_)) { Rule::Constant } else { Rule::Single };
        let added = shape.add.iter().map(|(name, value)| (name.clone(), rule_of(value)));
        Self {
            config: config.clone(),
            names: Names::new(Naming::Graphite),
            rules: renamed.chain(added).chain(keys.iter().map(|key| (key.clone(), Rule::Constant))).collect(),
            keys,
            merger: merger.clone(),
            connection: lock(merger).add_connection(),
            created_ns: jiff::Timestamp::now().as_nanosecond() as i64,
            incomplete_count: 0,
            incomplete_log: Throttle::default(),
        }
    }

    /// Appends an event's lines, or returns why it has none.
    pub fn append(&mut self, item: &Item<'_>, out: &mut String) -> Result<(), String> {
        let mut record = Record::parse(item).ok_or("the payload is not a JSON object")?;
        let own = if record.statsd().is_some() { record.use_whole_flush() } else { Record::default() };
        let (row, config, merger) = (self.describe(item, &record, &own), self.config.clone(), self.merger.clone());
        if !item.shaped.other_series.is_empty() {
            record.merge_into_other(&config.tags);
        }
        let mut merger = lock(&merger);
        let mut lines = Lines { record: &record, own: &own, merge: merger.start(item, row), time_s: row.time_s, out };
        match (&config.name, record.statsd()) {
            (Some(name), statsd) => self.append_record(name, item, statsd.map(|row| row.kind), &mut lines)?,
            (None, Some(statsd)) => self.append_statsd(&statsd, &mut lines),
            (None, None) => return Err("the payload is not a statsd row; for other records, set `name`".to_owned()),
        }
        self.incomplete_count += u64::from(lines.merge.doubt.is_some());
        if let Some((path, doubt)) = lines.merge.doubt.filter(|_| self.incomplete_log.allows()) {
            let (topic, time) = (item.event.topic, row.time_s);
            tracing::warn!(target: LOG_TARGET, topic, path, time, "a point in Graphite may be wrong: {doubt}");
        }
        Ok(())
    }

    fn describe(&self, item: &Item<'_>, record: &Record<'_>, own: &Record<'_>) -> Row {
        let (statsd, has) = (record.statsd(), |name| record.0.contains_key(name));
        let time_ns = match &statsd {
            Some(row) if self.config.name.is_none() => flush_end_ns(record, row),
            _ => point_time_ns(item, record),
        };
        let plain = Row {
            time_s: time_ns.div_euclid(SECOND_NS),
            connection: self.connection,
            interval_ns: interval_ns(record),
            is_partial: ["partial", "whole_start", "whole_end", "continues"].into_iter().any(has),
            ..Row::default()
        };
        match statsd {
            Some(row) => Row {
                series: [item.event.topic, record.text("source").unwrap_or_default(), row.name, row.tags, row.kind]
                    .iter()
                    .fold(self.connection.into(), |hash, text| xxh3_64_with_seed(text.as_bytes(), hash)),
                window_ns: [row.start_ns, row.end_ns],
                is_cut: row.end_ns != flush_end_ns(record, &row),
                is_unaligned: plain.is_partial && !has("interval"),
                is_cumulative: !own.0.is_empty(),
                weight: Amount { value: record.number("count").unwrap_or(0.0), own: own.number("count") },
                ..plain
            },
            None if record.is_summary_row(item) => Row {
                window_ns: ["start", "end"].map(|name| record.time_ns(name).unwrap_or(time_ns)),
                is_cut: has("whole_end"),
                // The rest of a window that was open at a restart can well be its larger part.
                is_late: has("continues") && !(has("whole_start") && record.time_ns("end") > Some(self.created_ns)),
                needs_first_part: (has("whole_start") || has("continues"))
                    && record.time_ns("start") < Some(self.created_ns),
                ..plain
            },
            None => plain,
        }
    }

    fn append_statsd(&self, row: &StatsdRow<'_>, lines: &mut Lines<'_>) {
        // statsd compares tags in the order in which they were sent, and Graphite sorts them.
        let tags = row.tags.split(',').filter(|tag| !tag.is_empty());
        let tags: String = tags.map(|tag| format!(";{}", tag.replace(';', "_").replacen(':', "=", 1))).collect();
        let key = with_valid_tags(sanitized(&[row.name, &tags].concat()));
        let (config, (name, tags)) = (&*self.config, key.split_at(key.find(';').unwrap_or(key.len())));
        let (prefix, default) = match row.kind {
            "counter" => (&config.prefix_counter, if config.legacy_namespace { "" } else { "counters" }),
            "gauge" => (&config.prefix_gauge, "gauges"),
            "timer" => (&config.prefix_timer, "timers"),
            _ => (&config.prefix_set, "sets"),
        };
        let namespace = [config.global_prefix.as_deref().unwrap_or("stats"), prefix.as_deref().unwrap_or(default)];
        let record = lines.record;
        let mut line = |namespace: [&str; 2], statistic: &str, field: &str, rule| {
            let first = namespace.into_iter().filter(|level| !level.is_empty()).flat_map(|level| [level, "."]);
            let last = [statistic, config.global_suffix.as_deref().unwrap_or_default()];
            let last = last.into_iter().filter(|level| !level.is_empty()).flat_map(|level| [".", level]);
            lines.push(first.chain([name]).chain(last).chain([tags]), field, rule);
        };
        match row.kind {
            "counter" => {
                line(namespace, if config.legacy_namespace { "" } else { "rate" }, "value", Rule::Rate);
                match (config.flush_counts, config.legacy_namespace) {
                    (true, true) => line(["stats_counts", ""], "", "value", Rule::Sum),
                    (true, false) => line(namespace, "count", "value", Rule::Sum),
                    (false, _) => {}
                }
            }
            "gauge" => line(namespace, "", "value", Rule::Gauge),
            "set" => line(namespace, "count", "value", Rule::Distinct),
            kind => {
                line(namespace, "count", "count", Rule::Sum);
                line(namespace, "count_ps", "count", Rule::Rate);
                for field in record.0.keys() {
                    timer_statistic(record, field)
                        .inspect(|name| line(namespace, name, field, statsd_rule(kind, field)));
                }
            }
        }
    }

    /// `kind` is the type of a statsd row.
    fn append_record(
        &mut self,
        name: &Template,
        item: &Item<'_>,
        kind: Option<&str>,
        lines: &mut Lines<'_>,
    ) -> Result<(), String> {
        let (GraphiteTarget { values, tags, .. }, record) = (&*self.config, lines.record);
        let is_row = record.is_summary_row(item);
        // By default, only partial statsd rows have `interval`. A restart must not create a series for each metric.
        let is_partial = kind.is_some() && record.0.contains_key("partial");
        let is_value = |field: &String| !(self.keys.contains(field) || is_partial && field == "interval");
        let tag = |key: &String| {
            let value = record.text(key).filter(|value| !value.is_empty())?;
            // Graphite reserves the tag `name` for the path.
            Some(format!(";{}={}", if key == "name" { "_name".into() } else { plain(key, "") }, plain(value, ":/@")))
        };
        let path = self.names.of(name, item.route());
        let tags = String::from_iter(tags.iter().filter_map(tag));
        let mut has_value = false;
        for (field, _) in record.0.iter().filter(|(field, value)| !field.is_empty() && value.number().is_some()) {
            if values.contains(field) || (values.is_empty() && is_value(field)) {
                let rule = match (kind, self.rules.get(field)) {
                    (_, Some(Rule::Constant)) => Rule::Constant,
                    (Some(kind), _) => statsd_rule(kind, field),
                    (None, rule) if is_row => rule.copied().unwrap_or_else(|| summary_rule(field)),
                    (None, _) => Rule::Single,
                };
                lines.push([path, ".", &plain(field, ""), &tags], field, rule);
                has_value = true;
            }
        }
        if has_value { Ok(()) } else { Err("the record has no number to write; see `values`".to_owned()) }
    }
}

/// Returns the time of a record's points. All parts of a window get that of the whole, because Graphite rounds down, and
/// the end of a part would stand for the previous window.
fn point_time_ns(item: &Item<'_>, record: &Record<'_>) -> i64 {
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
