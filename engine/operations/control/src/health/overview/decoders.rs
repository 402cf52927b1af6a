//! The record rates of inputs that have a decoder, and the losses of flow exporters.

use std::collections::{BTreeMap, HashMap};

use eventstream_metrics::{ExporterReport, InputRecords, Report};
use serde::Serialize;

use super::Step;

/// The record ledger of one input.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct DecoderRates {
    /// Name of the input.
    pub input: String,
    pub decoded_per_s: f64,
    pub kept_per_s: f64,
    pub filtered_per_s: f64,
    pub sampled_out_per_s: f64,
    pub summarized_only_per_s: f64,
    /// Number of flow sets that are waiting for their template now.
    pub waiting: u64,
    /// Number of records dropped since the engine started.
    pub dropped: u64,
    /// Number of undecodable messages since the engine started.
    pub undecodable: u64,
}

/// A flow exporter whose sequence numbers have gaps.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ExporterLoss {
    /// The exporter's address, protocol and domain.
    pub name: String,
    /// Name of the input.
    pub input: String,
    /// Address of the sender, which decides who may see `name`.
    #[serde(skip)]
    pub source: String,
    pub lost_per_s: f64,
    pub lost: u64,
    /// The unit of the loss: `records` or `datagrams`.
    pub unit: String,
}

/// One input's counts in two consecutive reports.
pub(crate) struct InputStep<'a> {
    pub name: &'a str,
    before: InputRecords,
    pub now: &'a InputRecords,
    seconds: f64,
}

impl InputStep<'_> {
    pub fn rate(&self, count: impl Fn(&InputRecords) -> u64) -> f64 {
        count(self.now).saturating_sub(count(&self.before)) as f64 / self.seconds
    }

    /// Returns the reasons whose counts have grown, with their rates.
    pub fn growing(&self, counts: fn(&InputRecords) -> &BTreeMap<String, u64>) -> Vec<(&str, f64)> {
        let rate = |reason: &str| self.rate(|records| counts(records).get(reason).copied().unwrap_or(0));
        counts(self.now).keys().map(|reason| (reason.as_str(), rate(reason))).filter(|(_, rate)| *rate > 0.0).collect()
    }
}

fn records(report: &Report) -> impl Iterator<Item = (&str, &InputRecords)> {
    report.ledger.inputs.iter().filter_map(|input| Some((input.name.as_str(), input.records.as_ref()?)))
}

fn identity(exporter: &ExporterReport) -> (u32, [&str; 4]) {
    (exporter.domain, [&exporter.source, &exporter.agent, &exporter.format, &exporter.input].map(String::as_str))
}

impl Step<'_> {
    pub fn decoding_inputs(&self) -> impl Iterator<Item = InputStep<'_>> {
        records(self.now).map(|(name, now)| {
            let before = records(self.before).find(|(other, _)| *other == name).map(|(_, records)| records.clone());
            InputStep { name, before: before.unwrap_or_default(), now, seconds: self.seconds }
        })
    }

    pub(super) fn decoders(&self) -> Vec<DecoderRates> {
        let rates = |input: InputStep<'_>| DecoderRates {
            input: input.name.to_owned(),
            decoded_per_s: input.rate(|records| records.decoded),
            kept_per_s: input.rate(|records| records.kept),
            filtered_per_s: input.rate(|records| records.filtered),
            sampled_out_per_s: input.rate(|records| records.sampled_out),
            summarized_only_per_s: input.rate(|records| records.summarized_only),
            waiting: input.now.waiting_for_template,
            dropped: input.now.dropped.values().sum(),
            undecodable: input.now.undecodable.values().sum(),
        };
        self.decoding_inputs().map(rates).collect()
    }

    pub(super) fn exporter_losses(&self) -> Vec<ExporterLoss> {
        let before: HashMap<_, _> = self.before.exporters.iter().map(|one| (identity(one), one.lost)).collect();
        let loss = |now: &ExporterReport| {
            let lost_before = before.get(&identity(now)).copied().unwrap_or(0);
            ExporterLoss {
                name: format!("{} {} domain {}", now.agent, now.format, now.domain),
                input: now.input.clone(),
                source: now.source.clone(),
                lost_per_s: now.lost.saturating_sub(lost_before) as f64 / self.seconds,
                lost: now.lost,
                unit: now.lost_unit.clone(),
            }
        };
        self.now.exporters.iter().filter(|exporter| exporter.lost > 0).map(loss).collect()
    }

    /// Returns whether all new `rejected` dead letters are samples of undecodable messages, not handler rejections.
    pub fn rejects_only_samples(&self) -> bool {
        let rejected = |report: &Report| report.ledger.events.dead_lettered.get("rejected").copied().unwrap_or(0);
        let samples = |report: &Report| records(report).map(|(_, records)| records.dead_lettered).sum::<u64>();
        self.rate(|report| rejected(report).saturating_sub(samples(report))) == 0.0
    }
}
