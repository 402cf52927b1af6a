//! Keeps the tables in docs/metrics.md in sync with the code.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use super::table;
use crate::metrics::{DeadLetterReason, LostReason, MalformedReason};

const METRICS: &str = "| metric | type | labels | meaning |";
const REASONS: &str = "| reason | outcome | meaning |";

fn metrics() -> String {
    let mut text = format!("{METRICS}\n|---|---|---|---|\n");
    for metric in table::all() {
        let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        let (name, kind, labels) = (metric.exported_name(), metric.kind.as_str(), labels.join(", "));
        let _ = writeln!(text, "| `{name}` | {kind} | {labels} | {} |", metric.help);
    }
    text
}

fn reasons() -> String {
    let mut text = format!("{REASONS}\n|---|---|---|\n");
    let malformed = MalformedReason::ALL.iter().map(|reason| ("malformed", reason.name(), reason.description()));
    let lost = LostReason::ALL.iter().map(|reason| ("lost", reason.name(), reason.description()));
    let dead = DeadLetterReason::ALL.iter().map(|reason| ("dead-lettered", reason.name(), reason.description()));
    for (outcome, name, meaning) in malformed.chain(dead).chain(lost) {
        let _ = writeln!(text, "| `{name}` | {outcome} | {meaning} |");
    }
    text
}

/// Finds the table in `page` that has the same header line as `table`, and returns the page with that table replaced.
fn with_table(page: &str, table: &str) -> String {
    let head = table.lines().next().expect("the table has a header");
    let start = page.find(head).unwrap_or_else(|| panic!("no line `{head}`"));
    let end = page[start..].find("\n\n").map_or(page.len(), |length| start + length + 1);
    [&page[..start], table, &page[end..]].concat()
}

#[test]
fn the_manual_has_every_metric() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/metrics.md");
    let page = fs::read_to_string(&path).expect("docs/metrics.md is readable");
    let right = with_table(&with_table(&page, &metrics()), &reasons());
    if page != right {
        fs::write(&path, right).expect("docs/metrics.md is writable");
        panic!("docs/metrics.md was out of date; its tables have been regenerated");
    }
}
