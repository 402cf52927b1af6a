//! The settings of an input, and the outcomes of its updates.

use std::sync::Arc;
use std::time::Duration;

use crate::mapping::Mapping;

/// The settings of an input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The rules for names, labels and buckets.
    pub mapping: Arc<Mapping>,
    /// Time after which an idle series is removed, unless the mapping has its own. Zero keeps series forever.
    pub ttl: Duration,
    /// Maximum number of series that the input may create.
    pub max_series: usize,
    /// The input's flush interval.
    pub flush: Duration,
    /// A further limit on the size of the input's series.
    pub max_bytes: Option<usize>,
    /// The input's topic, with its placeholders, if that decides who reads the series. Scopes share no series.
    pub scope: Option<Arc<str>>,
}

/// The result of one series in one flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The page has the values.
    Exported,
    /// A rule has `action: drop`.
    Dropped,
    /// The name is in use for another type.
    Conflict,
    /// The name is empty, there are too many labels, or a counter would decrease.
    Invalid,
    /// The input has reached its limit on series.
    Limit,
}

impl Outcome {
    /// The name of each outcome, in the order of the variants.
    pub const NAMES: [&str; 5] = ["exported", "dropped", "conflict", "invalid", "limit"];
}
