//! Derives from an event everything that depends on its fields: its destination, its time, and its new payload.
//!
//! ```text
//! turns     the order in which shapers use their shared tables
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
//! - **Threads**: each of a bridge's shaper threads has a [`Shaper`].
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
mod turns;
mod value;

use std::sync::{Arc, Mutex};

use eventstream_client::EventRef;
use eventstream_record::Field;
use eventstream_record::filter::watch::FieldWatch;
use eventstream_text::throttle::Throttle;

pub use self::condition::Selector;
use self::files::Rules;
use self::object::Object;
use self::record::{Catalog, RecordReader, Slot};
use self::routes::{Pass, Routes, write_name};
use self::series::SeriesLimit;
use self::value::{Expansion, Value};
use crate::config::{self, Format, RecordKey, Target};
use crate::item::{Draft, ShapedEvents};
use crate::targets::ROW_FIELDS;
use crate::targets::text::text;
use crate::template::{FIELD_SEPARATOR, Placeholder, Source};

/// The fields by which the Graphite target recognizes the parts of a summary's window. They never become points.
const WINDOW_FIELDS: [&str; 3] = ["whole_start", "whole_end", "continues"];

/// Returns the `syslog.*` fields of an event as a JSON object, unless its payload is some other JSON.
pub fn syslog_fields(event: EventRef<'_>) -> Option<String> {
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
    series: Option<Arc<Mutex<SeriesLimit>>>,
    record_key: Option<Expansion>,
    time: Option<Value>,
    /// The fields that mark a summary's row, and `type`, if the Graphite target may not get them.
    row_fields: Option<([Slot; 3], Slot)>,
    payload: Payload,
    /// The last event's results, and its new payload.
    draft: Draft,
    buffer: Vec<u8>,
    results: ShapedEvents,
    emptied_log: Throttle<60>,
    invalid_time_log: Throttle<60>,
}

impl Shaper {
    /// Returns `None` if the bridge passes payloads on unchanged, and its target has no names that depend on events.
    pub fn new(bridge: &config::Bridge) -> Option<Self> {
        let (shape, mut catalog) = (&bridge.shape, Catalog::new(bridge.time_zone()));
        let mut fields = bridge.target.destination().placeholders;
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
        let (reader, (buffer, emptied_log, invalid_time_log)) = (catalog.into_reader(), Default::default());
        Some(Self {
            reader,
            names,
            topic_parts,
            routes,
            series: series.map(|series| Arc::new(Mutex::new(series))),
            record_key,
            time,
            row_fields,
            payload,
            draft: Draft::default(),
            buffer,
            results: ShapedEvents::default(),
            emptied_log,
            invalid_time_log,
        })
    }

    /// Returns a shaper for another thread, which shares this one's limits and DNS names.
    pub fn fork(&self, bridge: &config::Bridge) -> Option<Self> {
        let mut fork = Self { routes: self.routes.clone(), series: self.series.clone(), ..Self::new(bridge)? };
        fork.reader.resolver = self.reader.resolver.clone();
        fork.reader.turn = self.reader.turn.clone();
        Some(fork)
    }

    /// Starts the job with this number. It sees the shared tables as all earlier jobs have left them.
    pub fn start_job(&mut self, job: u64) {
        self.reader.turn.start(job);
    }

    /// Returns the number of DNS lookups that have failed. Call it before the next job can start.
    pub fn take_dns_failure_count(&self) -> u64 {
        self.reader.resolver.release()
    }

    pub fn finish_job(&self) {
        self.reader.turn.finish();
    }

    pub fn apply<'e>(&mut self, mut events: impl ExactSizeIterator<Item = EventRef<'e>> + Clone) -> ShapedEvents {
        self.results.reserve(events.len());
        while let Some(event) = events.next() {
            self.shape_resolved(event, &events);
            let payload = if matches!(self.payload, Payload::Unchanged) { event.payload } else { &self.buffer };
            if let Some(series) = &self.series {
                let shaped = &mut self.draft.shaped;
                self.reader.turn.lock(series).apply(EventRef { payload, ..event }, shaped);
                shaped.is_over_value_limit |= !shaped.other_series.is_empty();
            }
            self.results.push(&mut self.draft, payload);
        }
        self.results.take()
    }

    pub fn without_dns(self) -> Self {
        self.reader.resolver.set_offline();
        self
    }

    /// Returns the watches on the fields in file rules.
    pub fn watches(&self) -> impl Iterator<Item = &FieldWatch> {
        let rules = if let Payload::Line(rules) = &self.payload { Some(&**rules) } else { None };
        rules.into_iter().flat_map(Rules::conditions).map(|condition| &condition.watch)
    }

    /// Returns the first of an event's routes that `is_wanted`. Only an event with several lines has more than one.
    pub fn find_route(&mut self, event: EventRef<'_>, is_wanted: impl Fn(&str) -> bool) -> Option<String> {
        self.shape_resolved(event, &std::iter::empty());
        self.draft.routes(event.topic).find(|route| is_wanted(route)).map(str::to_owned)
    }

    /// Shapes an event. If it needs a DNS lookup, those of the `later` events run at the same time.
    fn shape_resolved<'e>(&mut self, event: EventRef<'_>, later: &(impl Iterator<Item = EventRef<'e>> + Clone)) {
        self.shape(event);
        while self.reader.resolver.has_new_requests() {
            later.clone().for_each(|event| self.shape(event));
            self.reader.resolver.wait();
            self.shape(event);
        }
    }

    fn shape(&mut self, event: EventRef<'_>) {
        let Self { reader, names, routes, record_key, time, payload, buffer, emptied_log, invalid_time_log, .. } = self;
        let record = reader.read(event);
        let draft = &mut self.draft;
        draft.clear();
        if !names.is_empty() || !self.topic_parts.is_empty() {
            routes.choose(&record, draft, |pass, out| {
                if pass == Pass::Rest {
                    names.iter_mut().for_each(|(_, value)| write_name(value, &record, pass, out));
                    let parts = self.topic_parts.iter().filter_map(|part| part.in_topic(event.topic));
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
            draft.set_record_key(&str::from_utf8(buffer).map_or_else(|_| text(buffer), Into::into));
            buffer.clear();
        }
        let shaped = &mut draft.shaped;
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
            Payload::RowOrLines(_) if record.members().is_none() => buffer.extend_from_slice(event.payload),
            Payload::Object(object) | Payload::RowOrLines(object) => shaped.is_emptied = object.write(&record, buffer),
            Payload::Text(text) => {
                text.write_typed(&record, buffer);
                shaped.is_emptied = record.is_missed_by(text.slots());
            }
            Payload::Line(rules) => rules.apply(&record, routes, draft, buffer),
        }
        if draft.shaped.is_emptied && emptied_log.allows() {
            tracing::warn!(
                topic = event.topic,
                offset = event.offset,
                "an event has none of the fields that `shape` uses, so the target gets nothing of its payload; name an \
                 alternative, as in {{message|payload}}, or for {{raw}}, set `raw: true` on the input"
            );
        }
    }
}
