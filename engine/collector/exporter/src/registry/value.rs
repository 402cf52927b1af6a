//! The accumulated value of one series. All numbers are finite.

use std::sync::Arc;

use eventstream_decode::Measurement;
use eventstream_record::value::finite;
use serde::{Deserialize, Serialize};

use super::{Change, nanoseconds};
use crate::mapping::{Observer, Rule, SummaryOptions};

/// Number of different values that one age bucket of a summary keeps. Beyond it, neighbors are merged.
const POINTS_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
    Summary,
}

impl Kind {
    pub(super) fn of(change: &Change<'_>) -> Self {
        match (change.update.measurement, &change.rule.observer) {
            (Measurement::Counter(_), _) => Self::Counter,
            (Measurement::Gauge(_) | Measurement::Set(_), _) => Self::Gauge,
            (Measurement::Timer(_), Observer::Histogram(_)) => Self::Histogram,
            (Measurement::Timer(_), Observer::Summary(_)) => Self::Summary,
        }
    }

    pub(super) fn name(self) -> &'static str {
        ["counter", "gauge", "histogram", "summary"][self as usize]
    }
}

/// Values and their weights, in ascending order.
type Points = Vec<(f32, f32)>;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Value {
    Counter(f64),
    /// The size of a set becomes 0 at `until_ns`, when a flush without members has passed.
    Gauge {
        value: f64,
        until_ns: i64,
        /// The rule's scale at the last update. Older versions do not save it.
        #[serde(default)]
        scale: f64,
    },
    /// `counts` are not cumulative. The last one is for the values above all bounds.
    Histogram {
        bounds: Arc<[f64]>,
        counts: Vec<f64>,
        sum: f64,
    },
    /// `recent` has the end and the values of each age bucket.
    Summary {
        options: Arc<SummaryOptions>,
        recent: Vec<(i64, Points)>,
        sum: f64,
        count: f64,
    },
}

impl Value {
    pub(super) fn new(change: &Change<'_>) -> Self {
        match (Kind::of(change), change.rule.observer.clone()) {
            (Kind::Counter, _) => Self::Counter(0.0),
            (Kind::Gauge, _) => {
                // A gauge that has not expired continues, although a new mapping or a limit has kept it off the page.
                let previous = change.update.relative.map(|relative| relative.previous);
                let previous = previous.filter(|(_, updated_ns)| change.expires_ns(*updated_ns) > change.now_ns);
                Self::Gauge { value: previous.map_or(0.0, |(value, _)| value), until_ns: 0, scale: 1.0 }
            }
            (_, Observer::Histogram(bounds)) => {
                Self::Histogram { counts: vec![0.0; bounds.len() + 1], bounds, sum: 0.0 }
            }
            (_, Observer::Summary(options)) => Self::Summary { options, recent: Vec::new(), sum: 0.0, count: 0.0 },
        }
    }

    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Counter(_) => Kind::Counter,
            Self::Gauge { .. } => Kind::Gauge,
            Self::Histogram { .. } => Kind::Histogram,
            Self::Summary { .. } => Kind::Summary,
        }
    }

    /// Returns whether it has the rule's buckets or quantiles.
    pub(crate) fn follows(&self, rule: &Rule) -> bool {
        match (self, &rule.observer) {
            (Self::Histogram { bounds, .. }, Observer::Histogram(wanted)) => bounds == wanted,
            (Self::Summary { options, .. }, Observer::Summary(wanted)) => options == wanted,
            (Self::Histogram { .. } | Self::Summary { .. }, _) => false,
            _ => true,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Counter(_) | Self::Gauge { .. } => 0,
            Self::Histogram { counts, .. } => size_of_val(&counts[..]),
            Self::Summary { recent, .. } => recent.iter().map(|(_, points)| 48 + size_of_val(&points[..])).sum(),
        }
    }

    /// Reduces a summary that an older version has saved to the current size.
    pub(super) fn compact(&mut self) {
        if let Self::Summary { recent, .. } = self {
            recent.iter_mut().for_each(|(_, points)| compact(points));
        }
    }

    /// Adds a change of the same kind.
    pub(super) fn add(&mut self, change: &Change<'_>) {
        let (scaled, now_ns) = (|value: f64| finite(value * change.rule.scale), change.now_ns);
        match (self, change.update.measurement) {
            (Self::Counter(total), Measurement::Counter(value)) => *total = finite(*total + scaled(value)),
            (Self::Gauge { value, until_ns, scale }, Measurement::Gauge(new)) => {
                let old = if [0.0, change.rule.scale].contains(scale) { *value } else { scaled(*value / *scale) };
                *value = change.update.relative.map_or(scaled(new), |relative| finite(old + scaled(relative.sum)));
                (*until_ns, *scale) = (i64::MAX, change.rule.scale);
            }
            (Self::Gauge { value, until_ns, .. }, Measurement::Set(new)) => {
                (*value, *until_ns) = (scaled(new), now_ns + nanoseconds(change.options.flush * 2));
            }
            (Self::Histogram { bounds, counts, sum }, Measurement::Timer(observations)) => {
                for (value, weight) in observations.values() {
                    counts[bounds.partition_point(|bound| *bound < scaled(value))] += weight;
                }
                *sum = finite(*sum + scaled(observations.sum()));
            }
            (Self::Summary { options, recent, sum, count }, Measurement::Timer(observations)) => {
                let step_ns = nanoseconds(options.max_age / options.age_buckets).max(1);
                recent.retain(|(end_ns, _)| options.covers(*end_ns, now_ns) && *end_ns - step_ns <= now_ns);
                let (end_ns, mut points) = recent
                    .pop_if(|(end_ns, _)| now_ns < *end_ns)
                    .unwrap_or((now_ns.saturating_add(step_ns), Vec::new()));
                for (value, weight) in observations.values() {
                    points.push((scaled(value) as f32, weight as f32));
                    *count += weight;
                }
                compact(&mut points);
                recent.push((end_ns, points));
                *sum = finite(*sum + scaled(observations.sum()));
            }
            _ => debug_assert!(false, "the family has another kind"),
        }
    }
}

impl SummaryOptions {
    /// Returns whether the age bucket that ends at `end_ns` still counts.
    fn covers(&self, end_ns: i64, now_ns: i64) -> bool {
        now_ns.saturating_sub(end_ns) < nanoseconds(self.max_age - self.max_age / self.age_buckets)
    }

    /// Returns each quantile with its value, which is NaN without recent values.
    pub(super) fn values(&self, recent: &[(i64, Points)], now_ns: i64) -> impl Iterator<Item = (f64, f64)> {
        let current = recent.iter().filter(|(end_ns, _)| self.covers(*end_ns, now_ns));
        let mut points = Vec::from_iter(current.flat_map(|(_, points)| points).map(|it| (it.0, f64::from(it.1))));
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut total = 0.0;
        for (_, weight) in &mut points {
            total += *weight;
            *weight = total;
        }
        self.quantiles.iter().map(move |&quantile| {
            // The factor keeps a rounding error from selecting the next value.
            let index = points.partition_point(|(_, seen)| *seen < quantile * total * (1.0 - 1e-12));
            // Widening through text keeps 0.002 from becoming 0.0020000000949949026.
            (quantile, points.get(index).and_then(|(value, _)| value.to_string().parse().ok()).unwrap_or(f64::NAN))
        })
    }
}

/// Sorts the points, and replaces ever wider groups of neighbors by their mean until at most [`POINTS_MAX`] remain.
fn compact(points: &mut Points) {
    points.iter_mut().for_each(|(value, _)| *value = value.clamp(f32::MIN, f32::MAX));
    points.sort_by(|a, b| a.0.total_cmp(&b.0));
    // The values of a group agree in all but their lowest bits. At 13, they are within 0.1 %.
    for shift in std::iter::once(0).chain(13..32) {
        points.dedup_by(|(value, weight), (mean, total)| {
            let is_neighbor = value.to_bits() >> shift == mean.to_bits() >> shift;
            if is_neighbor {
                *total += *weight;
                *mean += (*value - *mean) * (*weight / *total);
            }
            is_neighbor
        });
        if points.len() <= POINTS_MAX {
            break;
        }
    }
    points.shrink_to_fit();
}
