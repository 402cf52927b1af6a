//! Selects and formats the figures that the README quotes.

use std::fmt::Write;

use super::results::{Measurement, Results};
use super::row::{Against, Row};
use super::runs::Runs;
use super::table::rounded;

/// One line of a summary: the label, the case as `benchmark/case`, the metric, and a baseline name prefix. The line
/// shows the best of the matching baselines.
pub type Line = (&'static str, &'static str, &'static str, &'static str);

/// The README's figures. They include losses, and a label names any difference in the work.
pub const HEADLINES: &[Line] = &[
    ("CPU to receive a flood of small datagrams from 64 senders", "e2e/xdp_1ev", "receive cost", "socket loop"),
    ("The same flood, against AF_XDP alone", "e2e/xdp_1ev", "receive cost", "AF_XDP loop"),
    ("The same flood from one sender", "e2e/xdp_1sender", "receive cost", "socket loop"),
    ("Median latency at 100,000 events/s", "e2e/latency_100k", "p50", "AF_XDP loop"),
    ("CPU to aggregate statsd, 100,000/s", "e2e/decode_statsd", "CPU", "statsd"),
    ("CPU to write syslog to files, 50,000/s; the recipe syncs every 200 ms", "e2e/job_files", "CPU", "rsyslog"),
    ("Memory for that", "e2e/job_files", "memory", "rsyslog"),
    ("CPU to store flows with zstd", "storage/flows", "CPU to store", "nfdump, LZ4"),
    ("Disk space for that; nfdump's bzip2 is smaller than LZ4, but slower", "storage/flows", "disk use", "nfdump, LZ4"),
    ("Disk space against Parquet", "storage/flows", "disk use", "DuckDB"),
];

/// Formats a table with our result and the baseline's for each of `lines`. The better one is bold.
pub fn render(title: &str, lines: &[Line], results: &Results) -> String {
    let mut text = format!("| {title} | EventStreamCore | baseline | run |\n|---|---|---|---|\n");
    let mut runs = Runs::default();
    for (label, case, metric, baselines) in lines {
        let found = results.find(case).and_then(|case| Some((case, best(case, metric, baselines)?)));
        let cells = found.map_or("not measured | |".to_owned(), |(case, (row, Against { theirs, ratio }))| {
            let cell = |value: f64, is_better: bool| {
                let mark = if is_better { "**" } else { "" };
                format!("{mark}{}{mark}", rounded(value))
            };
            let (ours, theirs) = (cell(row.ours.median, ratio.median > 1.0), cell(theirs.median, ratio.median < 1.0));
            format!("{ours} {} | {theirs} ({}) | {}", row.unit, row.baseline, runs.number(case))
        });
        let _ = writeln!(text, "| {label} | {cells} |");
    }
    text + &runs.legend()
}

/// Returns the row with the best result among the baselines whose names start with `prefix`.
fn best<'a>(measurement: &'a Measurement, metric: &str, prefix: &str) -> Option<(&'a Row, Against)> {
    let rows = measurement.rows.iter().filter(|row| row.metric == metric && row.baseline.starts_with(prefix));
    rows.filter_map(|row| Some((row, row.against?))).min_by(|(_, a), (_, b)| a.ratio.median.total_cmp(&b.ratio.median))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::measurement;

    #[test]
    fn a_summary_quotes_the_best_configuration_of_the_baseline() {
        let baselines: [(&str, &[f64]); 4] =
            [("peer", &[9.0]), ("peer, tuned", &[3.0]), ("peer, missing", &[]), ("other", &[1.0])];
        let results = Results(vec![("e2e", vec![measurement("a", "Monday", 4.0, &baselines)])]);
        let table = render("task", &[("A", "e2e/a", "CPU", "peer")], &results);
        assert!(table.contains("| A | 4.00 ns | **3.00** (peer, tuned) | 1 |\n"), "{table}");
    }

    #[test]
    fn each_line_names_its_machine_and_commit() {
        let mut cases = ["a", "b", "c"].map(|case| measurement(case, "Monday", 4.0, &[("peer", &[9.0])]));
        cases[1].setting.machine = "6502".into();
        let lines = ["e2e/a", "e2e/b", "e2e/c"].map(|case| (case, case, "CPU", "peer"));
        let table = render("task", &lines, &Results(vec![("e2e", cases.into())]));
        let runs = Vec::from_iter(table.lines().filter_map(|line| Some(line.split_once("(peer) ")?.1)));
        assert_eq!(runs, ["| 1 |", "| 2 |", "| 1 |"]);
        assert!(table.ends_with("|\n\nRun 1: Z80, at commit abc.\nRun 2: 6502, at commit abc.\n"), "{table}");
    }
}
