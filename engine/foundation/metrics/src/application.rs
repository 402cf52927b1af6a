//! The counters and gauges of an application's handlers.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

/// The metrics that an application has registered, by name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ApplicationReport {
    /// The counters. Their names lack the suffix `_total`.
    pub counters: BTreeMap<String, ApplicationMetric<u64>>,
    /// The gauges. A value is `None` if it is not finite.
    pub gauges: BTreeMap<String, ApplicationMetric<Option<f64>>>,
}

/// One metric of an application.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ApplicationMetric<T> {
    /// The description.
    pub help: String,
    /// Every value, with or without labels.
    pub series: Vec<ApplicationSeries<T>>,
}

/// The value of a metric for one worker and one set of labels.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ApplicationSeries<T> {
    /// The worker's name.
    pub worker: String,
    /// The application's own labels.
    pub labels: BTreeMap<String, String>,
    /// The value.
    pub value: T,
    /// `+Inf`, `-Inf` or `NaN`, if a gauge has such a value. JSON has no numbers for these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub non_finite: Option<String>,
}

impl<T> ApplicationMetric<T> {
    /// Adds a series, and returns it.
    pub fn add(&mut self, worker: &str, labels: BTreeMap<String, String>, value: T) -> &mut ApplicationSeries<T> {
        self.series.push_mut(ApplicationSeries { worker: worker.to_owned(), labels, value, non_finite: None })
    }
}

impl ApplicationSeries<Option<f64>> {
    /// Returns a gauge's value as Prometheus writes it.
    pub fn text(&self) -> String {
        self.value.map(|value| value.to_string()).or_else(|| self.non_finite.clone()).unwrap_or_default()
    }
}

impl ApplicationReport {
    /// Returns whether there are no metrics.
    pub fn is_empty(&self) -> bool {
        self.counters.is_empty() && self.gauges.is_empty()
    }

    /// Adds the counts of an earlier run in the same process.
    pub fn add_earlier(&mut self, earlier: &Self) {
        for (name, metric) in &mut self.counters {
            let earlier = earlier.counters.get(name).into_iter().flat_map(|metric| &metric.series);
            let earlier = HashMap::<_, _>::from_iter(earlier.map(|it| ((&it.worker, &it.labels), it.value)));
            for ApplicationSeries { worker, labels, value, .. } in &mut metric.series {
                *value = value.wrapping_add(*earlier.get(&(&*worker, &*labels)).unwrap_or(&0));
            }
        }
    }
}
