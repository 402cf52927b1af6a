//! Formats the report of a NIC measurement. It is meant to be published, so it has no addresses or host names.

use std::collections::BTreeMap;
use std::path::Path;

use eventstream_harness::Setting;
use eventstream_support::process::{capture, child_command};
use serde_json::Value;

use super::list;
use super::trial::{Outcome, Trial};
use crate::run::report::grouped;

/// A label and its text.
type Line = (String, String);

/// The facts about the host. They are gathered once, because starting processes would disturb a run.
pub struct Summary {
    heading: Vec<Line>,
    topology: Value,
}

impl Summary {
    pub fn new(engine: &Path, config: Option<&Path>) -> Self {
        let mut command = child_command(engine);
        command.args(["topology", "--json"]).args(config.iter().flat_map(|file| [Path::new("--config"), file]));
        let topology = serde_json::from_str(&capture(&mut command).unwrap_or_default()).unwrap_or_default();
        let Setting { commit, machine, .. } = Setting::of_machine();
        let settings = if config.is_some() { "custom configuration" } else { "configs/default.yaml" };
        let heading = vec![("engine".into(), format!("commit {commit}, {settings}")), ("machine".into(), machine)];
        Self { heading, topology }
    }

    /// Returns the report as a Markdown code block. `report` is the engine's latest report.
    pub(super) fn text(&self, report: &Value, trials: &[Trial]) -> String {
        if trials.is_empty() {
            let reason = if report["pktgen"].is_null() {
                "no pktgen packet arrived"
            } else {
                "the control socket reported no run"
            };
            return format!("The NIC was not measured, because {reason}.");
        }
        let mut lines = self.heading.clone();
        lines.extend(placement(&self.topology, report));
        lines.extend(results(trials));
        let format = |(label, text): &Line| format!("{label:<15}{}\n", text.replace('\n', &format!("\n{:15}", "")));
        format!(
            "Paste this into an issue:\n\n```text\n{}\
             Latencies end at the handler, and leave out the wire and the NIC.\n\
             Packets that the network loses at the very end of a run leave no gap: \
             compare `received` with `sent`.\n```",
            String::from_iter(lines.iter().map(format))
        )
    }
}

/// Describes the devices, the modes of their queues, and the data threads.
fn placement(topology: &Value, report: &Value) -> Vec<Line> {
    let shown = |value: &Value| match value {
        Value::Null => "unknown".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let mut devices = BTreeMap::<String, Vec<String>>::new();
    for queue in list(&report["queues"]) {
        devices.entry(shown(&queue["iface"])).or_default().push(shown(&queue["mode"]));
    }
    let mut lines = Vec::new();
    for (name, modes) in devices {
        let device = list(&topology["interfaces"]).find(|device| device["name"] == name).unwrap_or(&Value::Null);
        let [driver, node] = ["driver", "node"].map(|key| shown(&device[key]));
        lines.push(("NIC".into(), format!("{name}, driver {driver}, NUMA node {node}")));
        lines.push(("queues".into(), counted(modes)));
    }
    let threads = list(&report["runners"]).map(|runner| {
        let cpu = list(&topology["machine"]["cpus"]).find(|cpu| cpu["number"] == runner["cpu"]);
        format!("{} on NUMA node {}", shown(&runner["idle"]), shown(&cpu.unwrap_or(&Value::Null)["node"]))
    });
    lines.push(("data threads".into(), counted(threads.collect())));
    lines
}

/// Formats a list such as `3 × a, 1 × b`.
fn counted(mut items: Vec<String>) -> String {
    items.sort();
    Vec::from_iter(items.chunk_by(String::eq).map(|same| format!("{} × {}", same.len(), same[0]))).join(", ")
}

pub(super) fn results(trials: &[Trial]) -> Vec<Line> {
    let numbered = || trials.iter().zip(1..);
    let mut lines = Vec::new();
    let mut add = |label: &str, text: String| lines.push((label.to_owned(), text));
    match numbered().filter(|(trial, _)| trial.is_lossless()).max_by_key(|(trial, _)| trial.handled_per_s) {
        Some((best, run)) => {
            let has_failed = |trial: &Trial| matches!(trial.outcome, Outcome::Lost(_) | Outcome::Queued);
            let caveat = if trials.iter().all(Trial::is_lossless) {
                "; no loss up to the sender's highest rate, so this is a lower bound"
            } else if !trials.iter().any(has_failed) {
                "; other runs were inconclusive, so this is a lower bound"
            } else if trials[..run].iter().any(has_failed) {
                ", although an earlier run failed"
            } else {
                ""
            };
            let rate = grouped(best.handled_per_s.unwrap_or(0) as i64);
            add("lossless rate", format!("{rate} packets/s in run {run}{caveat}"));
            add("latency", best.latency.clone());
            add("traffic", best.traffic.clone());
        }
        None => add("lossless rate", "no lossless rate was seen".into()),
    }
    let first = numbered().find(|(trial, _)| matches!(trial.outcome, Outcome::Lost(_)));
    add("first loss", first.map_or("none was counted".into(), |(trial, run)| format!("run {run} {}", trial.outcome)));
    numbered()
        .for_each(|(trial, run)| add(&format!("run {run}"), format!("{trial}\n{}; {}", trial.latency, trial.limits)));
    lines
}
