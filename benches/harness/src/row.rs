//! Result rows. Each row compares one of our measurements with one baseline.

use serde_json::{Value, json};

/// A median with its quartiles.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Measured {
    pub median: f64,
    pub quartiles: [f64; 2],
}

#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    pub case: String,
    pub metric: String,
    pub unit: String,
    pub ours: Measured,
    pub baseline: String,
    /// The baseline's result, or `None` if the baseline is not installed or does not have this metric.
    pub against: Option<Against>,
}

/// A baseline's result, and how ours compares with it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Against {
    pub theirs: Measured,
    /// Improvement factor over the baseline, for the JSON field `ratio`. Values above 1 mean that ours is better.
    /// Tables show [`Row::quotient`] instead.
    pub ratio: Measured,
}

/// Whether higher or lower values of a metric are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Better {
    More,
    Less,
}

impl Measured {
    /// Computes the median and quartiles. `values` must not be empty.
    fn of(values: impl Iterator<Item = f64>) -> Self {
        let mut sorted: Vec<f64> = values.collect();
        sorted.sort_by(f64::total_cmp);
        let at = |share: f64| {
            let place = share * (sorted.len() - 1) as f64;
            let (low, high) = (sorted[place as usize], sorted[place.ceil() as usize]);
            if low == high { low } else { low + (high - low) * place.fract() }
        };
        Self { median: at(0.5), quartiles: [at(0.25), at(0.75)] }
    }
}

impl Row {
    /// Builds a row from per-round values. `what` holds the case, metric and unit, and `theirs` is empty if the
    /// baseline is not installed.
    ///
    /// The ratio compares the two medians. Its quartiles come from the per-round ratios.
    pub fn of_rounds(what: (&str, &str, &str), ours: &[f64], baseline: &str, theirs: &[f64], better: Better) -> Self {
        let ratio = |ours: f64, theirs: f64| match better {
            // Includes the case that both are zero.
            _ if ours == theirs => 1.0,
            Better::More => ours / theirs,
            Better::Less => theirs / ours,
        };
        let of_all = |values: &[f64]| Measured::of(values.iter().copied());
        let against = (!theirs.is_empty()).then(|| {
            let ratios = Measured::of(ours.iter().zip(theirs).map(|(ours, theirs)| ratio(*ours, *theirs)));
            let median = ratio(of_all(ours).median, of_all(theirs).median);
            Against { theirs: of_all(theirs), ratio: Measured { median, quartiles: ratios.quartiles } }
        });
        Row {
            case: what.0.into(),
            metric: what.1.into(),
            unit: what.2.into(),
            ours: of_all(ours),
            baseline: baseline.into(),
            against,
        }
    }

    /// Builds a row for a figure that has no baseline.
    pub fn alone(what: (&str, &str, &str), ours: f64) -> Self {
        Self::of_rounds(what, &[ours], "", &[], Better::Less)
    }

    /// Returns our median divided by the baseline's, which is the ratio in every table. Two zeros give 1.
    pub(crate) fn quotient(&self) -> Option<f64> {
        let theirs = self.against?.theirs.median;
        Some(if self.ours.median == theirs { 1.0 } else { self.ours.median / theirs })
    }

    /// Serializes the row. The values of a missing baseline are null.
    pub(crate) fn to_json(&self) -> Value {
        let (theirs, ratio) = (self.against.map(|against| against.theirs), self.against.map(|against| against.ratio));
        let median = |measured: Option<Measured>| measured.map(|measured| measured.median);
        let quartiles = |measured: Option<Measured>| measured.map(|measured| measured.quartiles);
        json!({
            "case": self.case, "metric": self.metric, "unit": self.unit,
            "ours": self.ours.median, "ours_quartiles": self.ours.quartiles,
            "baseline": self.baseline, "baseline_value": median(theirs), "baseline_quartiles": quartiles(theirs),
            "ratio": median(ratio), "ratio_quartiles": quartiles(ratio),
        })
    }

    /// Parses a serialized row. Missing quartiles default to the median.
    pub(crate) fn of_json(row: &Value) -> Option<Self> {
        let text = |key: &str| row[key].as_str().map(str::to_owned);
        let measured = |key: &str, quartiles: &str| {
            let median = row[key].as_f64()?;
            Some(Measured { median, quartiles: [0, 1].map(|index| row[quartiles][index].as_f64().unwrap_or(median)) })
        };
        let against = || {
            let theirs = measured("baseline_value", "baseline_quartiles")?;
            // JSON has no infinity, which is the ratio if our result is zero.
            let infinite = Measured { median: f64::INFINITY, quartiles: [f64::INFINITY; 2] };
            Some(Against { theirs, ratio: measured("ratio", "ratio_quartiles").unwrap_or(infinite) })
        };
        Some(Row {
            case: text("case")?,
            metric: text("metric")?,
            unit: text("unit")?,
            ours: measured("ours", "ours_quartiles")?,
            baseline: text("baseline")?,
            against: against(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_become_medians_and_quartiles() {
        let (ours, theirs) = ([4.0, 1.0, 2.0, 3.0, 5.0], [2.0, 1.0, 2.0, 1.0, 2.0]);
        let row = Row::of_rounds(("c", "m", "u"), &ours, "b", &theirs, Better::More);
        assert_eq!(row.ours, Measured { median: 3.0, quartiles: [2.0, 4.0] });
        let against = row.against.unwrap();
        assert_eq!(against.theirs, Measured { median: 2.0, quartiles: [1.0, 2.0] });
        assert_eq!(against.ratio, Measured { median: 1.5, quartiles: [1.0, 2.5] });
        let row = Row::of_rounds(("c", "m", "u"), &[4.0], "b", &[2.0], Better::Less);
        assert_eq!(row.against.unwrap().ratio, Measured { median: 0.5, quartiles: [0.5; 2] });
        let no_loss = Row::of_rounds(("c", "m", "u"), &[0.0], "b", &[0.0], Better::Less);
        assert_eq!(no_loss.against.unwrap().ratio.median, 1.0);
    }

    #[test]
    fn rows_read_back() {
        for theirs in [&[2.0, 3.0][..], &[]] {
            let row = Row::of_rounds(("c", "m", "u"), &[4.0, 2.0], "b", theirs, Better::Less);
            assert_eq!(row.against.is_none(), theirs.is_empty());
            assert_eq!(Row::of_json(&row.to_json()), Some(row));
        }
        let without_loss = Row::of_rounds(("c", "m", "u"), &[0.0, 0.0], "b", &[2.0, 3.0], Better::Less);
        assert_eq!(Row::of_json(&without_loss.to_json()), Some(without_loss));
        assert_eq!(Row::of_json(&json!({"case": "c"})), None);
    }
}
