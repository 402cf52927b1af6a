//! Log maintenance state shared between the application and the node's threads: the retention policy and repair
//! requests.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use crate::log::{Archive, Corruption, MetadataFile, Retention};

/// The result of the next attempt to repair a segment. It is set to `true` if the attempt repaired nothing and no other
/// node can supply the data. A reader may then skip any data that is still unreadable.
pub type RepairTicket = Arc<OnceLock<bool>>;

#[derive(Debug, Default)]
pub struct Maintenance(Mutex<State>);

#[derive(Debug, Default)]
pub struct State {
    /// Overrides the retention policy in the node's options.
    pub retention: Option<Retention>,
    /// Segments waiting to be checked, keyed by segment number.
    pub suspects: BTreeMap<u64, RepairTicket>,
    /// Metadata files that the raft thread has yet to rewrite.
    pub corrupt_files: Vec<MetadataFile>,
    /// Deleted segments whose files the raft thread has yet to recreate.
    pub missing_segments: Vec<u64>,
    /// Corruption that could not be repaired, by segment number.
    pub unrepaired: BTreeMap<u64, String>,
    /// Offsets for which no node has an intact copy, keyed by segment number.
    pub lost: BTreeMap<u64, Vec<Range<u64>>>,
    /// Descriptions of the entries with events that are marked as lost, by index.
    pub gaps: BTreeMap<u64, String>,
    /// The cause of the current outage. Also contains a description of the log's files once the directory has been
    /// scanned. `None` while the log is open.
    pub outage: Option<(String, Option<Arc<Archive>>)>,
}

impl Maintenance {
    /// Sets the retention policy. The change takes effect within a second, even if the disk is full.
    pub fn set_retention(&self, retention: Retention) {
        self.lock().retention = Some(retention);
    }

    /// Requests that a segment be checked and any corruption in it repaired.
    pub fn suspect(&self, segment: u64) -> RepairTicket {
        self.lock().suspects.entry(segment).or_default().clone()
    }

    /// Whether a repair has found that no node has an intact copy of this offset.
    pub fn is_lost(&self, segment: u64, offset: u64) -> bool {
        self.lock().lost.get(&segment).is_some_and(|lost| lost.iter().any(|offsets| offsets.contains(&offset)))
    }

    /// Returns a description of each known corruption that has not been repaired yet.
    pub fn unrepaired(&self) -> Vec<String> {
        self.lock().unrepaired.values().cloned().collect()
    }

    /// Returns a description of each entry from index `first` on that is known to have lost events.
    pub fn gaps(&self, first: u64) -> Vec<String> {
        self.lock().gaps.range(first..).map(|(_, description)| description.clone()).collect()
    }

    pub fn note_if_lost(&self, corruption: &Corruption) {
        if corruption.is_lost && !corruption.offsets.is_empty() {
            self.lock().gaps.insert(corruption.entries.start, corruption.to_string());
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
