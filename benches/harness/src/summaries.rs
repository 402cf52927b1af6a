//! Selects and formats the figures that the README quotes.

use std::fmt::Write;

use super::results::{Measurement, Results};
use super::runs::Runs;
use super::table::rounded;

/// One line of the README's table.
pub struct Line {
    /// The metric and the job.
    label: &'static str,
    /// The baseline as the README names it, with any difference in its work.
    against: &'static str,
    /// The case, as `benchmark/case`.
    pub case: &'static str,
    pub metric: &'static str,
    /// A prefix of the baseline's name. The line shows the best of the matching configurations.
    pub baseline: &'static str,
}

/// The README's figures: first the engine's, and then the collector's. They include comparisons that we lose.
pub const HEADLINES: &[Line] = &[
    Line {
        label: "XDP throughput, 23 events/datagram",
        against: "socket loop",
        case: "e2e/xdp_23ev",
        metric: "throughput",
        baseline: "socket loop",
    },
    Line {
        label: "Median latency, spinning",
        against: "socket loop",
        case: "e2e/latency_100k",
        metric: "p50",
        baseline: "socket loop",
    },
    Line {
        label: "CPU per XDP packet",
        against: "socket loop",
        case: "e2e/xdp_1ev",
        metric: "receive cost",
        baseline: "socket loop",
    },
    Line {
        label: "Durable acks, one client",
        against: "Redis",
        case: "e2e/waiting_1conn",
        metric: "ack rate",
        baseline: "Redis",
    },
    Line {
        label: "CPU, syslog to files",
        against: "rsyslog",
        case: "jobs/files_heavy",
        metric: "CPU",
        baseline: "rsyslog",
    },
    Line {
        label: "CPU, storing and summarizing flows",
        against: "nfcapd, only storing",
        case: "jobs/history_heavy",
        metric: "CPU",
        baseline: "nfcapd",
    },
];

/// Formats the table, followed by the machine and commit that its figures come from.
pub fn render(lines: &[Line], results: &Results) -> String {
    let mut text = String::from("| measure | ours | baseline | ours ÷ baseline |\n|---|---|---|---|\n");
    let mut runs = Runs::default();
    for line in lines {
        let cells = results.find(line.case).and_then(|case| cells(case, line).inspect(|_| runs.add(case)));
        let cells = cells.unwrap_or_else(|| format!("not measured | {} |", line.against));
        let _ = writeln!(text, "| {} | {cells} |", line.label);
    }
    text + &runs.legend()
}

/// Formats our figure, that of the best among the line's baselines, and their ratio.
fn cells(measurement: &Measurement, line: &Line) -> Option<String> {
    let rows = measurement.rows.iter();
    let rows = rows.filter(|row| row.metric == line.metric && row.baseline.starts_with(line.baseline));
    let compared = rows.filter_map(|row| Some((row, row.against?)));
    let (row, best) = compared.min_by(|(_, a), (_, b)| a.ratio.median.total_cmp(&b.ratio.median))?;
    let [ours, theirs, ratio] = [row.ours.median, best.theirs.median, row.quotient()?].map(rounded);
    Some(format!("{ours} {} | {}: {theirs} | {ratio}", row.unit, line.against))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::measurement;
    use crate::row::{Better, Row};

    #[test]
    fn a_summary_quotes_the_best_configuration_of_the_baseline() {
        let baselines: [(&str, &[f64]); 4] =
            [("peer", &[9.0]), ("peer, tuned", &[3.0]), ("peer, missing", &[]), ("other", &[1.0])];
        let results = Results(vec![("e2e", vec![measurement("a", "Monday", 4.0, &baselines)])]);
        let line = |metric| Line { label: metric, against: "a peer", case: "e2e/a", metric, baseline: "peer" };
        let text = render(&[line("CPU"), line("memory")], &results);
        let expected = "| CPU | 4.00 ns | a peer: 3.00 | 1.33 |\n| memory | not measured | a peer | |\n\n\
                        Measured on Z80, at commit abc.\n";
        assert!(text.ends_with(expected), "{text}");
    }

    #[test]
    fn the_best_rate_is_the_highest() {
        let row = |(name, theirs)| Row::of_rounds(("a", "rate", "acks/s"), &[4.0], name, &[theirs], Better::More);
        let case =
            Measurement { rows: [("peer", 2.0), ("peer, tuned", 8.0)].map(row).into(), ..Measurement::default() };
        let line = Line { label: "", against: "a peer", case: "e2e/a", metric: "rate", baseline: "peer" };
        assert_eq!(cells(&case, &line).unwrap(), "4.00 acks/s | a peer: 8.00 | 0.50");
    }
}
