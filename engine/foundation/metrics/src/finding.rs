//! The report's list of active health conditions.

use serde::{Deserialize, Serialize};

/// The urgency of a finding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Events are being lost or delayed.
    Problem,
    /// No events have been lost yet.
    #[default]
    #[serde(other)]
    Warning,
}

/// One occurrence of a health condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    /// The condition's stable name, such as `disk_full`.
    pub condition: String,
    /// The affected part, such as an input or a consumer. Empty if the condition applies to the whole engine.
    pub subject: String,
    /// The urgency of this occurrence.
    pub severity: Severity,
    /// The `reason` that `/readyz` reports. Absent if the engine stays ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unready_reason: Option<String>,
    /// A short summary of the problem.
    pub title: String,
    /// The observed symptoms.
    pub detail: String,
    /// The suggested fix.
    pub remedy: String,
}
