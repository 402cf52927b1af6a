//! The plain values that the configuration passes to the storage crate, and that it passes to the report. They are here
//! so that neither side depends on the other.

use std::time::Duration;

use eventstream_protocol::TopicFilter;
use serde::{Deserialize, Serialize};

use crate::clock::Nanos;

/// The policy for syncing written records to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fsync {
    /// Sync immediately after each write.
    Always,
    /// Sync at most this long after the oldest unsynced record was written.
    Every(Nanos),
    /// Leave writeback to the kernel. A machine crash can lose an unknown number of records.
    Never,
}

#[derive(Clone, Debug)]
pub struct LogOptions {
    pub stream: String,
    pub fsync: Fsync,
    /// Maximum segment size, in bytes.
    pub segment_bytes: u64,
    /// Age at which a segment is closed for compression, even if it is not full.
    pub close_after_ns: Option<Nanos>,
    /// Total size above which the oldest segments are deleted, in bytes.
    pub retention_bytes: u64,
    /// Segments are deleted once their newest record is older than this. `None` disables age-based retention.
    pub retention_age: Option<Duration>,
    /// Buffer size for records that are not yet durable, in bytes. Actual memory use can be up to twice this.
    pub buffer_bytes: usize,
    /// Whether to reserve space for one segment, for use when the disk is full.
    pub keeps_reserve: bool,
    /// Whether to zero-fill each segment in advance. Blocks that are only preallocated are slower to sync.
    pub prewrites: bool,
    /// Whether the previous writer did not shut down cleanly. If so, records may have been lost even if the log appears
    /// intact.
    pub after_crash: bool,
}

impl LogOptions {
    pub fn new(stream: impl Into<String>) -> Self {
        Self {
            stream: stream.into(),
            fsync: Fsync::Every(5_000_000),
            segment_bytes: 128 << 20,
            close_after_ns: None,
            retention_bytes: u64::MAX,
            retention_age: None,
            buffer_bytes: 32 << 20,
            keeps_reserve: false,
            prewrites: false,
            after_crash: false,
        }
    }
}

/// Topics and options of one stream.
#[derive(Clone, Debug)]
pub struct StreamSpec {
    pub topics: Vec<TopicFilter>,
    pub options: LogOptions,
}

/// The streams to open. The engine builds this from the `storage` section of its configuration.
#[derive(Clone, Debug)]
pub struct StreamSpecs {
    /// The named streams, in the order in which their filters are tried.
    pub named: Vec<StreamSpec>,
    /// Options for the default stream, which stores all other topics.
    pub default: LogOptions,
}

/// The retention settings, all of which can change while the engine runs.
#[derive(Clone, Debug)]
pub struct RetentionLimits {
    /// Free space below which the oldest segments of all streams are deleted. 0 turns this off.
    pub min_free_bytes: u64,
    pub streams: Vec<StreamRetention>,
}

/// The size and age limits of one stream.
#[derive(Clone, Debug)]
pub struct StreamRetention {
    pub stream: String,
    pub bytes: u64,
    pub age: Option<Duration>,
}

#[derive(Clone, Debug)]
pub struct LetterOptions {
    pub fsync: Fsync,
    /// Size limit for the queue's segments and its reserve, in bytes.
    pub bytes: u64,
    pub buffer_bytes: usize,
    /// Maximum frame size, in bytes. A segment is always large enough for one such frame.
    pub frame_bytes: u64,
    pub after_crash: bool,
}

/// Minimum size of a queue's buffer for dead letters that are not yet durable. It holds 100 ms of shed events at the
/// default rate limit.
const LETTER_BUFFER_BYTES_MIN: u64 = 8 << 20;

/// Returns the size of a queue's buffer for dead letters that are not yet durable.
pub fn letter_buffer_bytes(frame_bytes: u64) -> u64 {
    // The largest dead letter must fit in half of the buffer.
    LETTER_BUFFER_BYTES_MIN.max(4 * frame_bytes)
}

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
