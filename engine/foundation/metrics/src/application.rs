//! The counters and gauges of an application's handlers.

use std::collections::BTreeMap;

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
    /// The value in each worker that has registered the metric.
    pub workers: BTreeMap<String, T>,
}

impl ApplicationReport {
    /// Returns whether there are no metrics.
    pub fn is_empty(&self) -> bool {
        self.counters.is_empty() && self.gauges.is_empty()
    }

    /// Adds the counts of an earlier run in the same process.
    #[doc(hidden)]
    pub fn add_earlier(&mut self, earlier: &Self) {
        for (name, metric) in &mut self.counters {
            for (worker, count) in &mut metric.workers {
                *count =
                    count.wrapping_add(*earlier.counters.get(name).and_then(|it| it.workers.get(worker)).unwrap_or(&0));
            }
        }
    }
}
