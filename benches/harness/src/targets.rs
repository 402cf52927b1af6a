//! The project's performance targets, and a table that shows which of them the stored results meet.

use std::fmt::Write;

use self::Limit::{AtLeast, AtMost, Value};
use super::results::Results;
use super::runs::Runs;
use super::table::bold_if;

#[derive(Clone, Copy, Debug)]
pub enum Limit {
    /// The measured value must be at most this multiple of the named baseline's value.
    AtMost(f64, &'static str),
    /// The measured value must be at least this multiple of the named baseline's value.
    AtLeast(f64, &'static str),
    /// The measured value must not exceed this limit, in the given unit.
    Value(f64, &'static str),
}

/// A metric and its limit.
type Goal = (&'static str, Limit);

/// A target: the job, its case as `benchmark/case`, and the goals that it must all meet.
pub type Target = (&'static str, &'static str, &'static [Goal]);

const NO_LOSS: Goal = ("lost", Value(0.0, "%"));
const NO_EVENT_LOST: Goal = ("lost", Value(0.0, "events"));
const NFDUMP: &str = "nfdump, LZ4";

const fn cpu(multiple: f64, specialist: &'static str) -> Goal {
    ("CPU", AtMost(multiple, specialist))
}

pub const TARGETS: &[Target] = &[
    ("Receive a flood of small datagrams", "e2e/xdp_1ev", &[("receive cost", AtMost(0.3, "socket loop"))]),
    ("Receive a flood of large datagrams", "e2e/xdp_23ev", &[("throughput", AtLeast(1.0, "socket loop"))]),
    (
        "Handle 100,000 events/s with low latency",
        "e2e/latency_100k",
        &[("p50", AtMost(1.0, "socket loop")), ("p99", AtMost(1.0, "socket loop"))],
    ),
    ("Send durable acks to one waiting client", "e2e/waiting_1conn", &[("ack rate", AtLeast(1.0, "Redis"))]),
    ("Send durable acks to 32 waiting clients", "e2e/waiting_32conn", &[("ack rate", AtLeast(0.9, "Redis"))]),
    (
        "Store 500,000 frames/s, 23 per datagram",
        "e2e/stored_23ev",
        &[("process time", AtMost(1.6, "zstd loop")), NO_EVENT_LOST],
    ),
    (
        "Store 30,000 frames/s, one per datagram",
        "e2e/stored_1ev",
        &[("process time", AtMost(2.2, "zstd loop")), NO_EVENT_LOST],
    ),
    (
        "Replicate 100,000 frames/s to three nodes",
        "e2e/stored_cluster",
        &[("process time", AtMost(2.0, "one engine")), NO_EVENT_LOST],
    ),
    ("Store 10,000 flows/s", "jobs/store_light", &[cpu(2.0, "nfcapd"), NO_LOSS]),
    ("Store 200,000 flows/s", "jobs/store_heavy", &[cpu(1.0, "nfcapd"), NO_LOSS]),
    ("Store and summarize 10,000 flows/s", "jobs/history_light", &[cpu(2.0, "nfcapd"), NO_LOSS]),
    ("Store and summarize 100,000 flows/s", "jobs/history_heavy", &[cpu(1.6, "nfcapd"), NO_LOSS]),
    (
        "Write 1,000 syslog messages/s to files",
        "jobs/files_light",
        &[cpu(0.9, "rsyslog"), ("memory", Value(80.0, "MiB")), NO_LOSS],
    ),
    ("Write the same messages with four shards", "jobs/files_shards", &[cpu(1.2, "rsyslog"), NO_LOSS]),
    (
        "Write 20,000 syslog messages/s to files",
        "jobs/files_heavy",
        &[cpu(0.75, "rsyslog"), ("memory", Value(120.0, "MiB")), NO_LOSS],
    ),
    (
        "Forward 30,000 flows/s to a mock of Kafka",
        "jobs/kafka",
        &[cpu(7.0, "nfcapd"), ("busiest later thread", AtMost(1.0, "nfcapd")), NO_LOSS],
    ),
    ("Aggregate 100,000 statsd values/s for Graphite", "jobs/statsd", &[cpu(0.1, "statsd"), NO_LOSS]),
    (
        "Query stored flows",
        "storage/flows",
        &[
            ("CPU, top sources", AtMost(0.25, NFDUMP)),
            ("CPU, top ports of a network", AtMost(0.25, NFDUMP)),
            ("CPU, one rare address", AtMost(0.25, NFDUMP)),
        ],
    ),
    ("Keep flows in little disk space", "storage/flows", &[("disk use", AtMost(0.5, NFDUMP))]),
    ("Store as much of a flood as possible", "overload/flows_4m", &[("stored rate", AtLeast(1.0, "nfcapd"))]),
];

pub fn render(targets: &[Target], results: &Results) -> String {
    let mut text = String::from("| job | case | goals | results | status |\n|---|---|---|---|---|\n");
    let mut runs = Runs::default();
    for (job, case, goals) in targets {
        let outcomes: Option<Vec<_>> = goals.iter().map(|goal| evaluate(case, goal, results)).collect();
        let cells = outcomes.zip(results.find(case)).map_or("| not measured".to_owned(), |(outcomes, measurement)| {
            let figures = goals.iter().zip(&outcomes).map(|((_, limit), (value, is_met))| {
                let unit = if let Value(_, unit) = limit { unit } else { "×" };
                format!("{} {unit}", bold_if(!is_met, *value))
            });
            let status = if outcomes.iter().all(|(_, is_met)| *is_met) { "met" } else { "**missed**" };
            runs.add(measurement);
            format!("{} | {status}", Vec::from_iter(figures).join("<br>"))
        });
        let goals = goals.iter().map(|(metric, limit)| match limit {
            AtMost(limit, baseline) => format!("{metric} ≤ {limit} × {baseline}"),
            AtLeast(limit, baseline) => format!("{metric} ≥ {limit} × {baseline}"),
            Value(limit, unit) => format!("{metric} ≤ {limit} {unit}"),
        });
        let _ = writeln!(text, "| {job} | `{case}` | {} | {cells} |", Vec::from_iter(goals).join("<br>"));
    }
    text + &runs.legend()
}

/// Returns the measured value or ratio, and whether it meets the goal.
fn evaluate(case: &str, (metric, limit): &Goal, results: &Results) -> Option<(f64, bool)> {
    let rows = || results.find(case).into_iter().flat_map(|case| &case.rows).filter(|row| row.metric == *metric);
    let multiple = |baseline: &str| rows().find(|row| row.baseline == baseline)?.quotient();
    match *limit {
        AtMost(limit, baseline) => multiple(baseline).map(|value| (value, value <= limit)),
        AtLeast(limit, baseline) => multiple(baseline).map(|value| (value, value >= limit)),
        Value(limit, _) => rows().next().map(|row| (row.ours.median, row.ours.median <= limit)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::measurement;

    #[test]
    fn missed_targets_are_marked() {
        let results = Results(vec![("e2e", vec![measurement("a", "Monday", 4.0, &[("x", &[8.0]), ("y", &[])])])]);
        let cases: [(&[Goal], &str); 6] = [
            (&[("CPU", AtMost(0.5, "x"))], "| CPU ≤ 0.5 × x | 0.50 × | met |\n"),
            (&[("CPU", AtMost(0.4, "x"))], "| **0.50** × | **missed** |"),
            (&[("CPU", AtLeast(0.4, "x"))], "| 0.50 × | met |"),
            (&[("CPU", AtLeast(2.0, "x"))], "| **0.50** × | **missed** |"),
            (&[("CPU", AtMost(0.5, "x")), ("CPU", Value(3.0, "ns"))], "≤ 3 ns | 0.50 ×<br>**4.00** ns | **missed** |"),
            (&[("CPU", AtMost(0.5, "x")), ("CPU", AtMost(1.0, "y"))], "| | not measured |\n"),
        ];
        for (goals, expected) in cases {
            let text = render(&[("A", "e2e/a", goals)], &results);
            assert!(text.contains(expected), "{text}");
        }
    }
}
