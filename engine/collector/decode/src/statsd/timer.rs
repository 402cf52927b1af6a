//! The statistics of a statsd timer in one flush, computed off the data path.

use eventstream_record::value::{Value, finite};

use super::merge::{Share, total};
use super::{Percentile, SeriesPlan};

/// The statistics that `statistics: all` adds for the whole timer.
pub(super) const OVERALL_FIELDS: [&str; 3] = ["sum_squares", "std", "median"];
/// The statistics that it adds for the values up to each percentile.
pub(super) const PERCENTILE_FIELDS: [&str; 4] = ["count", "mean", "sum", "sum_squares"];

/// The values of a timer in one flush, weighted by their sample rates. Those of type `ms` are converted to seconds.
#[derive(Clone, Copy)]
pub struct Observations<'a> {
    pub(super) shares: &'a [Share],
    pub(super) is_dogstatsd: bool,
}

impl Observations<'_> {
    /// Returns each value and its weight.
    pub fn values(self) -> impl Iterator<Item = (f64, f64)> {
        self.shares.iter().flat_map(|share| {
            let within_range = |bits| f64::from_bits(bits).max(share.measures.min).min(share.measures.max);
            share.values.iter().map(move |value| (in_base_unit(share, within_range(value.bits)), value.weight))
        })
    }

    /// Returns the weighted sum of the values.
    pub fn sum(self) -> f64 {
        total(self.shares.iter().map(|share| {
            // Only the values have their own weights, and only the table's sum is exact once values are bucketed.
            let correction = share.values.iter().map(|value| f64::from_bits(value.bits) * (value.weight - value.count));
            in_base_unit(share, share.measures.sum + if self.is_dogstatsd { 0.0 } else { total(correction) })
        }))
    }
}

fn in_base_unit(share: &Share, value: f64) -> f64 {
    if share.is_milliseconds { value / 1000.0 } else { value }
}

/// Returns the count, sum, minimum, maximum, mean and percentiles, followed by the optional statistics.
pub(super) fn statistics(shares: &[Share], plan: &SeriesPlan) -> Vec<Value<'static>> {
    let merge = |[count, min, max]: [f64; 3], Share { measures, .. }: &Share| {
        [count + measures.count, min.min(measures.min), max.max(measures.max)]
    };
    let [count, min, max] = shares.iter().fold([0.0, f64::MAX, f64::MIN], merge);
    if count == 0.0 {
        return vec![Value::Unsigned(0)];
    }
    let values = shares.iter().flat_map(|share| &share.values);
    let mut values: Vec<_> = values.map(|value| (f64::from_bits(value.bits).clamp(min, max), value.count)).collect();
    values.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
    let weight: f64 = values.iter().map(|(_, weight)| weight).sum();
    // The reference adds the values in ascending order, which decides the last digits.
    let sum = match plan.has_all_statistics && shares.iter().all(|share| !share.is_bucketed) {
        true => sums_up_to(&values, weight)[0],
        false => total(shares.iter().map(|share| share.measures.sum)),
    };
    // `count` is always corrected by the sample rate, and `sum` only for DogStatsD.
    let mean = (sum / if plan.is_dogstatsd { count } else { weight }).clamp(min, max);
    let at = |rank: f64| {
        let mut seen = 0.0;
        let found = values.iter().find(|(_, count)| {
            seen += count;
            seen >= rank
        });
        found.map_or(max, |(value, _)| *value)
    };
    let rank = |percentile: &Percentile| percentile.rank(weight, plan.is_dogstatsd);
    let mut numbers = vec![count, sum, min, max, mean];
    numbers.extend(plan.percentiles.iter().map(rank).map(at));
    if plan.has_all_statistics {
        let deviations = total(values.iter().map(|(value, count)| (value - mean) * (value - mean) * count));
        let median = at((weight / 2.0).ceil()).midpoint(at((weight / 2.0).floor() + 1.0));
        numbers.extend([sums_up_to(&values, weight)[1], (deviations / weight).sqrt(), median]);
        for percentile in &plan.percentiles {
            // The reference includes a single value in every percentile.
            let count = if weight == 1.0 { 1.0 } else { rank(percentile) };
            let count = if plan.is_dogstatsd { count.ceil().min(weight) } else { count };
            let [sum, squares] = sums_up_to(&values, count);
            numbers.extend([count, sum / count, sum, squares]);
        }
    }
    numbers.into_iter().map(Value::number).collect()
}

/// Returns the sum and the sum of squares of the lowest values, whose counts add up to `rank`.
fn sums_up_to(sorted: &[(f64, f64)], mut rank: f64) -> [f64; 2] {
    let [mut sum, mut squares] = [0.0; 2];
    for &(value, count) in sorted {
        let taken = count.min(rank);
        if taken <= 0.0 {
            break;
        }
        (sum, squares, rank) = (finite(sum + value * taken), finite(squares + value * value * taken), rank - taken);
    }
    [sum, squares]
}
