//! Configuration of the changes that a bridge makes to its records.

use std::collections::BTreeMap;
use std::sync::Arc;

use eventstream_decode::zone_database;
use eventstream_settings::{Boolean, Item, Kind, Text, Written, custom, list, map, optional, settings, text_with};
use eventstream_text::yaml::Value;
use jiff::tz::{Offset, TimeZone};

use super::kinds::{STRING, TEMPLATE};
use super::{Format, LineFormat, SYSLOG_FIELDS, Target};
use crate::template::{Part, Placeholder, Template, placeholder};

/// Maximum number of entries in each list of fields.
pub(super) const FIELDS_MAX: usize = 1000;
/// Maximum number of parts in a dotted name.
const DEPTH_MAX: usize = 16;

pub(super) const TIME_ZONE: Text<(String, TimeZone)> =
    text_with("a time zone", |text| Ok((text.to_owned(), time_zone(text)?)), |_| Written::Absent);
const TIME_FIELDS: Text<Placeholder> =
    text_with("a field name", |text| placeholder(text.trim_matches(['{', '}'])), |_| Written::Absent);

settings! {
    #[derive(Clone, Debug)]
    pub struct Shape: Default {
        /// The fields to keep, in addition to renamed and added ones.
        pub keep: Option<Vec<String>> => optional(list(FIELDS_MAX, "fields", STRING)), defaults_to("all");
        /// The fields to remove. Dotted and nested keys are alike: `drop: [http]` removes both `{"http":{"user":1}}`
        /// and `{"http.user":1}`. `drop` also removes a member from a kept or renamed object.
        pub drop: Vec<String> => list(FIELDS_MAX, "fields", STRING);
        /// Fields with their new names.
        pub rename: Vec<(String, String)> => in_order(STRING);
        /// New fields, each with a template, a number or a boolean. They replace fields of the same name. An added
        /// field that is a single placeholder keeps its type; `{payload}` is text.
        pub add: Vec<(String, Added)> => in_order(custom(TEMPLATE, read_added, |_, _| Written::Absent));
        /// Whether a new name such as `host.name` creates nested objects, instead of one key with a dot.
        pub nested: bool = true => Boolean;
        /// A template whose text replaces the whole payload.
        pub text: Option<Template> => optional(TEMPLATE);
        /// Whether HTTP documents wrap the record with its topic and key, and Kafka and NATS messages have these as
        /// headers.
        pub envelope: bool = true => Boolean;
        /// The field with the record's own time, or several with `|` between them, for HTTP, Kafka, Graphite and
        /// InfluxDB targets. A record without a valid one gets its arrival time. statsd rows keep that of their flush.
        pub time: Option<Placeholder> => optional(TIME_FIELDS), defaults_to("the arrival time");
    }
}

/// The value of an added field.
#[derive(Clone, Debug)]
pub enum Added {
    /// The JSON text of a number or a boolean.
    Constant(String),
    Template(Template),
}

fn read_added(template: &Text<Template>, item: &Item<'_>) -> Option<Added> {
    let read = template.read(item, None)?;
    let source = read.to_string();
    Some(match item.value() {
        Value::Boolean(value) => Added::Constant(value.to_string()),
        // JSON has no numbers such as `007` and `0x1F`, so they stay text.
        Value::Integer(_) | Value::Number(_) if source.parse::<serde_json::Number>().is_ok() => Added::Constant(source),
        _ => Added::Template(read),
    })
}

/// Returns the kind of a mapping whose order matters.
pub(super) fn in_order<T: Clone>(kind: impl Kind<T>) -> impl Kind<Vec<(String, T)>> {
    custom(
        map(kind),
        |kind, item| {
            if item.entries().len() > FIELDS_MAX {
                return item.accept(Err(format!("too many fields: the limit is {FIELDS_MAX}")));
            }
            let mut values: BTreeMap<String, T> = kind.read(item, None)?;
            Some(item.entries().iter().filter_map(|entry| values.remove_entry(&*entry.key)).collect())
        },
        |kind, values: &Vec<(String, T)>| kind.write(&values.iter().cloned().collect()),
    )
}

fn time_zone(text: &str) -> Result<TimeZone, String> {
    let offset = || {
        let time_ns = eventstream_record::parse_time(format!("1970-01-01T00:00:00{text}").as_bytes())?;
        Offset::from_seconds((-time_ns / 1_000_000_000) as i32).ok().map(TimeZone::fixed)
    };
    match text {
        "local" => zone_database::local(),
        _ if text.starts_with(['+', '-']) => offset(),
        _ => zone_database::named(text),
    }
    .ok_or_else(|| "expected a name such as Europe/Berlin, an offset such as +05:30, or local".to_owned())
}

impl Shape {
    pub fn changes_fields(&self) -> bool {
        self.keep.is_some() || !self.drop.is_empty() || !self.rename.is_empty() || !self.add.is_empty()
    }

    /// Returns the names of the fields that `rename` and `add` create.
    pub fn new_names(&self) -> impl Iterator<Item = &str> {
        self.rename.iter().map(|(_, to)| &**to).chain(self.add.iter().map(|(name, _)| &**name))
    }

    /// Copies the settings that a target applies itself.
    pub(super) fn configure(&self, target: &mut Target) {
        match target {
            Target::Http(http) => {
                let http = Arc::make_mut(http);
                http.has_envelope = self.envelope;
                http.json |= self.changes_fields() || !self.envelope;
            }
            Target::Kafka(kafka) => Arc::make_mut(kafka).has_envelope = self.envelope,
            Target::Nats(nats) => Arc::make_mut(nats).has_envelope = self.envelope,
            Target::Postgres(postgres) if self.changes_fields() => Arc::make_mut(postgres).json = Some(true),
            Target::Syslog(syslog) => {
                let first_part = self.text.as_ref().and_then(|text| text.parts().first());
                let builds_json = matches!(first_part, Some(Part::Text(text)) if text.trim_start().starts_with('{'));
                Arc::make_mut(syslog).is_shaped = builds_json || self.new_names().any(|name| name == "source");
            }
            _ => {}
        }
    }

    /// Returns a warning if the target would ignore a new field or the time.
    pub(super) fn warning(&self, target: &Target) -> Option<String> {
        let takes_rows = match target {
            Target::Graphite(graphite) => graphite.name.is_none(),
            Target::Influxdb(influx) => influx.measurement.is_none() && self.text.is_none(),
            _ => false,
        };
        if takes_rows && self.time.is_some() {
            let advice = "for other records, set the target's `name` or `measurement`";
            return Some(format!("`time` has no effect on statsd rows and received line protocol; {advice}"));
        }
        let ignored = |known: &[&str]| self.new_names().find(|name| !known.contains(name));
        let (name, advice) = match target {
            Target::Syslog(syslog) if !syslog.raw => (
                ignored(&SYSLOG_FIELDS)?,
                "a decoded syslog record is relayed without it; put it into `message` or `structured_data`, or set \
                 `raw: true` to relay the JSON",
            ),
            Target::Graphite(graphite) if graphite.name.is_none() => (
                ignored(&["name", "tags"])?,
                "statsd rows have no such field; change `name` or `tags`, as in `add: {tags: '{tags},site:a'}`",
            ),
            Target::Influxdb(influx) if influx.measurement.is_none() => {
                (ignored(&["name", "source", "tags"])?, "statsd rows have no such field; use the target's `add_tags`")
            }
            _ => return None,
        };
        Some(format!("the new field `{name}` may have no effect: {advice}"))
    }

    pub(super) fn check(&self, target: &Target) -> Result<(), String> {
        if self.text.is_some() && self.changes_fields() {
            return Err("text: this key replaces the payload, so it excludes keep, drop, rename and add".to_owned());
        }
        match target {
            Target::Http(http) if self.text.is_some() && !self.envelope && http.format != Format::Loki => {
                return Err(
                    "text: with `envelope: false`, the server takes each payload as a JSON object, so it cannot \
                            be a text; remove `envelope: false`, or put the text into a field with `add`"
                        .to_owned(),
                );
            }
            Target::File(_) if self.text.is_some() => {
                return Err("text: a file target formats its own lines; move the template to its `line`".to_owned());
            }
            Target::File(file)
                if self.changes_fields() && !file.all_rules().iter().any(|rule| rule.has_format(LineFormat::Json)) =>
            {
                return Err(
                    "keep, drop, rename and add apply only to files with `format: json`; other formats choose \
                            their fields with `line` or `columns`"
                        .to_owned(),
                );
            }
            Target::Graphite(_) | Target::Http(_) | Target::Influxdb(_) | Target::Kafka(_) => {}
            _ if self.time.is_some() => {
                return Err("time: this target has no timestamp; for a column or a field, use \
                            `add: {time: '{time|received}'}`, and in a path or a line, `{time:%Y-%m-%d}`"
                    .to_owned());
            }
            _ => {}
        }
        let old = self.keep.iter().flatten().chain(&self.drop).chain(self.rename.iter().map(|(from, _)| from));
        for name in old.map(String::as_str).chain(self.new_names()) {
            if name.split('.').any(str::is_empty) || name.split('.').count() > DEPTH_MAX || name.contains(['{', '*']) {
                return Err(format!(
                    "keep, drop, rename and add: {name:?} is not a field name; use up to {DEPTH_MAX} words with single \
                     dots between them, without templates or wildcards"
                ));
            }
        }
        let names: Vec<_> = self.new_names().collect();
        for (index, name) in names.iter().enumerate() {
            if let Some(other) = names[..index].iter().find(|other| self.overlap(name, other)) {
                return Err(format!("rename and add: the new fields `{other}` and `{name}` would replace each other"));
            }
        }
        Ok(())
    }

    /// Returns whether one object cannot have both of these output fields.
    pub fn overlap(&self, first: &str, second: &str) -> bool {
        let is_inside = |inner: &str, outer: &str| inner.strip_prefix(outer).is_some_and(|rest| rest.starts_with('.'));
        first == second || (self.nested && (is_inside(first, second) || is_inside(second, first)))
    }
}
