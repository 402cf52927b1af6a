//! Describes where each input stores its records, so that a search knows how to count them, and the web page can suggest
//! searches. The data directory has a copy, for searches without the engine.

use eventstream_config::{Config, Decoder, Input};
use eventstream_decode::{Keep, Plan};
use eventstream_storage::TopicFilter;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Flow,
    Syslog,
    Other,
}

/// The events of one input.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Source {
    pub(super) input: String,
    pub(super) kind: Kind,
    /// A topic filter for its records. `None` if it keeps none.
    pub topic: Option<String>,
    /// The filter for the interfaces at the edge of the network.
    pub(super) external: Option<String>,
    /// Whether it marks the copies within a router, but not those across routers.
    pub(super) lacks_edge: bool,
    pub summaries: Vec<SummarySource>,
    /// The fields that are looked up for only one end of a flow.
    pub(super) one_sided: Vec<String>,
    /// Each looked-up field with each field of its key.
    pub(super) lookup_keys: Vec<(String, String)>,
    /// The fields in a flow's topic, each with its level.
    pub(super) topic_fields: Vec<(usize, String)>,
}

impl Source {
    /// Returns a filter for its topics, if it stores flows.
    pub(super) fn flow_topics(&self) -> Option<TopicFilter> {
        TopicFilter::parse(self.topic.as_ref().filter(|_| self.kind == Kind::Flow)?).ok()
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct SummarySource {
    index: usize,
    /// A topic filter for its rows.
    pub topic: String,
    #[serde(rename = "where")]
    condition: Option<String>,
    /// The condition with which it leaves out copies, besides its own.
    counted: String,
    by: Vec<String>,
    sum: Vec<String>,
    pub(super) every_ms: u64,
    pub(super) spread_ms: u64,
    /// Whether late flows add rows to windows that have closed.
    pub(super) has_late_rows: bool,
}

/// Returns a filter for the topics that a template of `input` can produce.
pub(super) fn filter_of(input: &Input, template: &str) -> String {
    let port = input.udp_port.or(input.tcp_port).unwrap_or_default().to_string();
    let template = template.replace("{port}", &port).replace("{input}", &input.name);
    Vec::from_iter(template.split('/').map(|level| if level.contains('{') { "+" } else { level })).join("/")
}

pub(super) fn sources(config: &Config) -> Vec<Source> {
    let source = |input: &Input| {
        let decoding = input.decoding.as_ref();
        let spec = input.decoder_spec(&config.limits);
        let plan = spec
            .clone()
            .filter(|spec| spec.decoder == eventstream_decode::Decoder::Flow)
            .and_then(|spec| Plan::new(spec).ok());
        let summaries = spec.iter().flat_map(|spec| &spec.summaries).enumerate();
        let summaries = summaries.map(|(index, summary)| SummarySource {
            index,
            topic: filter_of(input, &summary.topic),
            condition: summary.filter.clone(),
            by: summary.by.clone(),
            sum: summary.sum.clone(),
            counted: plan.as_ref().map_or("", |plan| plan.aggregations()[index].counted()).to_owned(),
            every_ms: summary.every.as_millis() as u64,
            spread_ms: summary.spread.unwrap_or_default().as_millis() as u64,
            has_late_rows: summary.spread.is_some() && decoding.is_some_and(|decoding| decoding.correct_clocks),
        });
        let keeps_records = decoding.is_none_or(|decoding| decoding.keep != Keep::None);
        Source {
            input: input.name.to_string(),
            kind: match decoding.map(|decoding| decoding.decode) {
                Some(Decoder::Flow) => Kind::Flow,
                Some(Decoder::Syslog | Decoder::Text) => Kind::Syslog,
                _ => Kind::Other,
            },
            topic: keeps_records.then(|| filter_of(input, input.topic.as_str())),
            external: decoding.and_then(|decoding| decoding.external.clone()),
            lacks_edge: spec.as_ref().is_some_and(|spec| spec.mark_copies && spec.external.is_none()),
            summaries: summaries.collect(),
            one_sided: plan.as_ref().map_or_else(Vec::new, |plan| plan.schema().one_sided_names()),
            lookup_keys: plan.as_ref().map_or_else(Vec::new, |plan| plan.schema().lookup_key_names()),
            topic_fields: plan.as_ref().map_or_else(Vec::new, |plan| plan.topic_fields()),
        }
    };
    config.inputs.iter().map(source).collect()
}
