//! The percentiles that a timer reports.

use eventstream_record::schema::shown;
use serde::Serialize;

/// A percentile above 0 and up to 100.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(transparent)]
pub struct Percentile(f64);

/// The number is never NaN.
impl Eq for Percentile {}

impl Percentile {
    pub(crate) const DEFAULT: [Self; 3] = [Self(50.0), Self(90.0), Self(99.0)];

    /// Parses a number such as `95` or `99.9`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let percent = text.parse().ok().filter(|percent| (0.001..=100.0).contains(percent));
        percent.map(Self).ok_or_else(|| format!("expected a percentile from 0.001 to 100, found `{}`", shown(text)))
    }

    /// Returns the name of the field, such as `p99_9`. In a filter, a dot would select a nested field.
    pub(crate) fn field_name(self) -> String {
        format!("p{}", self.0).replace('.', "_")
    }

    /// Returns the total weight of the values up to this percentile. The reference statsd rounds it to the nearest
    /// value, and the Datadog agent rounds it up.
    pub(crate) fn rank(self, weight: f64, is_dogstatsd: bool) -> f64 {
        let rank = self.0 / 100.0 * weight;
        // The factor keeps a rounding error from selecting the next value.
        if is_dogstatsd { rank * (1.0 - 1e-12) } else { rank.round() }
    }
}
