//! The settings of a decoding input, as the configuration gives them.

mod extract;
mod lookup;

use std::net::IpAddr;
use std::time::Duration;

use encoding_rs::Encoding;
use eventstream_record::schema::shown;
use eventstream_record::spec::{InputContext, SummarySpec};
use serde::{Deserialize, Serialize};

pub use self::extract::{ExtractFormat, ExtractSpec, ExtractType};
pub use self::lookup::{ColumnType, LOOKUP_FIELDS_MAX, LookupField, LookupSource, LookupSpec};
pub use crate::decoder::Decoder;
use crate::flow::{DefaultRate, Element, FlowSettings};
use crate::percentile::Percentile;
use crate::syslog::TimeZone;

/// The share of matching records that become events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Keep {
    /// Every record.
    #[default]
    All,
    /// No record. They only count in summaries.
    None,
    /// One random record from each run of this many.
    OneIn(u32),
}

impl Decoder {
    /// Returns whether records are only aggregated, and never become individual events.
    #[inline]
    pub fn only_aggregates(self, keep: Keep) -> bool {
        keep == Keep::None || self.properties().has_series
    }
}

impl Keep {
    /// Parses `all`, `none` or `1/N`.
    pub fn parse(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix("1/").and_then(|count| count.parse().ok())) {
            ("all", _) | (_, Some(1)) => Ok(Self::All),
            ("none", _) => Ok(Self::None),
            (_, Some(count @ 2..)) => Ok(Self::OneIn(count)),
            _ => Err(format!("expected all, none or a fraction such as 1/100, found `{}`", shown(text))),
        }
    }
}

/// The type of a statsd series.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MetricType {
    /// `c` or `m`.
    Counter,
    /// `g`.
    #[default]
    Gauge,
    /// `ms`, `h` or `d`.
    Timer,
    /// `s`.
    Set,
}

/// The settings of one input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spec {
    /// The format of the payloads.
    pub decoder: Decoder,
    /// Replaces `{input}` in topics.
    pub name: String,
    /// Replaces `{port}` in topics.
    pub port: u16,
    /// Topic of the kept records, with fields in braces.
    pub topic: String,
    /// Maximum length of a topic.
    pub topic_bytes_max: usize,
    /// Maximum length of an event's topic and payload together.
    pub event_bytes_max: usize,
    /// Syslog and JSON: the rules that extract fields.
    pub extract: Vec<ExtractSpec>,
    /// The `where` filter.
    pub filter: Option<String>,
    /// The lookups, in the order in which they run.
    pub lookups: Vec<LookupSpec>,
    /// The share of records to keep.
    pub keep: Keep,
    /// The summaries.
    pub summaries: Vec<SummarySpec>,
    /// Syslog: the zone of timestamps without an offset.
    pub time_zone: TimeZone,
    /// Syslog: the address and prefix length of each network whose senders are in another zone, and that zone.
    pub time_zones: Vec<(IpAddr, u8, TimeZone)>,
    /// Syslog: whether records have the field `raw`, with the message as it was received.
    pub raw: bool,
    /// Flow: additional elements.
    pub elements: Vec<Element>,
    /// Flow: the sampling rate if the exporter reports none.
    pub default_sampling_rate: Option<u32>,
    /// Flow: the same for certain exporters.
    pub default_sampling_rates: Vec<DefaultRate>,
    /// Flow: the sampling rate, whatever the exporter reports.
    pub override_sampling_rate: Option<u32>,
    /// Flow: whether the times of an exporter with a wrong clock are shifted.
    pub correct_clocks: bool,
    /// Flow: whether records that repeat the traffic of others are marked.
    pub mark_copies: bool,
    /// Flow: whether records show lost exports, unmarked copies, and durations beyond `spread`.
    pub mark_doubts: bool,
    /// Flow: the filter for the external interfaces, or `none`.
    pub external: Option<String>,
    /// statsd: the flush interval.
    pub flush: Duration,
    /// statsd: maximum number of series per agent and flush.
    pub max_series: usize,
    /// statsd: number of timer values and set members that are stored individually. Also limits the number of distinct
    /// ones that are counted after that.
    pub max_values: usize,
    /// statsd: the percentiles that timers report.
    pub percentiles: Vec<Percentile>,
    /// statsd: whether signed gauges are absolute, and timer values are weighted by their sample rate.
    pub is_dogstatsd: bool,
    /// statsd: whether rows have all statistics of the reference statsd, and the flush interval.
    pub has_all_statistics: bool,
    /// Whether statsd rows have the field `sender`.
    pub names_sender: bool,
    /// statsd: the types of the series that also have a row in a flush without values.
    pub repeat_idle: Vec<MetricType>,
    /// JSON: whether an invalid payload becomes a record with its text in `message`.
    pub keeps_invalid: bool,
    /// Syslog, text and JSON: the senders' character set. Without one, invalid UTF-8 is read as Latin-1.
    pub encoding: Option<&'static Encoding>,
}

impl Spec {
    pub(crate) fn context(&self) -> InputContext<'_> {
        let has_flows = self.decoder == Decoder::Flow;
        InputContext {
            name: &self.name,
            port: self.port,
            topic_bytes_max: self.topic_bytes_max,
            has_flows,
            has_copies: false,
        }
    }

    pub(crate) fn flow_settings(&self) -> FlowSettings {
        let Self { elements, default_sampling_rates, default_sampling_rate, override_sampling_rate, .. } = self.clone();
        let reads_interfaces = self.lookups.iter().any(|lookup| lookup.source == LookupSource::Exporter);
        FlowSettings {
            elements,
            default_sampling_rates,
            default_sampling_rate,
            override_sampling_rate,
            reads_interfaces,
            corrects_clocks: self.correct_clocks,
            tracks_long_flows: self.may_read_delta_start(),
        }
    }

    fn may_read_delta_start(&self) -> bool {
        let fields = self.summaries.iter().flat_map(|it| [&it.by, &it.min, &it.max, &it.distinct]).flatten();
        let filters = self.summaries.iter().flat_map(|it| &it.filter).chain(&self.filter);
        self.keep != Keep::None
            || self.summaries.iter().any(|summary| summary.spread.is_some())
            || fields.chain(filters).any(|text| text.contains("delta_start"))
    }

    /// Returns the default settings, without the marks and the corrected clocks that a configuration gives to flows.
    pub fn new(decoder: Decoder, topic: &str) -> Self {
        Self {
            decoder,
            name: String::new(),
            port: 0,
            topic: topic.to_owned(),
            topic_bytes_max: 255,
            event_bytes_max: 65_000,
            extract: Vec::new(),
            filter: None,
            lookups: Vec::new(),
            keep: Keep::All,
            summaries: Vec::new(),
            time_zone: TimeZone::default(),
            time_zones: Vec::new(),
            raw: false,
            elements: Vec::new(),
            default_sampling_rate: None,
            default_sampling_rates: Vec::new(),
            override_sampling_rate: None,
            correct_clocks: false,
            mark_copies: false,
            mark_doubts: false,
            external: None,
            flush: Duration::from_secs(10),
            max_series: 100_000,
            max_values: 900_000,
            percentiles: Percentile::DEFAULT.into(),
            is_dogstatsd: false,
            has_all_statistics: false,
            names_sender: false,
            repeat_idle: Vec::new(),
            keeps_invalid: true,
            encoding: None,
        }
    }
}
