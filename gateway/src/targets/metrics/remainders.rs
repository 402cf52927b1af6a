//! Turns counts into integers without losing their fractions, by adding each rounding error to the series' next count.
//! A float would conflict with the integer field that Telegraf or an earlier gateway has created.
//!
//! - **Overload**: beyond [`SERIES_MAX`] series, and at a restart, each loses its remainder, which is at most 0.5.
//! - **Invariant**: a repeated request has the same values.

use std::hash::{BuildHasher as _, Hash};

use foldhash::HashMap;
use foldhash::quality::RandomState;

/// Twice the default limit of series. They take about 4 MiB.
const SERIES_MAX: usize = 200_000;

/// The remainder of each series that has had a fraction, by its hash.
#[derive(Default)]
pub struct Remainders {
    hasher: RandomState,
    stored: HashMap<u64, f64>,
    /// The changes of the current request.
    pending: HashMap<u64, f64>,
}

impl Remainders {
    pub fn round(&mut self, series: impl Hash, count: f64) -> i64 {
        if count.fract() == 0.0 {
            return count as i64;
        }
        let key = self.hasher.hash_one(series);
        let remainder = self.pending.entry(key).or_insert_with(|| self.stored.get(&key).copied().unwrap_or(0.0));
        // Rounding half away from zero could give a negative point to a series that only grows.
        let rounded = (count + *remainder + 0.5).floor();
        *remainder += count - rounded;
        rounded as i64
    }

    /// Keeps the changes of a request that has succeeded.
    pub fn commit(&mut self) {
        if self.stored.len() > SERIES_MAX {
            self.stored.clear();
        }
        self.stored.extend(self.pending.drain());
    }

    pub fn roll_back(&mut self) {
        self.pending.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_request_has_the_same_values() {
        let mut remainders = Remainders::default();
        remainders.round("a", 0.4);
        remainders.commit();
        for _ in 0..2 {
            assert_eq!([0.4, 0.4].map(|count| remainders.round("a", count)), [1, 0]);
            remainders.roll_back();
        }
    }
}
