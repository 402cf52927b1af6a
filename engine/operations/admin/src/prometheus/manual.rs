//! Generates docs/reference/metrics.md.

use std::fmt::Write as _;
use std::path::Path;

use eventstream_metrics::{DeadLetterReason, LostReason, MalformedReason};

use super::table;

const ALERTS: &str = include_str!("../../../../../configs/prometheus/alerts.yaml");

fn metrics() -> String {
    let mut text = "## Metrics\n\n| metric | type | labels | meaning |\n|---|---|---|---|\n".to_owned();
    for metric in table::all() {
        let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        let (name, kind, labels) = (metric.exported_name(), metric.kind.as_ref(), labels.join(", "));
        let _ = writeln!(text, "| `{name}` | {kind} | {labels} | {} |", metric.help);
    }
    text
}

fn reasons() -> String {
    let mut text = "## Reasons\n\n| reason | outcome | meaning |\n|---|---|---|\n".to_owned();
    let malformed = MalformedReason::ALL.iter().map(|reason| ("malformed", reason.name(), reason.description()));
    let lost = LostReason::ALL.iter().map(|reason| ("lost", reason.name(), reason.description()));
    let dead = DeadLetterReason::ALL.iter().map(|reason| ("dead-lettered", reason.name(), reason.description()));
    for (outcome, name, meaning) in malformed.chain(dead).chain(lost) {
        let _ = writeln!(text, "| `{name}` | {outcome} | {meaning} |");
    }
    text
}

/// Lists the shipped alerts, apart from those that are generated from health conditions.
fn alerts() -> String {
    let mut text = "## Alerts\n\n| alert | summary |\n|---|---|\n".to_owned();
    let (written, _) = ALERTS.split_once("The rest of this file is generated").expect("the file has the marker");
    for rule in written.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap_or_default();
        let summary = rule.lines().find_map(|line| line.trim().strip_prefix("summary: "));
        let summary = summary.unwrap_or_else(|| panic!("{name} has no summary")).trim_matches(['"', '\'']);
        // Templates such as `{{ $labels.reason }}` become placeholders.
        let parts = summary.split("{{").map(|part| part.split_once("}}").map_or(part, |(_, rest)| rest));
        let _ = writeln!(text, "| `{name}` | {} |", parts.collect::<Vec<_>>().join("…"));
    }
    text
}

#[test]
fn the_manual_has_every_metric() {
    let files = [("docs/reference/metrics.md", [metrics(), reasons(), alerts()].join("\n"))];
    eventstream_settings::keep_current(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.."), &files);
}
