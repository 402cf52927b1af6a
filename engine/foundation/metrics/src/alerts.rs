//! The counts of the alerts on summaries. Their keys are event data, and so are not in the report.

use serde::{Deserialize, Serialize};

/// The state of the alerts on summaries.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AlertReport {
    /// The counts of each alert.
    pub rules: Vec<AlertCounts>,
    /// Events that have entered the pipeline. They are included in the ledger's accepted events.
    pub published_events: u64,
    /// Events that are not known to be in the event log yet.
    pub unstored_events: u64,
    /// Time for which the oldest of these has waited.
    pub unstored_seconds: f64,
    /// The error, if the last attempt to save the alerts' state failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub save_error: Option<String>,
}

/// The counts of one alert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AlertCounts {
    /// Name of the alert.
    pub name: String,
    /// Keys for which the alert is active.
    pub active: u64,
    /// Keys for which it would be active, if it had not reached a limit.
    pub suppressed: u64,
    /// Whether, in the last window, the summary's `max_keys` was too low to check all keys that may match.
    pub may_lack_keys: bool,
    /// Number of times that it has started for a key during this run.
    pub started: u64,
    /// Number of times that it has ended for a key during this run.
    pub ended: u64,
}
