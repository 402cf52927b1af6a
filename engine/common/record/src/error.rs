//! Errors in the settings of an input.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The reason why settings are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct SpecError {
    /// Index of the summary that has the error, if one does.
    pub summary: Option<usize>,
    /// Index of the extraction rule that has the error, if one does.
    pub rule: Option<usize>,
    /// The configuration key, such as `where`.
    pub key: &'static str,
    /// Description of the error.
    pub message: String,
}

impl SpecError {
    pub fn new(key: &'static str, message: impl ToString) -> Self {
        Self { summary: None, rule: None, key, message: message.to_string() }
    }
}

impl fmt::Display for SpecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(index) = self.summary {
            write!(f, "summaries[{index}].")?;
        }
        if let Some(index) = self.rule {
            write!(f, "extract[{index}].")?;
        }
        write!(f, "{}: {}", self.key, self.message)
    }
}

pub fn check_range(key: &'static str, value: usize, range: RangeInclusive<usize>) -> Result<(), SpecError> {
    if range.contains(&value) { Ok(()) } else { Err(SpecError::new(key, format!("{value} is outside {range:?}"))) }
}

pub fn check_interval(key: &'static str, interval: Duration) -> Result<(), SpecError> {
    let is_valid = (Duration::from_millis(100)..=Duration::from_secs(86_400)).contains(&interval);
    if is_valid { Ok(()) } else { Err(SpecError::new(key, format!("{interval:?} is outside 100ms to 24h"))) }
}
