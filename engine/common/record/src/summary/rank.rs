//! The value by which the rows of a summary are ranked.

use super::{Summary, distinct, extreme_value, sum_value};
use crate::error::SpecError;
use crate::schema::{shown, suggest};
use crate::value::Value;

/// A measure, with the index of its pair of words or of its sketch.
#[derive(Clone, Copy, Debug)]
pub(super) enum RankedBy {
    Count,
    Sum(usize),
    Extreme(usize),
    Distinct(usize),
}

impl Summary {
    /// Ranks the rows by a column. Only a search can do that, because a full table relies on the default.
    pub(super) fn rank_by(&mut self, column: &str) -> Result<(), SpecError> {
        let names = self.columns[self.by.len()..].iter().map(|column| column.name.as_str());
        let unknown = || {
            SpecError::new(
                "sort",
                format!("`{}` is not one of the aggregates; {}", shown(column), suggest(column, names.clone())),
            )
        };
        let pair_count = self.sums.len() + self.extremes.len();
        self.ranked_by = match names.clone().position(|name| name == column).ok_or_else(unknown)?.checked_sub(1) {
            None => RankedBy::Count,
            Some(index) if index < self.sums.len() => RankedBy::Sum(index),
            Some(index) if index < pair_count => RankedBy::Extreme(index),
            Some(index) => RankedBy::Distinct(index - pair_count),
        };
        Ok(())
    }

    /// Returns the value that ranks a row. A single record has no `sketches`, and adds at most 1 to a distinct count.
    #[inline(always)]
    pub(super) fn rank(&self, measures: &[u64], sketches: &[u8]) -> f64 {
        let pairs = measures[1..].as_chunks().0;
        match self.ranked_by {
            RankedBy::Count => measures[0] as f64,
            RankedBy::Sum(index) => match pairs[index] {
                [whole, 0] => whole as f64,
                sum => sum_value(&sum).as_f64().unwrap_or(0.0),
            },
            RankedBy::Extreme(index) => match extreme_value(&pairs[index]) {
                Value::Time(time_ns) => time_ns as f64,
                value => value.as_f64().unwrap_or(f64::MIN),
            },
            RankedBy::Distinct(index) => {
                sketches.chunks(self.register_count).nth(index).map_or(1, distinct::estimate) as f64
            }
        }
    }
}
