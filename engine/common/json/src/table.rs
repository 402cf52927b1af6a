//! Lays out events and rows as a table or as CSV. The columns are chosen from the first records.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use eventstream_client::Event;
use eventstream_record::template::Conversion;
use eventstream_record::{CALCULATED_FIELDS, calculated_field};
use eventstream_text::escape::escaped;
use serde_json::{Map, Value};

/// The columns of a table whose events all have the first of these fields: syslog messages, and flows.
const PRESETS: [(&[&str], &[&str]); 2] = [
    (&["severity", "message"], &["hostname", "app", "severity", "message"]),
    (
        &["format", "exporter"],
        &["src_addr", "src_port", "dst_addr", "dst_port", "protocol", "bytes", "packets", "sampling_rate"],
    ),
];
const REVERSE_FIELDS: [&str; 4] = ["reverse_bytes", "reverse_packets", "reverse_bits_per_s", "reverse_packets_per_s"];
/// Maximum number of fields that become CSV columns without `--fields`.
const CSV_FIELDS_MAX: usize = 64;
/// Maximum width to which cells are padded. A longer cell is not cut, and shifts the rest of its line.
const WIDTH_MAX: usize = 40;
const BAR_WIDTH: f64 = 40.0;
/// Number of records that are held back to choose the columns and their widths.
pub const SAMPLE_RECORDS: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    Table,
    Csv { is_terminal: bool },
}

/// An event or a row.
pub struct Record {
    event: Option<Event>,
    /// `None` if the payload is not a JSON object.
    fields: Option<Map<String, Value>>,
}

impl Record {
    pub fn of_event(event: Event) -> Self {
        Self { fields: serde_json::from_slice(&event.payload).ok(), event: Some(event) }
    }

    /// Adds those of `names` that a search calculates, such as a flow's `duration`. A rate is added for both directions.
    pub fn with_calculated<'a>(mut self, names: impl IntoIterator<Item = &'a String>) -> Self {
        let (Some(event), Some(fields)) = (&self.event, &mut self.fields) else { return self };
        for name in names.into_iter().filter(|name| CALCULATED_FIELDS.contains(&name.as_str())) {
            let reverse = name.ends_with("_per_s").then(|| (format!("reverse_{name}"), true));
            for (key, is_reverse) in [(name.clone(), false)].into_iter().chain(reverse) {
                if let Some(value) = calculated_field(name, is_reverse, &event.payload) {
                    let rounded = (value * 1e3).round() / 1e3;
                    let shown = if name == "service_port" { Value::from(value as u64) } else { Value::from(rounded) };
                    fields.entry(key).or_insert(shown);
                }
            }
        }
        self
    }

    /// Returns the fields, unless the payload is not a JSON object.
    pub fn into_fields(self) -> Option<Map<String, Value>> {
        self.fields
    }

    pub fn of_row(row: Map<String, Value>) -> Self {
        Self { event: None, fields: Some(row) }
    }

    /// Looks up a field by its name or its dotted path.
    fn get(&self, name: &str) -> Option<&Value> {
        let fields = self.fields.as_ref()?;
        let (first, rest) = name.split_once('.').unwrap_or((name, ""));
        let nested = || rest.split('.').try_fold(fields.get(first)?, |value, key| value.get(key));
        fields.get(name).or_else(nested).filter(|value| !value.is_null())
    }
}

/// Formats a time as RFC 3339 in UTC, with milliseconds.
pub fn time_text(time_ns: u64) -> impl std::fmt::Display {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(time_ns))
}

enum Source {
    Time,
    Topic,
    Field,
    /// A grouping field. It is shown as `(other)` in the row that combines the remaining groups.
    Key,
    Payload,
    /// The payload, if it has more than the listed fields.
    Remainder(BTreeSet<String>),
    /// A bar for `count`, which has its full length at this value, and the mark of a partial interval.
    Bar(f64),
}

struct Column {
    name: String,
    /// The header, which differs from the name if that is taken.
    title: String,
    source: Source,
    width: usize,
    is_number: bool,
}

pub struct Columns {
    style: Style,
    columns: Vec<Column>,
}

impl Columns {
    pub fn for_events(style: Style, fields: &[String], sample: &[Record]) -> Self {
        let mut columns = vec![("received", Source::Time), ("topic", Source::Topic)];
        let all_have = |name: &&str| sample.iter().all(|record| record.get(name).is_some());
        if !fields.is_empty() {
            columns.extend(fields.iter().map(|name| (name.as_str(), Source::Field)));
        } else if style != Style::Table {
            let names: BTreeSet<&String> =
                sample.iter().flat_map(|record| &record.fields).flat_map(Map::keys).collect();
            let names = names.iter().copied().take(CSV_FIELDS_MAX);
            columns.extend(names.clone().map(|name| (name.as_str(), Source::Field)));
            columns.push(("payload", Source::Remainder(names.cloned().collect())));
        } else if let Some((_, names)) = PRESETS.iter().find(|(required, _)| required.iter().all(all_have)) {
            let any_has =
                |name: &&str| names.contains(&"bytes") && sample.iter().any(|record| record.get(name).is_some());
            let optional = CALCULATED_FIELDS.into_iter().chain(REVERSE_FIELDS).filter(any_has);
            columns.extend(names.iter().copied().chain(optional).map(|name| (name, Source::Field)));
        } else {
            columns.push(("payload", Source::Payload));
        }
        Self::new(style, columns, sample)
    }

    pub fn for_rows(style: Style, keys: &[String], is_histogram: bool, sample: &[Record]) -> Self {
        let is_grouped = keys.first().is_some_and(|key| key != "count");
        let mut columns = Vec::from_iter(is_histogram.then_some(("start", Source::Field)));
        let source =
            |index| if index == 0 && is_grouped && style == Style::Table { Source::Key } else { Source::Field };
        columns.extend(keys.iter().enumerate().map(|(index, key)| (key.as_str(), source(index))));
        match style {
            Style::Csv { .. } => {
                columns.extend(is_grouped.then_some(("other", Source::Field)));
                columns.extend(is_histogram.then_some(("partial", Source::Field)));
            }
            Style::Table if is_histogram => {
                let counts = sample.iter().filter_map(|record| record.get("count")?.as_f64());
                columns.push(("", Source::Bar(counts.fold(1.0, f64::max))));
            }
            Style::Table => {}
        }
        Self::new(style, columns, sample)
    }

    fn new(style: Style, sources: Vec<(&str, Source)>, sample: &[Record]) -> Self {
        // A sender's field must not take the header of the real time or topic, nor that of another field.
        let is_field = |source: &Source| matches!(source, Source::Field | Source::Key);
        let mut titles: BTreeSet<String> =
            sources.iter().filter(|(_, source)| !is_field(source)).map(|(name, _)| (*name).to_owned()).collect();
        let measure = |(name, source): (&str, Source)| {
            let mut title = name.to_owned();
            while is_field(&source) && !titles.insert(title.clone()) {
                title.insert_str(0, "payload.");
            }
            let mut column = Column { name: name.to_owned(), title: title.clone(), source, width: 0, is_number: false };
            let cells: Vec<_> = sample.iter().map(|record| column.cell(record, style)).collect();
            let widths = cells.iter().map(|(text, _)| escaped(text.as_bytes()).chars().count().min(WIDTH_MAX));
            (column.width, column.is_number) =
                (widths.fold(title.chars().count(), usize::max), cells.iter().any(|(_, is_number)| *is_number));
            column
        };
        Self { style, columns: sources.into_iter().map(measure).collect() }
    }

    pub fn header(&self) -> String {
        self.join(|column| (column.title.as_str().into(), false))
    }

    pub fn line(&self, record: &Record) -> String {
        let line = self.join(|column| column.cell(record, self.style));
        // An event that has none of the columns' fields must not appear empty.
        let is_shown = |column: &Column| match column.source {
            Source::Time | Source::Topic => false,
            Source::Field => record.get(&column.name).is_some(),
            _ => true,
        };
        match &record.event {
            Some(event) if self.style == Style::Table && !self.columns.iter().any(is_shown) => {
                format!("{line}  {}", escaped(&event.payload))
            }
            _ => line,
        }
    }

    fn join<'a>(&'a self, cell: impl Fn(&'a Column) -> (Cow<'a, str>, bool)) -> String {
        let cells = self.columns.iter().map(|column| {
            let ((text, is_number), width) = (cell(column), column.width);
            match self.style {
                Style::Csv { is_terminal: true } => csv_cell(&escaped(text.as_bytes()), is_number),
                Style::Csv { is_terminal: false } => csv_cell(&text, is_number),
                Style::Table if column.is_number => format!("{:>width$}", escaped(text.as_bytes())),
                Style::Table => format!("{:<width$}", escaped(text.as_bytes())),
            }
        });
        match self.style {
            Style::Table => cells.collect::<Vec<_>>().join("  ").trim_end().to_owned(),
            Style::Csv { .. } => cells.collect::<Vec<_>>().join(","),
        }
    }
}

impl Column {
    /// Returns the text of a cell, and whether it is a number.
    fn cell<'a>(&self, record: &'a Record, style: Style) -> (Cow<'a, str>, bool) {
        let payload =
            |event: &'a Event| str::from_utf8(&event.payload).map_or_else(|_| escaped(&event.payload), Cow::from);
        let has_only = |names: &BTreeSet<String>| {
            record.fields.as_ref().is_some_and(|fields| fields.keys().all(|name| names.contains(name)))
        };
        let text = match (&self.source, &record.event) {
            (Source::Time, Some(event)) => time_text(event.received_time_ns).to_string().into(),
            (Source::Topic, Some(event)) => event.topic.as_str().into(),
            (Source::Remainder(names), _) if has_only(names) => "".into(),
            (Source::Payload | Source::Remainder(_), Some(event)) => payload(event),
            (Source::Key, _) if record.get("other").is_some() => "(other)".into(),
            (Source::Bar(full), _) => {
                let count = record.get("count").and_then(Value::as_f64).unwrap_or_default();
                let bar = "█".repeat((BAR_WIDTH * (count / full).min(1.0)).ceil() as usize);
                (bar + record.get("partial").map_or("", |_| " (partial)")).into()
            }
            _ => match record.get(&self.name) {
                None => "".into(),
                Some(Value::String(text)) => text.as_str().into(),
                Some(value) => {
                    let severity = value.as_u64().filter(|_| style == Style::Table && self.name == "severity");
                    match severity.and_then(|severity| Conversion::SeverityName.name_of(severity as usize)) {
                        Some(name) => name.into(),
                        None => return (value.to_string().into(), value.is_number()),
                    }
                }
            },
        };
        (text, false)
    }
}

fn csv_cell(text: &str, is_number: bool) -> String {
    let mut cell = Vec::from(text);
    eventstream_text::csv::finish_cell(&mut cell, 0, !is_number);
    String::from_utf8(cell).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use eventstream_client::{Class, Priority};
    use serde_json::json;

    use super::*;

    fn event(payload: &str) -> Record {
        Record::of_event(Event {
            topic: "=t".into(),
            payload: payload.into(),
            id: None,
            sent_time_ns: None,
            priority: Priority::Medium,
            class: Class::Batch,
            delivery_count: 1,
            node: 0,
            epoch: 1,
            offset: Some(0),
            received_time_ns: 1_500_000_000,
            sub: 0,
        })
    }

    #[test]
    fn csv_has_no_formulas_and_loses_no_fields() {
        let sample = [event(r#"{"@a": " =1+1", "n": -5, "s": "-5,\"x\"\n"}"#)];
        let columns = Columns::for_events(Style::Csv { is_terminal: false }, &[], &sample);
        assert_eq!(columns.header(), "received,topic,'@a,n,s,payload");
        assert_eq!(columns.line(&sample[0]), "1970-01-01T00:00:01.500Z,'=t,' =1+1,-5,\"'-5,\"\"x\"\"\n\",");
        assert!(columns.line(&event(r#"{"n":1,"late":2}"#)).ends_with(r#",,1,,"{""n"":1,""late"":2}""#));
        assert!(columns.line(&event("+raw")).ends_with(",,,,'+raw"));
    }

    #[test]
    fn a_sender_cannot_forge_a_csv_column_or_start_a_cell() {
        let sample = [event(r#"{"topic": "a;=1+1;b\n@c", "payload.topic": 1, "payload": 2}"#)];
        let columns = Columns::for_events(Style::Csv { is_terminal: false }, &[], &sample);
        assert_eq!(columns.header(), "received,topic,payload.payload,payload.topic,payload.payload.topic,payload");
        assert!(columns.line(&sample[0]).ends_with(",2,1,\"a;'=1+1;b\n'@c\","));
    }

    #[test]
    fn a_table_has_the_fields_of_syslog_and_escapes_them() {
        let sample = [event(r#"{"hostname": "web-7", "severity": 3, "message": "a\u001b[2J\nb"}"#)];
        let columns = Columns::for_events(Style::Table, &[], &sample);
        assert_eq!(columns.header(), "received                  topic  hostname  app  severity  message");
        assert_eq!(
            columns.line(&sample[0]),
            r"1970-01-01T00:00:01.500Z  =t     web-7          err       a\u{1b}[2J\nb"
        );
        assert!(columns.line(&event("raw\x07")).ends_with(r"=t  raw\u{7}"));
    }

    #[test]
    fn a_table_of_rows_aligns_numbers_and_names_the_other_row() {
        let rows = [json!({"port": 443, "count": 1200}), json!({"count": 7, "other": true})];
        let sample = rows.map(|row| Record::of_row(row.as_object().unwrap().clone()));
        let columns = Columns::for_rows(Style::Table, &["port".into(), "count".into()], false, &sample);
        assert_eq!(sample.each_ref().map(|row| columns.line(row)), ["    443   1200", "(other)      7"]);
    }
}
