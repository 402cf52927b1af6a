//! Serves `/metrics` in the Prometheus text format.
//!
//! ```text
//!   table      the name, type, labels, help text and source of every metric
//!   alerts     the part of the table for alerts on summaries
//!   backlog    the part of the table for the backlog
//!   bridges    the part of the table for the losses of bridges
//!   copies     the part of the table for copies of datagrams
//!   decoding   the part of the table for inputs with a decoder
//!   pktgen     the part of the table for load tests
//!   nic        the part of the table for losses in network devices
//!   restarts   the part of the table for restarts and takeovers
//!   senders    the part of the table for the senders of inputs
//!   storage    the part of the table for the event log
//!   summaries  a separate page with the rows of summaries
//!   application  the metrics that an application's handlers have registered
//!   readings   the data from which metric values are read
//!   manual     generates docs/reference/metrics.md
//! ```

mod alerts;
mod application;
mod backlog;
mod bridges;
mod certificates;
mod copies;
mod decoding;
#[cfg(test)]
mod manual;
mod nic;
mod pktgen;
mod readings;
mod restarts;
mod senders;
mod storage;
pub(super) mod summaries;
mod table;

use std::fmt::Display;

use eventstream_metrics::Report;
use eventstream_text::prometheus::Family;
pub(super) use readings::{Readings, SlowReadings};
use table::{Metric, Source};

/// Formats the report in the Prometheus text format. Unlike `/metrics`, this omits values that are not in the report,
/// such as subscription lag.
pub fn prometheus(report: &Report) -> String {
    text(&Readings::of(report))
}

/// Formats every metric that has a value.
pub(super) fn text(readings: &Readings<'_>) -> String {
    let report = readings.report;
    let mut out = String::new();
    for metric in table::all() {
        let name = metric.exported_name();
        let family = Family::new(&mut out, &name, metric.kind.as_ref(), metric.help);
        let mut samples = Samples { family, metric: &metric };
        match metric.source {
            Source::Plain => samples.add(&[], report.counters.get(metric.name).copied().unwrap_or(0)),
            Source::Value(read) => samples.add(&[], read(report)),
            Source::Optional(read) => read(report).into_iter().for_each(|value| samples.add(&[], value)),
            Source::PerInput(read) => {
                for input in &report.ledger.inputs {
                    read(input).into_iter().for_each(|value| samples.add(&[&input.name], value));
                }
            }
            Source::Quantiles(read) => {
                table::quantiles_ns(read(&report.latency_ns)).for_each(|(quantile, ns)| samples.add(&[quantile], ns));
            }
            Source::Read(read) => read(readings, &mut samples),
        }
    }
    application::write(&mut out, &report.application);
    out
}

/// Writes the samples of one metric.
struct Samples<'a> {
    family: Family<'a>,
    metric: &'a Metric,
}

impl Samples<'_> {
    /// Adds a sample. `labels` holds the label values, in the order in which the metric declares its labels.
    fn add(&mut self, labels: &[&str], value: impl Display) {
        debug_assert_eq!(labels.len(), self.metric.labels.len(), "{}", self.metric.name);
        self.family.sample(self.metric.labels.iter().copied().zip(labels.iter().copied()), value);
    }
}

#[cfg(test)]
mod tests {
    use eventstream_metrics::{Counter, QueueReport};

    use super::*;

    #[test]
    fn every_metric_is_described_and_counters_begin_at_zero() {
        let text = prometheus(&Report::default());
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let name = line.split(['{', ' ']).next().unwrap();
            for kind in ["HELP", "TYPE"] {
                assert!(text.contains(&format!("# {kind} {name} ")), "{kind} of {name}");
            }
        }
        for series in ["log_failures_total", "events_lost_total{reason=\"log_disk\"}", "datagrams_passed_total{reason="]
        {
            assert!(text.contains(&format!("\neventstream_{series}")), "{series}: {text}");
        }
        assert!(!text.contains("queue_mode"), "a metric without samples must be omitted: {text}");
    }

    #[test]
    fn every_counter_is_exported_once() {
        assert!(
            Counter::plain().any(|(counter, name, _)| (counter, name) == (Counter::PKTGEN_MISSING, "pktgen_missing"))
        );
        for (_, name, _) in Counter::plain() {
            assert_eq!(table::all().filter(|metric| metric.name == name).count(), 1, "{name}");
        }
    }

    #[test]
    fn label_values_are_escaped() {
        let (iface, mode) = ("a\"b\\c\nd".to_owned(), "socket".to_owned());
        let queues = vec![QueueReport { iface, queue: 3, agent: String::new(), mode, reason: String::new() }];
        let text = prometheus(&Report { queues, ..Report::default() });
        let wanted = r#"eventstream_queue_mode{interface="a\"b\\c\nd",queue="3",mode="socket"} 1"#;
        assert!(text.lines().any(|line| line == wanted), "{text}");
    }
}
