//! Compares the ledgers of an engine's consecutive runs with what was sent, and with what can be read back.

use std::process::Command;

use eventstream_support::process::capture;
use eventstream_tests::binaries;
use eventstream_tests::engine_process::{count, sum};
use eventstream_tools::devices::Totals;
use serde_json::Value;

use crate::disk::Disk;

/// Returns the number of events that are in the log.
pub fn stored(report: &Value) -> u64 {
    sum(report, "/events/processed")
}

/// Returns the number of events that were shed.
pub fn shed(report: &Value) -> u64 {
    let reasons = ["dead_lettered/shed_dropping", "dead_lettered/shed_emergency", "lost/shed_over_budget"];
    reasons.iter().map(|reason| count(report, &format!("/events/{reason}"))).sum()
}

/// Returns the number of datagrams that the kernel dropped.
pub fn kernel_drops(report: &Value) -> u64 {
    let causes = ["socket_dropped", "kernel/rx_dropped", "kernel/rx_ring_full"];
    causes.iter().map(|cause| count(report, &format!("/datagrams/{cause}"))).sum()
}

/// Returns the number of datagrams, records and events that will not reach the log, for any reason.
pub fn losses(report: &Value) -> u64 {
    let dropped: u64 = inputs(report).map(|input| total_of(&input["records"]["dropped"])).sum();
    kernel_drops(report) + dropped + sum(report, "/events/dead_lettered") + sum(report, "/events/lost")
}

/// Returns the parts of a report that explain losses, for a failure message.
pub fn summary(report: &Value) -> String {
    let dropped: Vec<_> =
        inputs(report).map(|input| format!("{}: {}", input["name"], input["records"]["dropped"])).collect();
    format!(
        "state {}, events {}, kernel drops {}, dropped records [{}], backlog {}",
        report["state"],
        report["ledger"]["events"],
        kernel_drops(report),
        dropped.join(", "),
        report["backlog"]
    )
}

fn inputs(report: &Value) -> impl Iterator<Item = &Value> {
    report["ledger"]["inputs"].as_array().into_iter().flatten()
}

/// Returns a counter, or the sum of an object's counters.
fn total_of(value: &Value) -> u64 {
    value.as_object().map_or(value.as_u64().unwrap_or(0), |reasons| reasons.values().map(total_of).sum())
}

/// Sums the counters at `path` of the input `name` over all runs.
pub fn input_total(reports: &[Value], name: &str, path: &str) -> u64 {
    let runs = reports.iter().flat_map(inputs).filter(|input| input["name"] == name);
    runs.filter_map(|input| input.pointer(path)).map(total_of).sum()
}

/// Asserts that the ledgers account for everything that was `sent` to each input, except for the datagrams that the
/// link dropped. All datagrams of an input must have the same number of records.
pub fn assert_accounted(reports: &[Value], sent: &[(&str, Totals)], link_drops: u64) {
    let runs = reports.iter().map(summary).collect::<Vec<_>>().join("\n");
    let (mut missing, mut events) = (0, 0);
    for (name, sent) in sent {
        let total = |path| input_total(reports, name, path);
        let received = total("/datagrams/received");
        assert!(received <= sent.datagrams, "{name}: received {received} of {}", sent.datagrams);
        let records = received * (sent.records / sent.datagrams);
        let outcomes = total("/records/kept") + total("/records/summarized_only") + total("/records/dropped");
        assert_eq!([total("/records/decoded"), outcomes], [records; 2], "{name}: decoded records, outcomes\n{runs}");
        assert_eq!(total("/events"), total("/records/kept"), "{name}: events, and kept records");
        missing += sent.datagrams - received;
        events += total("/events") + total("/records/rows/published");
    }
    let dropped = link_drops + reports.iter().map(kernel_drops).sum::<u64>();
    assert_eq!(missing, dropped, "datagrams that were not received, and counted drops\n{runs}");
    let outcomes = |report| stored(report) + sum(report, "/events/dead_lettered") + sum(report, "/events/lost");
    assert_eq!(reports.iter().map(outcomes).sum::<u64>(), events, "outcomes, and events of the inputs\n{runs}");
}

/// Aggregates the events on `disk` with `eventstream search`, and returns the rows.
pub fn search(disk: &Disk, arguments: &[&str]) -> Vec<Value> {
    let mut command = Command::new(binaries::engine());
    command.arg("search").args(arguments).args(["--json", "--directory"]).arg(disk.data_directory());
    let rows = capture(&mut command).unwrap_or_else(|error| panic!("{error}"));
    rows.lines().map(|row| serde_json::from_str(row).expect("a row is JSON")).collect()
}

/// Counts the events on `disk` that match a topic filter and further options of `eventstream search`.
pub fn read_back(disk: &Disk, arguments: &[&str]) -> u64 {
    search(disk, &[arguments, &["--count"]].concat()).iter().map(|row| total_of(&row["count"])).sum()
}
