//! The metrics at `/metrics`, in Prometheus' text format.
//!
//! ```text
//!   table      every metric: name, type, labels, meaning, and where its value comes from
//!   readings   what the values are read from
//!   manual     holds the tables of docs/metrics.md equal to the code
//! ```

#[cfg(test)]
mod manual;
mod readings;
mod table;

use std::fmt::Display;

use eventstream_text::prometheus::Family;

pub(super) use readings::{Readings, SlowReadings};
use table::{Metric, Source};

use crate::metrics::Report;

/// The report in Prometheus' text format: `/metrics` without what the report does not have, such as the lag of subscriptions.
pub fn prometheus(report: &Report) -> String {
    text(&Readings::of(report))
}

/// Every metric that has a value.
pub(super) fn text(readings: &Readings<'_>) -> String {
    let mut out = String::new();
    for metric in table::all() {
        let name = metric.exported_name();
        let family = Family::new(&mut out, &name, metric.kind.as_str(), metric.help);
        let mut samples = Samples { family, metric: &metric };
        match metric.source {
            Source::Plain => samples.add(&[], readings.report.counters.get(metric.name).copied().unwrap_or(0)),
            Source::Read(read) => read(readings, &mut samples),
        }
    }
    out
}

/// Takes the values of one metric.
struct Samples<'a> {
    family: Family<'a>,
    metric: &'a Metric,
}

impl Samples<'_> {
    /// Adds a value, with those of the metric's labels in their order.
    fn add(&mut self, labels: &[&str], value: impl Display) {
        debug_assert_eq!(labels.len(), self.metric.labels.len(), "{}", self.metric.name);
        self.family.sample(self.metric.labels.iter().copied().zip(labels.iter().copied()), value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::QueueReport;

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
        assert!(!text.contains("queue_mode"), "a metric without values is left out: {text}");
    }

    #[test]
    fn label_values_are_escaped() {
        let (iface, mode) = ("a\"b\\c\nd".to_owned(), "socket".to_owned());
        let queues = vec![QueueReport { iface, queue: 3, mode, reason: String::new() }];
        let text = prometheus(&Report { queues, ..Report::default() });
        let wanted = r#"eventstream_queue_mode{interface="a\"b\\c\nd",queue="3",mode="socket"} 1"#;
        assert!(text.lines().any(|line| line == wanted), "{text}");
    }
}
