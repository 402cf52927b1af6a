//! The losses that flow exporters' sequence numbers reveal, and the drops that they report.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use eventstream_decode::ExporterInfo;
use serde::{Deserialize, Serialize};

/// Maximum number of exporters in a report, which also bounds the cardinality of their metrics.
const EXPORTERS_MAX: usize = 256;

/// One flow exporter: a sender address, protocol and domain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExporterReport {
    /// Name of the input.
    pub input: String,
    /// Address of the sender. Empty in the total of the exporters that a client may not know.
    pub source: String,
    /// The agent address for sFlow, and otherwise the same as `source`.
    pub agent: String,
    /// The protocol: `netflow5`, `netflow9`, `ipfix` or `sflow5`.
    pub format: String,
    /// Observation domain, source id, engine or sub-agent.
    pub domain: u32,
    /// Datagrams received from the exporter.
    pub datagrams: u64,
    /// Sequence numbers that never reached the decoder. Decreases when a datagram arrives late.
    pub lost: u64,
    /// The unit of `lost`: `records` or `datagrams`.
    pub lost_unit: String,
    /// Drops that the exporter has reported about itself, by kind.
    pub dropped: BTreeMap<String, u64>,
    /// Number of times that the exporter restarted its sequence.
    pub restarts: u64,
    /// Number of known templates.
    pub templates: u64,
    /// Sets of data that are waiting for a template.
    pub waiting_sets: u64,
}

impl ExporterReport {
    /// Describes an exporter that sends to `input`.
    pub fn new(input: &str, exporter: &ExporterInfo) -> Self {
        Self {
            input: input.to_owned(),
            source: exporter.source.to_string(),
            agent: exporter.agent.to_string(),
            format: exporter.format.name().to_owned(),
            domain: exporter.domain,
            datagrams: exporter.datagrams,
            lost: exporter.lost,
            lost_unit: if exporter.format.numbers_records() { "records" } else { "datagrams" }.to_owned(),
            dropped: exporter.dropped.clone(),
            restarts: exporter.restarts,
            templates: exporter.templates.len() as u64,
            waiting_sets: exporter.held_sets as u64,
        }
    }

    /// Selects the exporters for a report from those of all inputs.
    pub fn with_most_loss(inputs: &BTreeMap<String, Vec<ExporterInfo>>) -> Vec<Self> {
        let mut all: Vec<_> =
            inputs.iter().flat_map(|(input, list)| list.iter().map(move |one| (input, one))).collect();
        all.sort_by_key(|(_, exporter)| {
            Reverse(exporter.dropped.values().copied().fold(exporter.lost, u64::saturating_add))
        });
        all.into_iter().take(EXPORTERS_MAX).map(|(input, exporter)| Self::new(input, exporter)).collect()
    }
}
