//! The options of the event log's streams, which the configuration passes to the storage crate.

use std::time::Duration;

use eventstream_protocol::TopicFilter;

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
    /// Whether the stream is a node's copy of a replicated one. It gets its offsets and epochs from the raft log, which
    /// also keeps its records until they are synced. The policy must be [`Fsync::Never`].
    pub is_copy: bool,
    /// Whether retention may delete segments early to keep free space on the disk.
    pub yields_space: bool,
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
            is_copy: false,
            yields_space: true,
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

/// The file beside a raft log that 0.6.0 or an earlier release has written. It has the value of `storage.retention_bytes`
/// at the upgrade.
pub const MIGRATION_FILE: &str = "migrated";
