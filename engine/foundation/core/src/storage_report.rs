//! The state of the disk and the event log, which the storage crate passes to the report.

use serde::{Deserialize, Serialize};

/// A storage component that currently cannot write to disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskTrouble {
    /// The affected component, such as `event log STREAM` or `dead letters`.
    pub what: String,
    pub disk_full: bool,
    pub error: String,
}

/// The size and health of the event log, without the replicated stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageReport {
    /// The data directory.
    pub directory: String,
    /// Whether that path no longer leads to the directory in use, for example because a disk was mounted over it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_directory_replaced: bool,
    /// Size of all segments, as retention counts it.
    pub log_bytes: u64,
    /// Number of closed segments that are waiting for compression.
    pub compression_backlog_segments: u64,
    /// Size of those segments.
    pub compression_backlog_bytes: u64,
    /// Disk space that compression has saved since startup.
    pub compression_saved_bytes: u64,
    /// The error that currently keeps segments from being compressed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression_error: Option<String>,
    /// Number of bytes that the scrub has read since startup.
    pub scrubbed_bytes: u64,
    /// Number of times that the scrub has finished reading the whole log.
    pub scrub_passes: u64,
    /// Number of retained segments and state files that are known to be corrupt, unreadable or missing.
    pub corrupt_segments: u64,
    /// Descriptions of the first few of those segments.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub corruption: Vec<String>,
    /// The reasons why retention does not work as configured, each with its remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retention_problems: Vec<String>,
}
