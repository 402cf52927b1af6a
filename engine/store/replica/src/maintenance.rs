//! Log maintenance state shared between the application and the node's threads: the retention policy and repair
//! requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::log::{Archive, MetadataFile, Retention};

/// The limits of a node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimits {
    pub normal: Retention,
    /// Applies instead while members of 0.6.0 have no other copy of the events, and may need them from this node.
    pub during_upgrade: Retention,
    /// The free space below which the normal limits apply anyway.
    pub free_bytes_min: u64,
}

#[derive(Debug, Default)]
pub struct Maintenance(Mutex<State>);

#[derive(Debug, Default)]
pub struct State {
    /// Overrides the retention policy in the node's options.
    pub limits: Option<LogLimits>,
    /// The numbers of the segments that wait to be checked.
    pub suspects: BTreeSet<u64>,
    /// Metadata files that the raft thread has yet to rewrite.
    pub corrupt_files: Vec<MetadataFile>,
    /// Deleted segments whose files the raft thread has yet to recreate.
    pub missing_segments: Vec<u64>,
    /// Corruption that could not be repaired, by segment number.
    pub unrepaired: BTreeMap<u64, String>,
    /// The cause of the current outage. Also contains a description of the log's files once the directory has been
    /// scanned. `None` while the log is open.
    pub outage: Option<(String, Option<Arc<Archive>>)>,
}

impl Maintenance {
    /// Sets the limits. The change takes effect within a second, even if the disk is full.
    pub fn set_limits(&self, limits: LogLimits) {
        self.lock().limits = Some(limits);
    }

    /// Requests that a segment be checked and any corruption in it repaired.
    pub fn suspect(&self, segment: u64) {
        self.lock().suspects.insert(segment);
    }

    /// Returns a description of each known corruption that has not been repaired yet.
    pub fn unrepaired(&self) -> Vec<String> {
        self.lock().unrepaired.values().cloned().collect()
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
