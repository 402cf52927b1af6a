//! The file `run`, which describes the last process that wrote to a data directory.

use std::path::Path;

use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Run {
    pub run_id: String,
    pub started_ns: u64,
    pub ended_in_order: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runs: Option<RunsNote>,
    /// Older releases omit this field.
    #[serde(default)]
    pub updates_inventory: bool,
}

/// A part of the file `run`, which can be written on a full disk. Releases without runs remove it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RunsNote {
    /// The id of the events that follow the last run in `runs`.
    pub unrecorded_id: String,
    pub has_file: bool,
}

/// Returns a directory's file `run`, if it is intact.
pub(crate) fn last_run(directory: &Path) -> Option<Run> {
    serde_json::from_slice(&std::fs::read(directory.join("run")).ok()?).ok()
}
