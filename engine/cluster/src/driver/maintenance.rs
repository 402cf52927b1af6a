//! The state that a program and a node's threads share to keep the log's files in order: retention, and requests for repairs.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use crate::log::{Archive, Retention};

/// Set after the next attempt to repair a segment. True: the attempt changed nothing and no other node can help, so a reader may skip what
/// it still cannot read.
pub type RepairTicket = Arc<OnceLock<bool>>;

#[derive(Debug, Default)]
pub struct Maintenance(Mutex<State>);

#[derive(Debug, Default)]
pub(super) struct State {
    /// Replaces the retention of the node's options.
    pub retention: Option<Retention>,
    /// Segments that wait for a check, by number.
    pub suspects: BTreeMap<u64, RepairTicket>,
    /// Corruption that could not be repaired, by segment number.
    pub unrepaired: BTreeMap<u64, String>,
    /// Offsets of which no node has an intact copy, by segment number.
    pub lost: BTreeMap<u64, Vec<Range<u64>>>,
    /// While the log is not open: the cause, and the files once they are surveyed.
    pub outage: Option<(String, Option<Arc<Archive>>)>,
}

impl Maintenance {
    /// Takes effect within a second, also while the disk is full.
    pub fn set_retention(&self, retention: Retention) {
        self.lock().retention = Some(retention);
    }

    /// Requests a check of a segment, and the repair of any corruption in it.
    pub fn suspect(&self, segment: u64) -> RepairTicket {
        self.lock().suspects.entry(segment).or_default().clone()
    }

    /// Whether a repair has found that no node has an intact copy of this offset.
    pub fn is_lost(&self, segment: u64, offset: u64) -> bool {
        self.lock().lost.get(&segment).is_some_and(|lost| lost.iter().any(|offsets| offsets.contains(&offset)))
    }

    /// Describes corruption that was found and could not be repaired so far.
    pub fn unrepaired(&self) -> Vec<String> {
        self.lock().unrepaired.values().cloned().collect()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
