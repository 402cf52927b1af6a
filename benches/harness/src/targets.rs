//! The project's performance targets, and a table that shows which of them the stored results meet.

use std::fmt::Write;

use self::Limit::{AtLeast, AtMost, Value};
use super::results::Results;
use super::runs::Runs;
use super::table::rounded;

#[derive(Clone, Copy, Debug)]
pub enum Limit {
    /// The measured value must be at most this multiple of the named baseline's value.
    AtMost(f64, &'static str),
    /// The measured value must be at least this multiple of the named baseline's value.
    AtLeast(f64, &'static str),
    /// The measured value must not exceed this limit, in the given unit.
    Value(f64, &'static str),
}

/// A target: the case as `benchmark/case`, the metric and its limit.
pub type Target = (&'static str, &'static str, Limit);

pub const TARGETS: &[Target] = &[
    ("e2e/syslog_disk_1k", "process CPU", AtMost(1.25, "rsyslog")),
    ("e2e/syslog_disk_10k", "process CPU", AtMost(0.6, "rsyslog")),
    ("e2e/syslog_disk_50k", "process CPU", AtMost(0.5, "rsyslog")),
    ("e2e/syslog_disk_1k", "idle memory", Value(64.0, "MiB")),
    ("e2e/syslog_100k", "CPU", AtMost(0.5, "rsyslog")),
    ("e2e/syslog_flood", "CPU", AtMost(0.36, "rsyslog")),
    ("e2e/decode_flow_sums", "process time", AtMost(0.2, "nfacctd")),
    ("e2e/decode_flow_log", "process time", AtMost(1.5, "nfcapd")),
    ("e2e/decode_syslog", "process time", AtMost(0.5, "rsyslog")),
    ("e2e/decode_statsd", "process time", AtMost(0.1, "statsd")),
    ("e2e/decode_10x_exporters", "process time", AtMost(1.5, "25 exporters")),
    ("e2e/decode_10x_templates", "process time", AtMost(1.5, "100 templates")),
    ("e2e/decode_10x_keys", "process time", AtMost(1.5, "10,000 keys")),
    ("e2e/job_files", "process time", AtMost(0.7, "rsyslog, tuned")),
    ("e2e/job_extract", "process time", AtMost(0.5, "rsyslog, tuned")),
    ("e2e/job_lookup", "process time", AtMost(0.5, "nfacctd")),
    ("core/single_events", "all", AtMost(1.5, "plain loop")),
    ("core/inputs", "all", AtMost(1.7, "plain loop")),
    ("core/pktgen", "instructions, all", AtMost(1.15, "native frames")),
    ("core/shards_single", "throughput", AtLeast(1.7, "one thread")),
    ("core/shards_packed", "throughput", AtLeast(1.7, "one thread")),
    ("core/shards_ids", "throughput", AtLeast(1.5, "one thread")),
    ("core/hand_off", "throughput", AtLeast(0.8, "one thread")),
    ("e2e/xdp_1ev", "receive cost", AtMost(0.3, "socket loop")),
    ("e2e/input_1ev", "receive cost", AtMost(0.3, "socket loop")),
    ("e2e/xdp_1ev", "throughput", AtLeast(0.9, "AF_XDP loop")),
    ("e2e/xdp_23ev", "throughput", AtLeast(1.0, "socket loop")),
    ("e2e/xdp_23ev", "throughput", AtLeast(0.4, "AF_XDP loop")),
    ("e2e/input_1ev", "receive cost", AtMost(1.15, "frames")),
    ("e2e/topics_23ev", "CPU", AtMost(1.25, "1 topic")),
    ("e2e/tcp_1conn", "throughput", AtLeast(2.5, "NATS, one CPU")),
    ("e2e/tcp_10k", "CPU", AtMost(1.2, "1 connection")),
    ("e2e/fan_10", "throughput", AtLeast(2.0, "NATS, one CPU")),
    ("e2e/fan_stopped", "throughput", AtLeast(0.9, "all reading")),
    ("e2e/log_64b", "throughput", AtLeast(0.8, "disk loop")),
    ("e2e/log_1k", "throughput", AtLeast(0.8, "disk loop")),
    ("e2e/log_always", "throughput", AtLeast(50.0, "1 in flight")),
    ("e2e/log_always", "p50", AtMost(2.5, "disk loop")),
    ("gateway/bridge_clickhouse", "throughput", AtLeast(0.6, "prepared JSON rows")),
    ("gateway/bridge_clickhouse", "throughput", AtLeast(0.6, "prepared binary rows")),
    ("gateway/bridge_parquet", "throughput", AtLeast(0.5, "DuckDB on one thread")),
    ("storage/size_raw_syslog", "disk use", AtMost(1.5, "zstd -3")),
    ("storage/size_decoded_syslog", "disk use", AtMost(1.5, "zstd -3")),
    ("storage/size_decoded_flows", "disk use", AtMost(1.25, "zstd -3")),
    ("storage/flows", "disk use", AtMost(0.5, "nfdump, LZ4")),
    ("storage/flows", "CPU to store", AtMost(1.25, "nfdump, LZ4")),
    ("storage/flows", "CPU, top sources", AtMost(0.25, "nfdump, LZ4")),
    ("storage/flows", "CPU, top ports of a network", AtMost(0.25, "nfdump, LZ4")),
    ("storage/flows", "CPU, one rare address", AtMost(0.25, "nfdump, LZ4")),
    ("storage/interfaces", "CPU, chart of 30 days", AtMost(1.0, "DuckDB")),
    ("storage/layouts", "CPU to store syslog", AtMost(1.15, "one thread")),
    ("storage/layouts", "CPU to store flows", AtMost(1.15, "one thread")),
    ("storage/layouts", "memory of an idle shard", Value(8.0, "MiB")),
    ("storage/ingest", "throughput", AtLeast(0.9, "uncompressed")),
    ("storage/replay", "throughput", AtLeast(0.5, "uncompressed")),
    ("storage/startup", "time to READY", AtMost(1.3, "a tenth of the log")),
    ("storage/search", "CPU, whole day", AtMost(1.0, "zstd and grep")),
    ("storage/search", "CPU, one minute", AtMost(0.02, "the whole day")),
];

pub fn render(targets: &[Target], results: &Results) -> String {
    let mut text = String::from("| case | run | metric | target | result | status |\n|---|---|---|---|---|---|\n");
    let mut runs = Runs::default();
    for target @ (case, metric, limit) in targets {
        let (goal, unit) = match limit {
            AtMost(limit, baseline) => (format!("≤ {limit} × {baseline}"), "×"),
            AtLeast(limit, baseline) => (format!("≥ {limit} × {baseline}"), "×"),
            Value(limit, unit) => (format!("≤ {limit} {unit}"), *unit),
        };
        let outcome = match evaluate(target, results) {
            Some((value, is_met)) => {
                format!("{} {unit} | {}", rounded(value), if is_met { "met" } else { "**missed**" })
            }
            None => "| not measured".to_owned(),
        };
        let run = results.find(case).map(|case| runs.number(case).to_string()).unwrap_or_default();
        let _ = writeln!(text, "| `{case}` | {run} | {metric} | {goal} | {outcome} |");
    }
    text + &runs.legend()
}

/// Returns the measured value or ratio, and whether it meets the target.
fn evaluate((case, metric, limit): &Target, results: &Results) -> Option<(f64, bool)> {
    let rows = || results.find(case).into_iter().flat_map(|case| &case.rows).filter(|row| row.metric == *metric);
    let multiple = |baseline: &str| {
        let row = rows().find(|row| row.baseline == baseline)?;
        Some(row.ours.median / row.against?.theirs.median)
    };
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
        for (limit, expected) in [
            (AtMost(0.5, "x"), "≤ 0.5 × x | 0.50 × | met |\n"),
            (AtMost(0.4, "x"), "| 0.50 × | **missed** |\n"),
            (AtLeast(0.4, "x"), "| 0.50 × | met |\n"),
            (AtLeast(2.0, "x"), "| 0.50 × | **missed** |\n"),
            (Value(3.0, "ns"), "≤ 3 ns | 4.00 ns | **missed** |\n"),
            (AtMost(1.0, "y"), "| | not measured |\n"),
        ] {
            let text = render(&[("e2e/a", "CPU", limit)], &results);
            assert!(text.contains(expected), "{text}");
        }
    }
}
