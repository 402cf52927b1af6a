//! The record rates of inputs that have a decoder, the losses of flow exporters, and findings about both.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Step;
use super::findings::{Finding, problem, warning};
use crate::admin::display::short;
use crate::metrics::{ExporterReport, InputRecords, Report};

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
    pub lost_per_s: f64,
    pub lost: u64,
    /// The unit of the loss: `records` or `datagrams`.
    pub unit: String,
}

/// The drop and refusal reasons that are caused by a limit, each with its fix.
const LIMITS: [(&str, &str); 8] = [
    ("exporters", "Raise the input's max_exporters, or restrict its senders with `allow`."),
    ("templates", "Raise the input's max_templates. `eventstream templates` lists the known ones."),
    ("options", "One address reports more than 1,024 sampling rates. Set override_sampling_rate."),
    ("held_limit", "Make the exporters send their templates more often, or raise the input's max_held_bytes."),
    ("series_limit", "Look for ids in metric names and tags, or raise the input's max_series."),
    ("value_limit", "Shorten the input's flush, or raise its max_values."),
    ("too_large", "Shorten the records, or raise limits.frame_bytes."),
    ("rows", "Set `top` on large summaries, and check that rows fit in limits.frame_bytes."),
];

/// One input's counts in two consecutive reports.
struct InputStep<'a> {
    name: &'a str,
    before: InputRecords,
    now: &'a InputRecords,
    seconds: f64,
}

impl InputStep<'_> {
    fn rate(&self, count: impl Fn(&InputRecords) -> u64) -> f64 {
        count(self.now).saturating_sub(count(&self.before)) as f64 / self.seconds
    }

    /// Returns the reasons whose counts have grown, with their rates.
    fn growing(&self, counts: fn(&InputRecords) -> &BTreeMap<String, u64>) -> Vec<(&str, f64)> {
        let rate = |reason: &str| self.rate(|records| counts(records).get(reason).copied().unwrap_or(0));
        counts(self.now).keys().map(|reason| (reason.as_str(), rate(reason))).filter(|(_, rate)| *rate > 0.0).collect()
    }

    fn findings(&self) -> Vec<Finding> {
        let (name, mut found) = (self.name, Vec::new());
        let mut invalid = self.growing(|records| &records.undecodable);
        let dropped = self.growing(|records| &records.dropped);
        // A malformed statsd line also makes its message undecodable.
        invalid.extend(dropped.iter().filter(|(reason, _)| *reason == "unsupported"));
        if !invalid.is_empty() {
            let remedy = format!("Inspect the samples with `eventstream dlq list --topic undecodable/{name}`.");
            found.push(warning(format!("Input {name} cannot decode some messages"), listed(&invalid), &remedy));
        }
        let (waiting, expired) = (self.now.waiting_for_template, dropped.iter().find(|(why, _)| *why == "no_template"));
        if waiting > 0 || expired.is_some() {
            let title = format!("Input {name} has flows without a template");
            let detail = format!("{waiting} sets of flow data are waiting for their template.");
            let remedy = "Make the exporter send its templates more often. `eventstream templates` shows which one.";
            found.push(match expired {
                Some((_, rate)) => {
                    problem(title, format!("{detail} {}/s have timed out.", at_least_one(*rate)), remedy)
                }
                None => warning(title, detail, remedy),
            });
        }
        let rows = ("rows", self.rate(|records| records.rows.dropped));
        let refused = [self.growing(|records| &records.refused), dropped, vec![rows]].concat();
        for (limit, remedy) in LIMITS {
            if let Some(reached) = refused.iter().find(|(reason, rate)| *reason == limit && *rate > 0.0) {
                let detail = format!("{}/s are being refused or dropped.", at_least_one(reached.1));
                found.push(problem(format!("Input {name} has reached a limit: {limit}"), detail, remedy));
            }
        }
        found
    }
}

fn at_least_one(rate: f64) -> String {
    short(rate.max(1.0))
}

fn listed(rates: &[(&str, f64)]) -> String {
    let parts: Vec<String> = rates.iter().map(|(reason, rate)| format!("{}/s {reason}", at_least_one(*rate))).collect();
    format!("{}.", parts.join(", "))
}

fn records(report: &Report) -> impl Iterator<Item = (&str, &InputRecords)> {
    report.ledger.inputs.iter().filter_map(|input| Some((input.name.as_str(), input.records.as_ref()?)))
}

impl Step<'_> {
    fn decoding_inputs(&self) -> impl Iterator<Item = InputStep<'_>> {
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
        let loss = |now: &ExporterReport| {
            let is_same = |other: &&ExporterReport| {
                (other.domain, &other.source, &other.agent, &other.format, &other.input)
                    == (now.domain, &now.source, &now.agent, &now.format, &now.input)
            };
            ExporterLoss {
                name: format!("{} {} domain {}", now.agent, now.format, now.domain),
                input: now.input.clone(),
                lost_per_s: self.rate(|report| report.exporters.iter().find(is_same).map_or(0, |found| found.lost)),
                lost: now.lost,
                unit: now.lost_unit.clone(),
            }
        };
        self.now.exporters.iter().filter(|exporter| exporter.lost > 0).map(loss).collect()
    }

    /// Returns whether all new `rejected` dead letters are samples of undecodable messages, not handler rejections.
    pub(super) fn rejects_only_samples(&self) -> bool {
        let rejected = |report: &Report| report.ledger.events.dead_lettered.get("rejected").copied().unwrap_or(0);
        let samples = |report: &Report| records(report).map(|(_, records)| records.dead_lettered).sum::<u64>();
        self.rate(|report| rejected(report).saturating_sub(samples(report))) == 0.0
    }
}

pub(super) fn findings(step: &Step<'_>, exporters: &[ExporterLoss]) -> Vec<Finding> {
    let mut found: Vec<Finding> = step.decoding_inputs().flat_map(|input| input.findings()).collect();
    let losing = || exporters.iter().filter(|exporter| exporter.lost_per_s > 0.0);
    if let Some(worst) = losing().max_by(|one, other| one.lost_per_s.total_cmp(&other.lost_per_s)) {
        let ExporterLoss { name, lost_per_s, unit, .. } = worst;
        let (rate, count) = (at_least_one(*lost_per_s), losing().count());
        found.push(problem(
            "Flows are being lost before they reach the decoder".into(),
            format!("{rate} {unit}/s are missing from the sequence of {name}. Exporters with gaps: {count}."),
            "If the `received` stage shows no losses, check the network path and the exporter's own drop counters.",
        ));
    }
    if step.now.has_unsaved_templates {
        found.push(warning(
            "Flow templates cannot be saved".into(),
            "After a restart, flows would wait until their exporters send the templates again.".into(),
            "See the log for the cause. The engine retries automatically.",
        ));
    }
    found
}
