//! Selects and formats the figures that the README quotes.

use std::fmt::Write;

use super::results::{Measurement, Results};
use super::runs::Runs;
use super::table::rounded;

/// One line of the README's table. Its metric is a cost, so a ratio below 1 is in our favor.
pub struct Line {
    /// The cost, the traffic and the transport.
    label: &'static str,
    /// The baseline as the README names it, with any difference in its work.
    against: &'static str,
    /// The case, as `benchmark/case`.
    pub case: &'static str,
    pub metric: &'static str,
    /// A prefix of the baseline's name. The line shows the best of the matching configurations.
    pub baseline: &'static str,
}

/// The README's figures. They include comparisons that we lose.
pub const HEADLINES: &[Line] = &[
    Line {
        label: "CPU to receive small datagrams from many senders, by XDP",
        against: "a bare socket loop",
        case: "e2e/xdp_1ev",
        metric: "receive cost",
        baseline: "socket loop",
    },
    Line {
        label: "CPU to decode and store a syslog flood, by XDP",
        against: "our own socket path",
        case: "e2e/xdp_syslog",
        metric: "job cost",
        baseline: "engine, socket",
    },
    Line {
        label: "CPU to write 20,000 syslog messages/s to files, by socket",
        against: "rsyslog",
        case: "jobs/files_heavy",
        metric: "CPU",
        baseline: "rsyslog",
    },
    Line {
        label: "CPU to store and summarize 100,000 flows/s, by socket",
        against: "nfcapd, only storing",
        case: "jobs/history_heavy",
        metric: "CPU",
        baseline: "nfcapd",
    },
    Line {
        label: "CPU to aggregate 100,000 statsd values/s for Graphite, by socket",
        against: "collectd",
        case: "jobs/statsd",
        metric: "CPU",
        baseline: "collectd",
    },
    Line {
        label: "Memory for that statsd job",
        against: "collectd",
        case: "jobs/statsd",
        metric: "memory",
        baseline: "collectd",
    },
    Line {
        label: "CPU to find the top sources in stored flows",
        against: "nfdump",
        case: "storage/flows",
        metric: "CPU, top sources",
        baseline: "nfdump",
    },
];

/// Formats the table, followed by the machine and commit that its figures come from.
pub fn render(lines: &[Line], results: &Results) -> String {
    let mut text = String::from("| cost | against | ours ÷ theirs |\n|---|---|---|\n");
    let mut runs = Runs::default();
    for line in lines {
        let ratio = results.find(line.case).and_then(|case| against_best(case, line).inspect(|_| runs.add(case)));
        let ratio = ratio.map_or("not measured".to_owned(), rounded);
        let _ = writeln!(text, "| {} | {} | {ratio} |", line.label, line.against);
    }
    text + &runs.legend()
}

/// Returns our cost divided by the lowest cost among the line's baselines.
fn against_best(measurement: &Measurement, line: &Line) -> Option<f64> {
    let rows = measurement.rows.iter();
    let rows = rows.filter(|row| row.metric == line.metric && row.baseline.starts_with(line.baseline));
    rows.filter_map(|row| row.quotient()).reduce(f64::max)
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
        let line = |metric| Line { label: metric, against: "a peer", case: "e2e/a", metric, baseline: "peer" };
        let text = render(&[line("CPU"), line("memory")], &results);
        let expected =
            "| CPU | a peer | 1.33 |\n| memory | a peer | not measured |\n\nMeasured on Z80, at commit abc.\n";
        assert!(text.ends_with(expected), "{text}");
    }
}
