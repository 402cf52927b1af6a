//! Derives from an event everything that depends on its fields: its destination, its time, and its new payload.
//!
//! ```text
//! clock     reads and formats times
//! dns       reverse DNS names
//! syslog    splits a syslog message as traditional daemons do
//! record    the values of one event
//! value     expands templates
//! condition evaluates filters
//! object    builds a JSON object from kept, renamed and added fields
//! members   copies the payload's members by their paths
//! names     the names that each sender has created
//! routes    the limited set of destinations
//! series    the limited set of metric names and tags
//! files     the rules, paths and lines of the file target
//! reserved  the paths that one rule leaves to the others
//! ```
//!
//! - **Thread**: the bridge's reader thread.
//! - **Overload**: only a DNS lookup can block, and only briefly.
//! - **Invariant**: a payload is parsed once, and every template and condition sees the original. Shaping never fails.

mod clock;
mod condition;
mod dns;
mod files;
mod members;
mod names;
mod object;
mod record;
mod reserved;
mod routes;
mod series;
mod syslog;
#[cfg(test)]
mod tests;
mod value;

use std::sync::Arc;
use std::time::Instant;

use eventstream_client::Event;
use eventstream_record::Field;
use eventstream_text::throttle::Throttle;

pub use self::condition::Selector;
use self::files::Rules;
use self::object::Object;
use self::record::{Catalog, RecordReader, Slot};
use self::routes::{Pass, Routes, write_name};
use self::series::SeriesLimit;
use self::value::{Appended, Expansion, Value};
use crate::config::{self, Format, RecordKey, Target};
use crate::item::Shaped;
use crate::targets::ROW_FIELDS;
use crate::targets::text::text;
use crate::template::{FIELD_SEPARATOR, Placeholder, Source};

/// The fields by which the Graphite target recognizes the parts of a summary's window. They never become points.
const WINDOW_FIELDS: [&str; 2] = ["whole_start", "whole_end"];

/// Returns the `syslog.*` fields of an event as a JSON object, unless its payload is some other JSON.
pub fn syslog_fields(event: &Event) -> Option<String> {
    let parts = ["source", "facility", "severity", "host", "tag", "program", "message"];
    let mut shape = config::Shape { nested: false, ..config::Shape::default() };
    shape.keep = Some(parts.map(|part| format!("syslog.{part}")).into());
    let (mut catalog, mut json) = (Catalog::new(jiff::tz::TimeZone::UTC), Vec::new());
    let (mut object, mut reader) = (Object::new(&shape, &mut catalog), catalog.into_reader());
    object.write(&Some(reader.read(event)).filter(|record| record.may_be_syslog())?, &mut json);
    String::from_utf8(json).ok()
}

enum Payload {
    Unchanged,
    Object(Object),
    /// The same for statsd rows. Other payloads are InfluxDB's line protocol, and stay as they are.
    RowOrLines(Object),
    Text(Expansion),
    /// A line of a file, whose rule also determines the route.
    Line(Box<Rules>),
}

pub struct Shaper {
    reader: RecordReader,
    /// The placeholders in the target's names, each with its text.
    names: Vec<(String, Value)>,
    /// The placeholders in those names that are just a part of the topic.
    topic_parts: Vec<Placeholder>,
    routes: Routes,
    series: Option<SeriesLimit>,
    record_key: Option<Expansion>,
    time: Option<Value>,
    /// The fields that mark a summary's row, and `type`, if the Graphite target may not get them.
    row_fields: Option<([Slot; 3], Slot)>,
    payload: Payload,
    /// The last event's new payload.
    buffer: Vec<u8>,
    empty_text_log: Throttle<60>,
    invalid_time_log: Throttle<60>,
}

impl Shaper {
    /// Returns `None` if the bridge passes payloads on unchanged, and its target has no names that depend on events.
    pub fn new(bridge: &config::Bridge) -> Option<Self> {
        let (shape, mut catalog) = (&bridge.shape, Catalog::new(bridge.time_zone()));
        let mut fields = bridge.target.name_placeholders();
        let topic_parts = Vec::from_iter(fields.extract_if(.., |field| field.in_topic("").is_some()).cloned());
        fields.sort_by_key(|field| &field.text);
        fields.dedup();
        let mut names: Vec<_> =
            fields.iter().map(|field| (field.text.clone(), Value::new(field, &mut catalog))).collect();
        let has_labels = matches!(&bridge.target, Target::Http(http) if http.format == Format::Loki);
        names.iter_mut().for_each(|(_, value)| value.is_label = has_labels);
        let record_key = match &bridge.target {
            Target::Kafka(kafka) => match &kafka.key {
                RecordKey::Template(template) => Some(Expansion::new(template, &mut catalog)),
                _ => None,
            },
            _ => None,
        };
        let time = shape.time.as_ref().map(|time| Value::new(time, &mut catalog));
        let payload = match (&bridge.target, &shape.text) {
            (Target::File(file), _) => Payload::Line(Box::new(Rules::new(file, shape, &mut catalog))),
            (_, Some(text)) => Payload::Text(Expansion::new(text, &mut catalog)),
            (Target::Http(http), _) if !shape.envelope && http.format != Format::Loki => {
                Payload::Object(Object::document(shape, http.format, &mut catalog))
            }
            (Target::Influxdb(influx), _) if shape.changes_fields() && influx.measurement.is_none() => {
                Payload::RowOrLines(Object::new(shape, &mut catalog))
            }
            (Target::Graphite(_), _) if shape.changes_fields() => {
                let mut shape = shape.clone();
                shape.keep.iter_mut().for_each(|kept| kept.extend(WINDOW_FIELDS.map(str::to_owned)));
                Payload::Object(Object::new(&shape, &mut catalog))
            }
            _ if shape.changes_fields() => Payload::Object(Object::new(shape, &mut catalog)),
            _ => Payload::Unchanged,
        };
        let mut slot = |name: &str| catalog.slot(Source::Field(name.to_owned()));
        let row_fields = (matches!(bridge.target, Target::Graphite(_)) && shape.changes_fields())
            .then(|| (ROW_FIELDS.map(&mut slot), slot("type")));
        catalog.ignores_payload =
            names.is_empty() && record_key.is_none() && time.is_none() && matches!(payload, Payload::Unchanged);
        let (routes, series) = (Routes::new(bridge), SeriesLimit::new(bridge));
        if catalog.ignores_payload && topic_parts.is_empty() && series.is_none() {
            return None;
        }
        let (reader, (buffer, empty_text_log, invalid_time_log)) = (catalog.into_reader(), Default::default());
        Some(Self {
            reader,
            names,
            topic_parts,
            routes,
            series,
            record_key,
            time,
            row_fields,
            payload,
            buffer,
            empty_text_log,
            invalid_time_log,
        })
    }

    /// Replaces the payloads of `events`, and appends one entry to `results` for each.
    pub fn apply(&mut self, events: &mut [Event], results: &mut Vec<Shaped>) {
        self.reader.resolver().collect_responses();
        for index in 0..events.len() {
            let mut shaped = self.shape_first(&events[index..]);
            if !matches!(self.payload, Payload::Unchanged) {
                // The bridge's limits count a payload's length, so an allocation that is much larger must not stay.
                match &mut events[index].payload {
                    payload if payload.capacity() <= 2 * self.buffer.len() => payload.clone_from(&self.buffer),
                    payload => *payload = self.buffer.clone(),
                }
            }
            self.series.iter_mut().for_each(|series| series.apply(&events[index], &mut shaped));
            shaped.is_over_value_limit |= !shaped.other_series.is_empty();
            results.push(shaped);
        }
    }

    pub fn without_dns(mut self) -> Self {
        self.reader.resolver().is_offline = true;
        self
    }

    /// Returns the fields in file rules that no event has had.
    pub fn unseen_fields(&self, now: Instant) -> Vec<String> {
        let Payload::Line(rules) = &self.payload else { return Vec::new() };
        rules.conditions().flat_map(|condition| condition.watch.overdue(now)).collect()
    }

    /// Returns the number of DNS lookups that have failed since the last call.
    pub fn take_dns_failure_count(&mut self) -> u64 {
        std::mem::take(&mut self.reader.resolver().failure_count)
    }

    /// Returns an event's route, unless that is just its topic.
    pub fn route(&mut self, event: &Event) -> Option<Arc<str>> {
        self.shape_first(std::slice::from_ref(event)).route
    }

    /// Shapes the first event. If it needs a DNS lookup, those of the other events run at the same time.
    fn shape_first(&mut self, events: &[Event]) -> Shaped {
        loop {
            let shaped = self.shape(&events[0]);
            if !self.reader.resolver().has_new_requests() {
                return shaped;
            }
            events[1..].iter().for_each(|event| _ = self.shape(event));
            self.reader.resolver().wait();
        }
    }

    fn shape(&mut self, event: &Event) -> Shaped {
        let Self { reader, names, routes, record_key, time, payload, buffer, empty_text_log, invalid_time_log, .. } =
            self;
        let (record, mut shaped) = (reader.read(event), Shaped::default());
        if !names.is_empty() || !self.topic_parts.is_empty() {
            routes.choose(&record, &mut shaped, |pass, out| {
                if pass == Pass::Rest {
                    names.iter_mut().for_each(|(_, value)| write_name(value, &record, pass, out));
                    let parts = self.topic_parts.iter().filter_map(|part| part.in_topic(&event.topic));
                    return out.extend(parts.flat_map(|part| [part, FIELD_SEPARATOR]).flat_map(str::bytes));
                }
                for (text, value) in &mut *names {
                    [&**text, FIELD_SEPARATOR].iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
                    write_name(value, &record, pass, out);
                    out.extend_from_slice(FIELD_SEPARATOR.as_bytes());
                }
                if matches!(pass, Pass::Route | Pass::Overflow) {
                    out.extend_from_slice(event.topic.as_bytes());
                }
            });
        }
        buffer.clear();
        if let Some(key) = record_key {
            key.write(&record, buffer, |_, _| {});
            shaped.record_key = Some(str::from_utf8(buffer).map_or_else(|_| text(buffer).into(), Box::from));
            buffer.clear();
        }
        shaped.was_summary_row = self.row_fields.as_ref().map(|(slots, kind)| {
            slots.iter().all(|slot| record.get(slot) != Field::Absent) && record.get(kind) != Field::Text(b"timer")
        });
        shaped.time_ns = time.as_ref().and_then(|time| time.time_ns(&record)?.try_into().ok());
        if shaped.time_ns.is_none()
            && time.as_ref().is_some_and(|time| time.is_present(&record))
            && invalid_time_log.allows()
        {
            tracing::warn!(
                topic = event.topic,
                offset = event.offset,
                "the field in `shape.time` is neither RFC 3339 nor a Unix time from 1970 on, so the event gets its \
                 arrival time"
            );
        }
        match payload {
            Payload::Unchanged => {}
            Payload::RowOrLines(_) if record.members().is_none() => buffer.extend_from_slice(&event.payload),
            Payload::Object(object) | Payload::RowOrLines(object) => object.write(&record, buffer),
            Payload::Text(text) => {
                if text.write_typed(&record, buffer) == Appended::Nothing && empty_text_log.allows() {
                    tracing::warn!(
                        topic = event.topic,
                        "an event lacks the field in `shape.text`, so the target gets an empty text; for {{raw}}, set \
                         `raw: true` on the input, or name an alternative, as in {{raw|payload}}"
                    );
                }
            }
            Payload::Line(rules) => rules.apply(&record, routes, &mut shaped, buffer),
        }
        shaped
    }
}
