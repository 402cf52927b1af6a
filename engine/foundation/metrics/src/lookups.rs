//! The state of the inputs' lookup tables.

use eventstream_config::Config;
use serde::{Deserialize, Serialize};

/// A CSV or MaxMind file that lookups use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LookupTableReport {
    /// The path of the file.
    pub file: String,
    /// Number of keys or networks in use. `None` if the file has never been read.
    pub entries: Option<u64>,
    /// The reason why the current file is not in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The reason why rows may be out of date, such as a router that does not respond to SNMP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
}

/// The results of one lookup. Records that lack its key, or that never need its fields, are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LookupCounts {
    /// Records whose key was found.
    pub hits: u64,
    /// Records whose key was not found.
    pub misses: u64,
}

impl LookupTableReport {
    /// Returns one report for each path. If several lookups read it differently, an error takes precedence.
    pub fn all(config: &Config) -> Vec<Self> {
        let mut reports = Vec::from_iter(config.table_files().iter().map(|file| {
            let (status, stale, file) = (file.status(), file.staleness(), file.spec().path.display().to_string());
            Self { file, entries: status.entry_count.map(|count| count as u64), error: status.error, stale }
        }));
        reports.sort_by(|a, b| (&a.file, a.error.is_none()).cmp(&(&b.file, b.error.is_none())));
        reports.dedup_by(|a, b| a.file == b.file);
        reports
    }
}
