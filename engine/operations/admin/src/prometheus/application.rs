//! The metrics of an application's handlers, whose names are not known in advance.

use std::fmt::Display;

use eventstream_metrics::{ApplicationMetric, ApplicationReport, ApplicationSeries};
use eventstream_text::prometheus::Family;

const PREFIX: &str = "eventstream_application_";

pub(super) fn write(page: &mut String, report: &ApplicationReport) {
    for (name, metric) in &report.counters {
        family(page, &format!("{PREFIX}{name}_total"), "counter", metric, |series| series.value);
    }
    for (name, metric) in &report.gauges {
        family(page, &format!("{PREFIX}{name}"), "gauge", metric, ApplicationSeries::text);
    }
}

fn family<T: Clone, D: Display>(
    page: &mut String,
    name: &str,
    kind: &str,
    metric: &ApplicationMetric<T>,
    shown: fn(&ApplicationSeries<T>) -> D,
) {
    let help = metric.help.replace('\\', r"\\").replace('\n', r"\n");
    let mut family = Family::new(page, name, kind, &help);
    for series in &metric.series {
        let labels = series.labels.iter().map(|(label, value)| (label.as_str(), value.as_str()));
        family.sample([("worker", series.worker.as_str())].into_iter().chain(labels), shown(series));
    }
}
