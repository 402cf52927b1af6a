//! The metrics of an application's handlers, whose names are not known in advance.

use std::fmt::Display;

use eventstream_metrics::{ApplicationMetric, ApplicationReport};
use eventstream_text::prometheus::Family;

const PREFIX: &str = "eventstream_application_";

pub(super) fn write(page: &mut String, report: &ApplicationReport) {
    for (name, metric) in &report.counters {
        family(page, &format!("{PREFIX}{name}_total"), "counter", metric, |count| *count);
    }
    for (name, metric) in &report.gauges {
        family(page, &format!("{PREFIX}{name}"), "gauge", metric, |value| value.unwrap_or(f64::NAN));
    }
}

fn family<T, D: Display>(page: &mut String, name: &str, kind: &str, metric: &ApplicationMetric<T>, shown: fn(&T) -> D) {
    let help = metric.help.replace('\\', r"\\").replace('\n', r"\n");
    let mut family = Family::new(page, name, kind, &help);
    metric.workers.iter().for_each(|(worker, value)| family.sample([("worker", worker.as_str())], shown(value)));
}
