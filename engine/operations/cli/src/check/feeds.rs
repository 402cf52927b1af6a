//! The kinds of events that the inputs produce, each with its topics and fields.

use std::net::IpAddr;

use eventstream_config::{Class, Config, Decoder, Input, Keep, Priority};
use eventstream_decode::Plan;
use eventstream_record::Column;
use eventstream_record::schema::{Extractable, Kind, Schema};
use eventstream_record::summary::ALERT_DECLARED;
use eventstream_record::template::{self, Part, Placeholder};
use eventstream_record::vocabulary::TAG_PREFIX;
use eventstream_storage::TopicFilter;
use serde::{Deserialize, Serialize};

/// Stand for placeholders in a topic's pattern.
const ADDRESS: char = '\u{1}';
const ANY: char = '\u{2}';
/// The members of rows besides their columns.
const ROW_FIELDS: [&str; 10] = [
    "start",
    "end",
    "partial",
    "incomplete",
    "lossless",
    "continues",
    "other",
    "error_bound",
    "whole_start",
    "whole_end",
];

/// Identifies a feed across edits and restarts.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct FeedId {
    ports: [Option<u16>; 2],
    input_name: String,
    /// The description of its events, which is empty for those on the input's own topic.
    kind: String,
    pub pattern: String,
}

impl FeedId {
    /// Returns a filter that matches all of its topics.
    pub fn filter(&self) -> Option<TopicFilter> {
        let levels = self.pattern.split('/').map(|it| if it.contains([ADDRESS, ANY]) { "+" } else { it });
        TopicFilter::parse(&Vec::from_iter(levels).join("/")).ok()
    }

    /// Returns whether both have the same events of the same input, on any topic.
    pub fn is_alike(&self, other: &Self) -> bool {
        self.kind == other.kind && (self.ports == other.ports || self.input_name == other.input_name)
    }
}

pub struct Feed<'a> {
    pub input: &'a Input,
    pub description: String,
    pub topic: String,
    pub is_stored: bool,
    /// Whether the events are records of the syslog decoder.
    pub is_syslog: bool,
    /// Whether they are records of `decode: text`.
    pub is_plain_text: bool,
    /// `None` without a decoder.
    pub schema: Option<Schema>,
    pattern: String,
}

impl<'a> Feed<'a> {
    /// Returns the feeds of all inputs. The lookup tables must be loaded.
    pub fn all(config: &'a Config) -> Vec<Self> {
        config.inputs.iter().flat_map(|input| Self::of_input(config, input)).collect()
    }

    pub fn of_input(config: &Config, input: &'a Input) -> Vec<Self> {
        let feed = |description: String, topic: &str, priority: Priority, schema| {
            let pattern = pattern(topic, input);
            let class = config.class_of(&pattern, priority);
            let is_stored = config.storage.directory.is_some() && class != Class::Realtime;
            Self {
                input,
                description,
                topic: topic.to_owned(),
                is_stored,
                is_syslog: false,
                is_plain_text: false,
                schema,
                pattern,
            }
        };
        let plan = input.decoder_spec(&config.limits).and_then(|spec| Plan::new(spec).ok());
        let Some((plan, decoding)) = plan.zip(input.decoding.as_ref()) else {
            return vec![feed("undecoded messages".to_owned(), input.topic.as_str(), input.priority, None)];
        };
        let mut feeds = Vec::new();
        if !decoding.decode.only_aggregates(decoding.keep) {
            let mut schema = plan.schema().clone();
            schema.fields.extend(["sampling_rate", "truncated"].map(|name| (name.to_owned(), Kind::Any)));
            let share = if let Keep::OneIn(count) = decoding.keep { format!("1 in {count} ") } else { String::new() };
            let decoder = decoding.decode;
            let records = feed(format!("{share}{decoder} records"), input.topic.as_str(), input.priority, Some(schema));
            feeds.push(Self {
                is_syslog: decoder == Decoder::Syslog,
                is_plain_text: decoder == Decoder::Text,
                ..records
            });
        }
        for (index, rows) in plan.aggregations().iter().enumerate() {
            let mut schema = row_schema(&rows.columns, &[]);
            if rows.is_statsd() {
                schema.extractable.extend([TAG_PREFIX, "whole."].map(|prefix| Extractable::Prefix(prefix.to_owned())));
                schema.fields.extend(decoding.with_sender.then(|| ("sender".to_owned(), Kind::Any)));
            }
            let name = if rows.is_statsd() { "statsd series" } else { "summary rows" };
            feeds.push(feed(format!("{name} every {:?}", rows.every), &rows.topic, input.priority, Some(schema)));
            for alert in plan.spec().summaries.get(index).iter().flat_map(|summary| &summary.alerts) {
                let schema = row_schema(rows.alert_columns(), &ALERT_DECLARED.map(|(name, ..)| name));
                feeds.push(feed(
                    format!("events of the alert {}", alert.name),
                    &alert.topic,
                    Priority::Medium,
                    Some(schema),
                ));
            }
        }
        feeds
    }

    pub fn id(&self) -> FeedId {
        let kind = if self.topic == self.input.topic.as_str() { "" } else { &self.description };
        let Input { udp_port, tcp_port, name, .. } = self.input;
        let ports = [*udp_port, *tcp_port];
        FeedId { ports, input_name: name.to_string(), kind: kind.to_owned(), pattern: self.pattern.clone() }
    }

    /// Returns a filter that matches all of its topics.
    pub fn filter(&self) -> Option<TopicFilter> {
        self.id().filter()
    }

    /// Returns whether some of its topics can match a filter.
    pub fn reaches(&self, filter: &str) -> bool {
        let fits = |wanted: &str, level: &str| match Vec::from_iter(level.split([ADDRESS, ANY]))[..] {
            [first, .., last] => wanted
                .strip_prefix(first)
                .and_then(|rest| rest.strip_suffix(last))
                .is_some_and(|value| level.chars().ne([ADDRESS]) || value.parse::<IpAddr>().is_ok()),
            _ => wanted == level,
        };
        let mut levels = self.pattern.split('/');
        for wanted in filter.split('/') {
            match (wanted, levels.next()) {
                ("#", _) => return true,
                (_, Some(level)) if wanted == "+" || fits(wanted, level) => {}
                _ => return false,
            }
        }
        levels.next().is_none()
    }

    /// Returns the streams that can store some of its topics. There is at least one.
    pub fn streams<'c>(&self, config: &'c Config) -> Vec<&'c str> {
        let mut streams = Vec::new();
        for (name, filters) in config.routes() {
            if filters.is_empty() || filters.iter().any(|filter| filter.matches(self.pattern.as_bytes())) {
                streams.push(name);
                break;
            }
            streams.extend(filters.iter().any(|filter| self.reaches(filter.as_str())).then_some(name));
        }
        streams
    }

    pub(crate) fn level_count(&self) -> usize {
        self.pattern.split('/').count()
    }

    pub(crate) fn has_sender_in_topic(&self) -> bool {
        self.pattern.split('/').any(|level| level.chars().eq([ADDRESS]))
    }

    /// Returns whether a field, or an object of that name, can occur.
    pub fn has_field(&self, name: &str) -> bool {
        let Some(schema) = &self.schema else { return ["message", "raw"].contains(&name) };
        let is_inside = |inner: &str| inner.strip_prefix(name).is_some_and(|rest| rest.starts_with('.'));
        let extracted = schema.extractable.iter().map(|(Extractable::Name(it) | Extractable::Prefix(it))| it.as_str());
        schema.is_json() || schema.clone().resolve(name).is_ok() || schema.names().chain(extracted).any(is_inside)
    }

    /// Returns whether the decoder or the configuration names this field.
    pub(crate) fn names_field(&self, name: &str) -> bool {
        let is_named = |names: &Extractable| matches!(names, Extractable::Name(own) if own == name);
        self.schema.iter().any(|schema| schema.names().any(|it| it == name) || schema.extractable.iter().any(is_named))
    }
}

fn row_schema(columns: &[Column], more: &[&str]) -> Schema {
    let names = ROW_FIELDS.iter().chain(more).copied().chain(columns.iter().map(|column| &*column.name));
    Schema::new(&Vec::from_iter(names.map(|name| (name, Kind::Any))), None)
}

fn pattern(topic: &str, input: &Input) -> String {
    let parts = template::parse(topic, |text| Ok(Placeholder { text: text.to_owned(), ..Placeholder::default() }));
    let text = |part| match part {
        Part::Text(text) => text,
        Part::Value(value) => match &*value.text {
            "port" => input.port().to_string(),
            "input" => input.name.to_string(),
            "source" => ADDRESS.to_string(),
            _ => ANY.to_string(),
        },
    };
    parts.unwrap_or_default().into_iter().map(text).collect()
}
