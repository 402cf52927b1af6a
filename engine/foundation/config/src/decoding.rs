//! The settings of an input that decodes, filters and summarizes its payloads.

use std::net::IpAddr;
use std::time::Duration;

use eventstream_core::frame::HEADER_BYTES;
use eventstream_decode::{self as decode, ElementType, Encoding, FlowLimits, MetricType, Plan, Spec};
pub use eventstream_decode::{Keep, Percentile};
use eventstream_record::SummarySpec;
use eventstream_settings::{
    Boolean, Computed, Condition, Item, Kind, Limit, Words, Written, convert, decimal, list, nullable, optional, range,
    section, settings, string, text, text_with, word_or,
};

use super::alerts::{self, Alert};
use super::extract::ExtractRule;
use super::inputs::{INPUT_TOPIC_BYTES_MAX, Input};
use super::lookup::Lookup;
use super::senders::{PLACEHOLDER, parse_network};
use super::time_zone::TimeZone;
use super::words::{Decoder, InputFormat};
use super::{Limits, Network, StatsdPrometheus, topics};

/// Maximum size of a decoded event's topic and payload. With its frame header, it fits in a socket's slot.
const EVENT_BYTES_MAX: usize = 65_000;
const INTERVAL: Limit = range(100, 86_400_000, "ms");
const SAMPLING_RATE: Limit = range(1, u32::MAX as u64, "packets per sample");
const ROWS: Limit = range(1, 4_000_000, "rows");
const INCOMPLETE_SUMMARY: &str = "is missing; write an entry such as {topic: talkers, every: 10s, by: [src_addr]}";
const INCOMPLETE_ELEMENT: &str = "is missing; write an entry such as {name: flow_id, id: 148}";
const INCOMPLETE_RATE: &str = "is missing; write an entry such as {exporter: 192.0.2.0/24, rate: 1000}";
const INCOMPLETE_ZONE: &str = "is missing; write an entry such as {network: 10.8.0.0/16, time_zone: America/Chicago}";

pub(super) const DECODE: Words<Decoder> = {
    use Decoder::{Flow, Json, Statsd, Syslog, Text};
    Words::new(
        &[Syslog.as_str(), Flow.as_str(), Statsd.as_str(), Json.as_str(), Text.as_str()],
        &[Syslog, Flow, Statsd, Json, Text],
    )
};

const METRIC_TYPE: Words<MetricType> = {
    use MetricType::{Counter, Gauge, Set, Timer};
    Words::new(&["counter", "gauge", "timer", "set"], &[Counter, Gauge, Timer, Set])
};
const ELEMENT_TYPE: Words<ElementType> = {
    use ElementType::{Address, Float, Mac, Milliseconds, Seconds, Signed, String, Unsigned};
    Words::new(
        &["unsigned", "signed", "float", "address", "mac", "string", "seconds", "milliseconds"],
        &[Unsigned, Signed, Float, Address, Mac, String, Seconds, Milliseconds],
    )
};

const DECODING: Condition = Condition {
    holds: |input| input.has("decode"),
    message: || format!("needs a decoder; set decode to one of {DECODE}"),
};
const SYSLOG: Condition =
    Condition { holds: |input| may_decode(input, Decoder::Syslog), message: || only_for(Decoder::Syslog) };
const TEXTUAL: Condition = Condition {
    holds: |input| {
        input.has("decode") && input.key("decode").peek(&DECODE).is_none_or(|it| it.properties().has_messages)
    },
    message: || "applies only to an input with `decode: syslog`, `text` or `json`".to_owned(),
};
const ZONED: Condition = Condition {
    holds: |input| may_decode(input, Decoder::Syslog) || input.has("extract"),
    message: || only_for(Decoder::Syslog) + ", or with `extract`",
};
const FLOW: Condition =
    Condition { holds: |input| may_decode(input, Decoder::Flow), message: || only_for(Decoder::Flow) };
const JSON: Condition =
    Condition { holds: |input| may_decode(input, Decoder::Json), message: || only_for(Decoder::Json) };
const STATSD: Condition =
    Condition { holds: |input| may_decode(input, Decoder::Statsd), message: || only_for(Decoder::Statsd) };

settings! {
    /// Decoding settings of an input. `None` selects the decoder's default.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Decoding: Serialize {
        /// Format of the payloads. Each record becomes a JSON event. See docs/decoders.md.
        pub decode: Decoder = Decoder::Json => DECODE, defaults_to("payloads are passed on unchanged");
        /// Rules that turn parts of a message into fields. See docs/extract.md.
        pub extract: Vec<ExtractRule> => list(64, "rules", section()), sparse, only(TEXTUAL);
        /// Lookups, which add fields from tables, MaxMind files, DNS or SNMP before the filter. See docs/lookups.md.
        pub lookup: Vec<Lookup> => list(decode::LOOKUPS_MAX, "lookups", section()), sparse, only(DECODING);
        /// Filter that records must match, such as `severity <= info`. See docs/filters.md.
        pub filter as "where": Option<String> => nullable(string("a filter")), sparse, only(DECODING);
        /// Share of the matching records that become events. A fraction selects them at random.
        pub keep: Keep => keep(), only(DECODING);
        /// Summaries of the matching records.
        pub summaries: Vec<Summary> => list(16, "summaries", section()), sparse, only(DECODING);
        /// Character set of the senders, such as `gbk`, `shift_jis` or `windows-1251`. Messages are converted to UTF-8.
        pub encoding: Option<&'static Encoding> => nullable(encoding()), sparse, only(TEXTUAL),
            defaults_to("UTF-8, with invalid bytes read as Latin-1");
        /// Time zone of timestamps that have no offset. An abbreviation such as `CET` means what it does in that zone,
        /// and otherwise what it usually does. The arrival time resolves ambiguous abbreviations and dates, and
        /// supplies a missing year. If the zone remains unclear, `time` is absent and `message` keeps the whole header.
        pub time_zone: Option<TimeZone> => nullable(text("a time zone", TimeZone::parse)), sparse, only(ZONED),
            defaults_to("`local`, the host's zone");
        /// Time zones that replace `time_zone` for the senders in certain networks.
        pub time_zones: Vec<NetworkZone> => list(1024, "networks", section()), sparse, only(ZONED);
        /// Whether records also contain the message as it was received.
        pub raw: bool = false => Boolean, sparse, only(SYSLOG);
        /// Handling of payloads that are not valid JSON. `keep` stores their text in `message`. `drop` counts them as
        /// undecodable.
        pub keeps_invalid as "invalid": bool = true => switch(&["drop", "keep"]), sparse, only(JSON);
        /// Additional flow elements to decode.
        pub elements: Vec<Element> => list(32, "elements", section()), sparse, only(FLOW);
        /// Sampling rate of flows whose exporter reports none.
        pub default_sampling_rate: Option<u32> => optional(SAMPLING_RATE), only(FLOW);
        /// Rates that replace `default_sampling_rate` for certain exporters.
        pub default_sampling_rates: Vec<ExporterRate> => list(1024, "rates", section()), sparse, only(FLOW);
        /// Sampling rate of all flows, regardless of what their exporter reports.
        pub override_sampling_rate: Option<u32> => optional(SAMPLING_RATE), only(FLOW);
        /// Whether the times of flows are corrected if their exporter's clock has a steady offset of more than a minute.
        pub correct_clocks: bool = true => Boolean, sparse, only(FLOW);
        /// Whether copies get marks such as `uncounted`, so that sums leave them out. A record is a copy while the other
        /// direction's records carry at least half the recent volume between its interfaces. An input tracks four
        /// interfaces or pairs of them for each of its `max_templates`, between 16,384 and 262,144.
        pub mark_copies: bool = true => Boolean, sparse, only(FLOW);
        /// Whether flows get the fields that explain doubtful figures, such as `lost_flows` and `in_doubt_bytes`.
        pub mark_doubts: bool = true => Boolean, sparse, only(FLOW);
        /// Filter for the interfaces at the edge of your network, such as `in_if_description contains "transit"`, or
        /// `none` if other inputs have them. Write it for `in_if`; it applies to `out_if` too. Implies `mark_copies`.
        pub external: Option<String> => nullable(string("a filter")), sparse, only(FLOW);
        /// Maximum number of flow exporters. An address can have 256, with 256 ports each. Further ones count in
        /// `refused.exporters`, and their flows are dropped as `exporter_limit`, except for NetFlow v5 and sFlow.
        pub max_exporters: Option<usize>
            => optional(range(1, 1_000_000, "exporters")).or(FlowLimits::default().max_exporters), only(FLOW);
        /// Maximum number of flow templates. A source port can have 1,024, with 512 fields each and 64 on average.
        /// Further ones count in `refused.templates`.
        pub max_templates: Option<usize>
            => optional(range(1, 4_000_000, "templates")).or(FlowLimits::default().max_templates), only(FLOW);
        /// Maximum size of the flow data that waits for templates. An exporter can use a quarter. Further data is
        /// dropped as `held_limit`. Flows that wait for a sampling rate can use three quarters, and are never dropped.
        pub max_held_bytes: Option<usize>
            => optional(range(0, 1 << 30, "bytes")).or(FlowLimits::default().max_held_bytes), only(FLOW);
        /// Number of flows whose running totals are remembered, in 57 bytes each. Set it to three times the number of such
        /// concurrent flows. `refused.flows` and `refused.flows_before_crash` count the records that may count twice.
        /// A second table remembers the last report of as many long flows, in 32 bytes each.
        pub max_flows: Option<usize>
            => optional(range(16, 16_000_000, "flows")).or(FlowLimits::default().max_flows), only(FLOW);
        /// Interval at which statsd series are published, in milliseconds.
        pub flush_ms as "flush": Option<u64>
            => optional(INTERVAL).or(statsd().flush.as_millis() as usize), only(STATSD);
        /// Maximum number of statsd series per ingest agent and flush. A name with its tags can have 160 bytes on
        /// average, and is dropped as `too_large` above 2,048. The engine also remembers this many gauges between
        /// flushes; without `repeat_idle`, it remembers five times as many, up to 100,000. Relative values of a
        /// forgotten gauge start from 0, which a finding reports.
        pub max_series: Option<usize> => optional(range(1, 4_000_000, "series")).or(statsd().max_series), only(STATSD);
        /// Number of statsd timer values and set members that are stored individually, per ingest agent and flush.
        /// Beyond that, timer values are rounded by up to 1 %, and as many different ones fit again. The rest are
        /// dropped as `value_limit`.
        pub max_values: Option<usize> => optional(range(1, 32_000_000, "values")).or(statsd().max_values), only(STATSD);
        /// Percentiles that timers report.
        pub percentiles: Vec<Percentile> = statsd().percentiles
            => list(16, "percentiles", decimal("a number such as 99.9", Percentile::parse)), sparse, only(STATSD);
        /// Rules by which values are aggregated. With `dogstatsd`, signed gauges are absolute, and timer values are
        /// weighted by their sample rate.
        pub is_dogstatsd as "dialect": bool = false => switch(&["statsd", "dogstatsd"]), sparse, only(STATSD);
        /// Fields of statsd rows. `all` adds the remaining timer statistics of the reference statsd. See docs/statsd.md.
        pub has_all_statistics as "statistics": bool = false => switch(&["basic", "all"]), sparse, only(STATSD);
        /// Whether each statsd row has one of its senders in `sender`, by which a bridge shares `max_field_values`.
        pub with_sender: bool = false => Boolean, sparse, only(STATSD);
        /// Types of statsd series that also have a row in a flush without values: the last value of a gauge, or else 0.
        pub repeat_idle: Vec<MetricType> => list(4, "types", METRIC_TYPE), sparse, only(STATSD);
        /// Settings of the statsd series at `/metrics/statsd`. If several gauges become one series, their relative
        /// values add up, and the last absolute one wins. With users, inputs with different topics share no series. If
        /// a user may read equal series of several inputs, the label `eventstream_topic` tells them apart.
        pub prometheus: StatsdPrometheus => section(), sparse, only(STATSD);
    }
    then Decoding::complete;
}

settings! {
    /// A summary, which publishes one row per key and window.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Summary: Serialize {
        /// Topic of the rows. May contain the fields in `by` as placeholders.
        pub topic: String
            => text("a topic", |text| check_topic(text).map(|()| text.to_owned())), if_missing(INCOMPLETE_SUMMARY);
        /// Length of a window, in milliseconds.
        pub every_ms as "every": u64 => INTERVAL, if_missing(INCOMPLETE_SUMMARY);
        /// Filter that records must match in addition to the input's.
        pub filter as "where": Option<String> => nullable(string("a filter")), sparse;
        /// Fields that form the key. `src_addr/24` groups by network, and `src_addr/24/48` gives IPv6 its own length.
        pub by: Vec<String> => list(24, "fields", string("a string"));
        /// Fields to add up.
        pub sum: Vec<String> => fields();
        /// Fields whose minimum is reported.
        pub min: Vec<String> => fields();
        /// Fields whose maximum is reported.
        pub max: Vec<String> => fields();
        /// Fields whose distinct values are counted approximately. The standard error is 2.3 %. It is 0.8 % with a
        /// `max_keys` up to 2,048, and 3.3 % with one above 16,384.
        pub distinct: Vec<String> => fields();
        /// Number of rows to publish, besides the `other` row.
        pub top: Option<usize> => optional(ROWS), defaults_to("all rows");
        /// Maximum number of keys per ingest agent and window. An agent has at least two tables, whose size
        /// `--check-config` reports. Memory is used only as keys arrive, up to 1 GiB per table.
        pub max_keys: Option<usize> => optional(ROWS), defaults_to("16,384 with `top`, and otherwise as many as the memory allows");
        /// Number of keys that the memory allows a summary without `top` or `max_keys`, if that has been determined.
        pub fitting_keys: Option<usize> => Computed;
        /// Time for which windows stay open, so that each flow is divided among those that it spans, in milliseconds.
        /// With 0, a flow counts when it arrives.
        pub spread_ms as "spread": Option<u64>
            => optional(word_or("none", 0, range(0, 86_400_000, "ms"))), defaults_to("2m if `sum` has a flow counter");
        /// Whether the reverse direction of a flow counts too, with source and destination swapped.
        pub both_directions: Option<bool>
            => optional(Boolean), defaults_to("true if `sum` has flow counters, but no reverse ones");
        /// Alerts on the rows, including those beyond `top`. See docs/alerts.md.
        pub alerts: Vec<Alert> => alerts::kind(), sparse;
    }
}

settings! {
    /// An additional flow element, which becomes a field.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Element: Serialize {
        /// Name of the field.
        pub name: String => string("a field name"), if_missing(INCOMPLETE_ELEMENT);
        /// Private enterprise number. 0 for IANA's elements and for NetFlow v9.
        pub enterprise: u32 = 0 => range(0, u32::MAX as u64, "enterprise number");
        /// Element number. With `enterprise`, it is at most 32,767.
        pub id: u16 => range(0, 65_535, "element number"), if_missing(INCOMPLETE_ELEMENT);
        /// Interpretation of the element's bytes.
        pub element_type as "type": ElementType = ElementType::Unsigned => ELEMENT_TYPE;
    }
}

settings! {
    /// The time zone of the syslog senders in a network.
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct NetworkZone: Serialize {
        /// Addresses of the senders.
        pub network: Network = PLACEHOLDER => text("a network", parse_network), if_missing(INCOMPLETE_ZONE);
        /// Time zone of their timestamps that have no offset.
        pub time_zone: TimeZone = TimeZone { text: "UTC".into(), rule: decode::TimeZone::default() }
            => text("a time zone", TimeZone::parse), if_missing(INCOMPLETE_ZONE);
    }
}

settings! {
    /// The default sampling rate of some flow exporters.
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct ExporterRate: Serialize {
        /// Address or network of the senders or sFlow agents.
        pub exporter: Network = PLACEHOLDER
            => text("an address or network", parse_network), if_missing(INCOMPLETE_RATE);
        /// Packets per sample.
        pub rate: u32 = 1 => SAMPLING_RATE, if_missing(INCOMPLETE_RATE);
    }
}

fn keep() -> impl Kind<Keep> {
    let share = text_with("all, none or a fraction such as 1/100", Keep::parse, |keep| match keep {
        Keep::All => Written::plain(&"all"),
        Keep::None => Written::plain(&"none"),
        Keep::OneIn(count) => Written::plain(&format!("1/{count}")),
    });
    convert(nullable(share), Option::unwrap_or_default, |keep| Some(*keep))
}

fn encoding() -> impl Kind<&'static Encoding> {
    let parse = |label: &str| Ok(eventstream_text::file::encoding(label)?);
    text_with("a character set", parse, |encoding| Written::plain(&encoding.name()))
}

/// Returns the kind of a flag that has its own keywords for `false` and `true`.
fn switch(words: &'static [&'static str; 2]) -> Words<bool> {
    Words::new(words, &[false, true])
}

fn fields() -> impl Kind<Vec<String>> {
    list(8, "fields", string("a string"))
}

/// Returns the defaults of the statsd decoder.
fn statsd() -> Spec {
    Spec::new(Decoder::Statsd, "")
}

impl Input {
    /// Returns the settings in the decoder's terms, or `None` if the input does not decode.
    pub fn decoder_spec(&self, limits: &Limits) -> Option<Spec> {
        let spec = self.decoding.as_ref()?.spec(self.topic.as_str(), &self.name, self.port(), limits.topic_bytes);
        let event_bytes_max = EVENT_BYTES_MAX.min(limits.frame_bytes as usize - HEADER_BYTES);
        Some(Spec { event_bytes_max, ..spec })
    }
}

impl Decoding {
    fn complete(&mut self, _: &Item<'_>) {
        self.extract.retain(ExtractRule::is_complete);
    }

    /// Returns the limits of a flow input.
    pub fn flow_limits(&self) -> FlowLimits {
        let default = FlowLimits::default();
        FlowLimits {
            max_exporters: self.max_exporters.unwrap_or(default.max_exporters),
            max_templates: self.max_templates.unwrap_or(default.max_templates),
            max_held_bytes: self.max_held_bytes.unwrap_or(default.max_held_bytes),
            max_flows: self.max_flows.unwrap_or(default.max_flows),
        }
    }

    fn spec(&self, topic: &str, name: &str, port: u16, topic_bytes: u16) -> Spec {
        let default = Spec::new(self.decode, topic);
        let has_flows = self.decode == Decoder::Flow;
        Spec {
            name: name.to_owned(),
            port,
            topic_bytes_max: INPUT_TOPIC_BYTES_MAX.min(topic_bytes.into()),
            extract: self.extract.iter().map(ExtractRule::spec).collect(),
            lookups: self.lookup.iter().map(Lookup::spec).collect(),
            filter: self.filter.clone(),
            keep: self.keep,
            summaries: self.summaries.iter().map(|summary| summary.spec(self.decode)).collect(),
            time_zone: self.zone_rule(),
            encoding: self.encoding,
            time_zones: self.time_zones.iter().map(NetworkZone::spec).collect(),
            raw: self.raw,
            keeps_invalid: self.keeps_invalid,
            percentiles: self.percentiles.clone(),
            is_dogstatsd: self.is_dogstatsd,
            has_all_statistics: self.has_all_statistics,
            names_sender: self.with_sender,
            repeat_idle: self.repeat_idle.clone(),
            elements: self.elements.iter().map(Element::spec).collect(),
            default_sampling_rate: self.default_sampling_rate,
            default_sampling_rates: self.default_sampling_rates.iter().map(ExporterRate::spec).collect(),
            override_sampling_rate: self.override_sampling_rate,
            correct_clocks: has_flows && self.correct_clocks,
            mark_copies: has_flows && self.mark_copies,
            mark_doubts: has_flows && self.mark_doubts,
            external: self.external.clone(),
            flush: self.flush_ms.map_or(default.flush, Duration::from_millis),
            max_series: self.max_series.unwrap_or(default.max_series),
            max_values: self.max_values.unwrap_or(default.max_values),
            ..default
        }
    }

    fn zone_rule(&self) -> decode::TimeZone {
        let reads_times = self.decode == Decoder::Syslog || !self.extract.is_empty();
        let own = self.time_zone.as_ref().map(|zone| zone.rule.clone());
        own.or_else(|| reads_times.then(decode::TimeZone::local).flatten()).unwrap_or_default()
    }

    /// Returns the framing to use if `format` is not set.
    pub(super) fn default_format(&self, is_tcp: bool) -> InputFormat {
        if is_tcp || matches!(self.decode, Decoder::Text | Decoder::Json) {
            InputFormat::Lines
        } else {
            InputFormat::Datagram
        }
    }

    /// Compiles the settings of `input`, to report errors at their positions.
    pub(super) fn check(&self, input: &Input, item: &Item<'_>, topic_bytes: u16) {
        if item.has("id") {
            item.key("id").error("cannot be combined with decode, because decoded records have no ids");
        }
        if self.decode == Decoder::Flow && item.has("tcp_port") {
            item.key("decode").error("flows are only decoded over UDP; use udp_port");
        }
        if self.decode == Decoder::Flow && input.udp_port.is_some() && input.format == InputFormat::Lines {
            item.key("format").error("flow datagrams are binary, and cannot be split into lines; remove this key");
        }
        if input.format == InputFormat::Lines && self.encoding.is_some_and(|it| it.name().starts_with("UTF-16")) {
            item.key("encoding").error("UTF-16 cannot be split into lines; it needs udp_port and `format: datagram`");
        }
        let spec = self.spec(input.topic.as_str(), &input.name, input.port(), topic_bytes);
        // Compile each summary separately, so that errors in other keys do not affect it.
        let plain = Spec { topic: "t".to_owned(), filter: None, keep: Keep::None, ..spec.clone() };
        let mut summaries = Vec::new();
        for entry in item.key("summaries").items().filter(|_| !self.summaries.is_empty()) {
            let Some(summary) = entry.peek(&section::<Summary>()) else { continue };
            match Plan::new(Spec { summaries: vec![summary.spec(self.decode)], ..plain.clone() }) {
                Err(error) if error.summary.is_some() => entry.key(error.key).error(error.message),
                _ => summaries.push(summary.spec(self.decode)),
            }
        }
        match Plan::new(Spec { summaries, ..spec }) {
            Err(error) if error.summary.is_some() => item.key("summaries").error(error.to_string()),
            Err(eventstream_record::SpecError { rule: Some(index), key, message, .. }) => {
                let rules = item.key("extract");
                let is_read =
                    |rule: &Item<'_>| rule.peek(&section()).is_some_and(|rule| ExtractRule::is_complete(&rule));
                rules.items().filter(is_read).nth(index).unwrap_or(rules).key(key).error(message);
            }
            Err(error) => item.key(error.key).error(error.message),
            Ok(_) => {}
        }
    }
}

/// Returns whether an input has this decoder, or an invalid one that may have been meant as this one.
fn may_decode(input: &Item<'_>, decoder: Decoder) -> bool {
    input.has("decode") && input.key("decode").peek(&DECODE).is_none_or(|own| own == decoder)
}

fn only_for(decoder: Decoder) -> String {
    format!("applies only to an input with `decode: {decoder}`")
}

/// Checks the literal parts of a topic that can contain fields.
pub(super) fn check_topic(text: &str) -> Result<(), String> {
    topics::check_name(text, u16::MAX)?;
    if text.starts_with('$') { Err("the topic of decoded records cannot start with `$`".to_owned()) } else { Ok(()) }
}

impl Summary {
    /// Returns the settings for an input with this decoder, including the defaults that depend on it.
    fn spec(&self, decoder: Decoder) -> SummarySpec {
        let Self { topic, every_ms, filter, by, sum, min, max, distinct, top, .. } = self.clone();
        let alerts = self.alerts.iter().map(Alert::spec).collect();
        let default = SummarySpec::new(&topic, Duration::from_millis(every_ms));
        let mut spec = SummarySpec { filter, by, sum, min, max, distinct, top, alerts, ..default };
        let has_flows = decoder == Decoder::Flow;
        let usual_spread = (has_flows && spec.sums_traffic()).then_some(SummarySpec::SPREAD);
        spec.spread = self.spread_ms.map(Duration::from_millis).or(usual_spread).filter(|spread| !spread.is_zero());
        spec.both_directions = self.both_directions.unwrap_or(has_flows && spec.needs_reverse());
        spec.grows = self.grows();
        let usual_keys = if spec.grows { SummarySpec::GROWING_KEYS } else { SummarySpec::KEYS };
        spec.max_keys = self.max_keys.or(self.fitting_keys).unwrap_or(usual_keys);
        spec
    }

    pub(super) fn grows(&self) -> bool {
        self.top.is_none() && self.max_keys.is_none()
    }
}

impl NetworkZone {
    fn spec(&self) -> (IpAddr, u8, decode::TimeZone) {
        (self.network.ip(), self.network.prefix(), self.time_zone.rule.clone())
    }
}

impl ExporterRate {
    fn spec(&self) -> decode::DefaultRate {
        decode::DefaultRate::new(self.exporter.ip(), self.exporter.prefix(), self.rate)
    }
}

impl Element {
    fn spec(&self) -> decode::Element {
        let Self { name, enterprise, id, element_type } = self.clone();
        decode::Element { name, enterprise, id, element_type }
    }
}
