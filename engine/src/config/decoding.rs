//! The settings of an input that decodes, filters and summarizes its payloads.

use std::time::Duration;

pub use eventstream_decode::Keep;
use eventstream_decode::{self as decode, FlowLimits, Plan, Spec, SummarySpec};
use serde::{Serialize, Serializer};

use super::inputs::{INPUT_TOPIC_BYTES_MAX, Input};
use super::limit::{Limit, range};
use super::reader::{Section, integer, word};
use super::words::{Decoder, ElementType, InputFormat, Word as _};
use super::{Limits, topics};
use crate::frame::HEADER_BYTES;

/// Maximum size of a decoded event's topic and payload. With its frame header, it fits in a socket's slot.
const EVENT_BYTES_MAX: usize = 65_000;
const INTERVAL: Limit = range(100, 86_400_000, "ms");
const SAMPLING_RATE: Limit = range(1, u32::MAX as u64, "packets per sample");
const ROWS: Limit = range(1, 4_000_000, "rows");
const ZONE_DIRECTORY: &str = "/usr/share/zoneinfo";

/// The keys that apply to only one decoder.
const KEYS_OF: [(Decoder, &[&str]); 3] = [
    (Decoder::Syslog, &["time_zone"]),
    (
        Decoder::Flow,
        &[
            "elements",
            "default_sampling_rate",
            "override_sampling_rate",
            "max_exporters",
            "max_templates",
            "max_held_bytes",
        ],
    ),
    (Decoder::Statsd, &["flush", "max_series", "max_values"]),
];

/// Decoding settings of an input. `None` selects the default that `docs/decoders.md` gives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Decoding {
    /// Format of the payloads.
    pub decode: Decoder,
    /// Filter that records must match: the `where` key.
    #[serde(rename = "where", skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// Share of the matching records that become events.
    #[serde(serialize_with = "keep_as_text")]
    pub keep: Keep,
    /// Summaries of the matching records.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub summaries: Vec<Summary>,
    /// Time zone of syslog timestamps that have no offset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<TimeZone>,
    /// Additional flow elements to decode.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub elements: Vec<Element>,
    /// Sampling rate of flows whose exporter reports none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_sampling_rate: Option<u32>,
    /// Sampling rate of all flows, regardless of what their exporter reports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub override_sampling_rate: Option<u32>,
    /// Maximum number of flow exporters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_exporters: Option<usize>,
    /// Maximum number of flow templates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_templates: Option<usize>,
    /// Maximum size of the flow data that waits for templates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_held_bytes: Option<usize>,
    /// Interval at which statsd series are published, in milliseconds.
    #[serde(rename = "flush", skip_serializing_if = "Option::is_none")]
    pub flush_ms: Option<u64>,
    /// Maximum number of statsd series per ingest agent and flush.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_series: Option<usize>,
    /// Number of statsd timer values and set members that are stored individually, per ingest agent and flush.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_values: Option<usize>,
}

/// A summary, which publishes one row per key and window.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Summary {
    /// Topic of the rows. May contain the fields in `by` as placeholders.
    pub topic: String,
    /// Length of a window, in milliseconds.
    #[serde(rename = "every")]
    pub every_ms: u64,
    /// Filter that records must match in addition to the input's: the `where` key.
    #[serde(rename = "where", skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// Fields that form the key.
    pub by: Vec<String>,
    /// Fields to add up.
    pub sum: Vec<String>,
    /// Fields whose minimum is reported.
    pub min: Vec<String>,
    /// Fields whose maximum is reported.
    pub max: Vec<String>,
    /// Fields whose distinct values are counted approximately.
    pub distinct: Vec<String>,
    /// Number of rows to publish, besides the `other` row.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top: Option<usize>,
    /// Maximum number of keys per ingest agent and window.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_keys: Option<usize>,
}

/// An additional flow element, which becomes a field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Element {
    /// Name of the field.
    pub name: String,
    /// Private enterprise number. 0 for IANA's elements and for NetFlow v9.
    pub enterprise: u32,
    /// Element number.
    pub id: u16,
    /// Interpretation of the element's bytes.
    #[serde(rename = "type")]
    pub element_type: ElementType,
}

/// A time zone, with the text that it was parsed from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct TimeZone {
    text: String,
    #[serde(skip)]
    rule: decode::TimeZone,
}

impl TimeZone {
    /// Parses `UTC`, an offset such as `+05:30` or a POSIX rule, or looks up a name such as `Europe/Berlin`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let is_name = text.starts_with(char::is_alphabetic) && !text.contains('.');
        let rule = decode::TimeZone::parse(text).or_else(|error| {
            let file = is_name.then(|| std::fs::read(format!("{ZONE_DIRECTORY}/{text}")).ok()).flatten();
            let rule = file.and_then(|file| decode::TimeZone::from_tzif(&file));
            rule.ok_or_else(|| format!("{error}, and {ZONE_DIRECTORY} has no zone of that name"))
        })?;
        Ok(Self { text: text.to_owned(), rule })
    }
}

fn keep_as_text<S: Serializer>(keep: &Keep, serializer: S) -> Result<S::Ok, S::Error> {
    match keep {
        Keep::All => serializer.serialize_str("all"),
        Keep::None => serializer.serialize_str("none"),
        Keep::OneIn(count) => serializer.collect_str(&format_args!("1/{count}")),
    }
}

impl Input {
    /// Returns the settings in the decoder's terms, or `None` if the input does not decode.
    #[doc(hidden)]
    pub fn decoder_spec(&self, limits: &Limits) -> Option<Spec> {
        let spec = self.decoding.as_ref()?.spec(self.topic.as_str(), &self.name, self.port(), limits.topic_bytes);
        let event_bytes_max = EVENT_BYTES_MAX.min(limits.frame_bytes as usize - HEADER_BYTES);
        Some(Spec { event_bytes_max, ..spec })
    }
}

impl Decoding {
    /// Returns the limits of a flow input.
    #[doc(hidden)]
    pub fn flow_limits(&self) -> FlowLimits {
        let default = FlowLimits::default();
        FlowLimits {
            max_exporters: self.max_exporters.unwrap_or(default.max_exporters),
            max_templates: self.max_templates.unwrap_or(default.max_templates),
            max_held_bytes: self.max_held_bytes.unwrap_or(default.max_held_bytes),
        }
    }

    fn spec(&self, topic: &str, name: &str, port: u16, topic_bytes: u16) -> Spec {
        let decoder = match self.decode {
            Decoder::Syslog => decode::Decoder::Syslog,
            Decoder::Flow => decode::Decoder::Flow,
            Decoder::Statsd => decode::Decoder::Statsd,
            Decoder::Json => decode::Decoder::Json,
        };
        let default = Spec::new(decoder, topic);
        Spec {
            name: name.to_owned(),
            port,
            topic_bytes_max: INPUT_TOPIC_BYTES_MAX.min(topic_bytes.into()),
            filter: self.filter.clone(),
            keep: self.keep,
            summaries: self.summaries.iter().map(Summary::spec).collect(),
            time_zone: self.time_zone.as_ref().map(|zone| zone.rule.clone()).unwrap_or_default(),
            elements: self.elements.iter().map(Element::spec).collect(),
            default_sampling_rate: self.default_sampling_rate,
            override_sampling_rate: self.override_sampling_rate,
            flush: self.flush_ms.map_or(default.flush, Duration::from_millis),
            max_series: self.max_series.unwrap_or(default.max_series),
            max_values: self.max_values.unwrap_or(default.max_values),
            ..default
        }
    }

    /// Returns the framing to use if `format` is not set.
    pub(super) fn default_format(&self, is_tcp: bool) -> InputFormat {
        if is_tcp || self.decode == Decoder::Json { InputFormat::Lines } else { InputFormat::Datagram }
    }

    /// Reads the decoding keys of an input, and compiles them to report errors at their positions.
    pub(super) fn read(s: &mut Section<'_, '_>, topic: &str, name: &str, port: u16, topic_bytes: u16) -> Option<Self> {
        let decode = s.value("decode", None, Decoder::allowed, |value| word(value).map(Some));
        check_keys(s, decode);
        let mut decoding = Self {
            decode: decode.unwrap_or(Decoder::Json),
            filter: read_filter(s),
            keep: s.optional_text("keep", "all, none or a fraction such as 1/100", Keep::parse).unwrap_or_default(),
            summaries: Vec::new(),
            time_zone: s.optional_text("time_zone", "a time zone", TimeZone::parse),
            elements: s.list("elements", 32, "elements", |item| item.section(Element::read)?).unwrap_or_default(),
            default_sampling_rate: optional(s, "default_sampling_rate", SAMPLING_RATE),
            override_sampling_rate: optional(s, "override_sampling_rate", SAMPLING_RATE),
            max_exporters: optional(s, "max_exporters", range(1, 1_000_000, "exporters")),
            max_templates: optional(s, "max_templates", range(1, 4_000_000, "templates")),
            max_held_bytes: optional(s, "max_held_bytes", range(0, 1 << 30, "bytes")),
            flush_ms: optional(s, "flush", INTERVAL),
            max_series: optional(s, "max_series", range(1, 4_000_000, "series")),
            max_values: optional(s, "max_values", range(1, 32_000_000, "values")),
        };
        // Compile each summary separately while its section is open, so that errors in other keys do not affect it.
        let plain = Spec { filter: None, keep: Keep::None, ..decoding.spec("t", name, port, topic_bytes) };
        let read_summary = |s: &mut Section<'_, '_>| {
            let summary = Summary::read(s)?;
            match Plan::new(Spec { summaries: vec![summary.spec()], ..plain.clone() }) {
                Err(error) if error.summary.is_some() && decode.is_some() => s.error(error.key, error.message),
                _ => return Some(summary),
            }
            None
        };
        decoding.summaries =
            s.list("summaries", 16, "summaries", |item| item.section(read_summary)?).unwrap_or_default();
        decode?;
        match Plan::new(decoding.spec(topic, name, port, topic_bytes)) {
            Err(error) if error.summary.is_some() => s.error("summaries", error.to_string()),
            Err(error) => s.error(error.key, error.message),
            Ok(_) => {}
        }
        Some(decoding)
    }
}

/// Reports the keys that do not apply to the input's decoder.
fn check_keys(s: &Section<'_, '_>, decode: Option<Decoder>) {
    if !s.has("decode") {
        for key in ["where", "keep", "summaries"].into_iter().filter(|key| s.has(key)) {
            s.error(key, format!("needs a decoder; set decode to one of {}", Decoder::allowed()));
        }
    } else if decode.is_none() {
        return;
    } else if s.has("id") {
        s.error("id", "cannot be combined with decode, because decoded records have no ids");
    }
    for (decoder, keys) in KEYS_OF.into_iter().filter(|(decoder, _)| Some(*decoder) != decode) {
        for key in keys.iter().filter(|key| s.has(key)) {
            s.error(key, format!("applies only to an input with `decode: {decoder}`"));
        }
    }
    if decode == Some(Decoder::Flow) && s.has("tcp_port") {
        s.error("decode", "flows are only decoded over UDP; use udp_port");
    }
}

/// Checks the literal parts of a topic that can contain fields.
pub(super) fn check_topic(text: &str) -> Result<(), String> {
    topics::check_name(text, u16::MAX)?;
    if text.starts_with('$') { Err("the topic of decoded records cannot start with `$`".to_owned()) } else { Ok(()) }
}

fn optional<T: TryFrom<u64>>(s: &mut Section<'_, '_>, key: &'static str, limit: Limit) -> Option<T> {
    s.value(key, None, || limit.to_string(), |value| integer(value, limit).map(|number| T::try_from(number).ok()))
}

fn read_filter(s: &mut Section<'_, '_>) -> Option<String> {
    s.optional_text("where", "a filter", |text| Ok(text.to_owned()))
}

fn require(s: &Section<'_, '_>, keys: &[&str], example: &str) {
    for key in keys.iter().filter(|key| !s.has(key)) {
        s.error(key, format!("is missing; write an entry such as {example}"));
    }
}

impl Summary {
    fn read(s: &mut Section<'_, '_>) -> Option<Self> {
        require(s, &["topic", "every"], "{topic: talkers, every: 10s, by: [src_addr]}");
        let topic = s.optional_text("topic", "a topic", |text| check_topic(text).map(|()| text.to_owned()));
        let (every_ms, filter) = (optional(s, "every", INTERVAL), read_filter(s));
        let [by, sum, min, max, distinct] = ["by", "sum", "min", "max", "distinct"]
            .map(|key| s.list(key, 8, "fields", |item| item.text().map(str::to_owned)).unwrap_or_default());
        let (top, max_keys) = (optional(s, "top", ROWS), optional(s, "max_keys", ROWS));
        Some(Self { topic: topic?, every_ms: every_ms?, filter, by, sum, min, max, distinct, top, max_keys })
    }

    fn spec(&self) -> SummarySpec {
        let Self { topic, every_ms, filter, by, sum, min, max, distinct, top, max_keys } = self.clone();
        let default = SummarySpec::new(&topic, Duration::from_millis(every_ms));
        let max_keys = max_keys.unwrap_or(default.max_keys);
        SummarySpec { filter, by, sum, min, max, distinct, top, max_keys, ..default }
    }
}

impl Element {
    fn read(s: &mut Section<'_, '_>) -> Option<Self> {
        require(s, &["name", "id"], "{name: flow_id, id: 148}");
        let name = s.optional_text("name", "a field name", |text| Ok(text.to_owned()));
        let enterprise = s.integer("enterprise", range(0, u32::MAX as u64, "enterprise number"), 0);
        let id = optional(s, "id", range(0, 65_535, "element number"));
        let element_type = s.word("type", ElementType::Unsigned);
        Some(Self { name: name?, enterprise, id: id?, element_type })
    }

    fn spec(&self) -> decode::Element {
        let element_type = match self.element_type {
            ElementType::Unsigned => decode::ElementType::Unsigned,
            ElementType::Signed => decode::ElementType::Signed,
            ElementType::Float => decode::ElementType::Float,
            ElementType::Address => decode::ElementType::Address,
            ElementType::Mac => decode::ElementType::Mac,
            ElementType::String => decode::ElementType::String,
            ElementType::Seconds => decode::ElementType::Seconds,
            ElementType::Milliseconds => decode::ElementType::Milliseconds,
        };
        decode::Element { name: self.name.clone(), enterprise: self.enterprise, id: self.id, element_type }
    }
}
