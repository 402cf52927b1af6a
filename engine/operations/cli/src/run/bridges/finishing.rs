//! Follows the merged bridges, which keep running after their removal until they have reached its boundary.
//!
//! The gateway decides which removed bridges are merged, and stops one that makes no progress.
//!
//! **Invariant**: each of them reaches its boundary, returns to the file, or causes a warning. The roster lists
//! them, so that the next run warns after a crash.

use std::time::Instant;

use eventstream_control::engine::Control;
use eventstream_subscribe::durable::Offsets;
use serde::{Deserialize, Serialize};

use super::edits::Change;
use super::mistakes::backlog_warning;
use super::roster::{Roster, RosterEntry};
use super::{BridgeSupervisor, LOG_TARGET};

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct MergedBridge {
    pub entry: RosterEntry,
    boundary: Offsets,
}

/// Returns the warnings about the merged bridges that the last run has left short of their boundaries.
pub fn interrupted(control: &Control, Change { roster, previous, .. }: &Change) -> Vec<String> {
    let names = control.names().filter(|_| !previous.finishing.is_empty());
    let stored = names.and_then(|names| names.list().ok()).unwrap_or_default();
    let removed = previous.finishing.iter().filter(|it| !it.is_in(roster));
    removed.filter_map(|it| backlog_warning(&control.config(), &it.entry, &stored, &it.boundary)).collect()
}

impl MergedBridge {
    fn is_in(&self, roster: &Roster) -> bool {
        roster.bridges.iter().any(|it| it.resolved_group() == self.entry.resolved_group())
    }
}

impl BridgeSupervisor {
    pub(super) fn note_merged(&mut self, change: &Change) {
        self.finishing.retain(|it| !it.is_in(&change.roster));
        for old in change.previous.bridges.iter().filter(|old| change.is_merged(old)) {
            let boundary = change.boundary.clone().unwrap_or_default();
            self.finishing.push(MergedBridge { entry: old.clone(), boundary });
        }
    }

    /// Drops the merged bridges that are complete or have stopped. Logs and returns the warnings about the latter.
    pub(super) fn step_finishing(&mut self, control: &Control) -> Vec<String> {
        let Some(names) = control.names().filter(|_| !self.finishing.is_empty()) else { return Vec::new() };
        let is_exiting = self.serving.is_none();
        let stored = match names.list() {
            Err(_) if !is_exiting => return Vec::new(),
            listed => listed.unwrap_or_default(),
        };
        let config = control.config();
        let count = self.finishing.len();
        let mut warnings = Vec::new();
        self.finishing.retain(|MergedBridge { entry, boundary }| {
            let Some(warning) = backlog_warning(&config, entry, &stored, boundary) else { return false };
            let has_stopped = is_exiting || !self.gateway.may_be_finishing(entry.resolved_group());
            warnings.extend(has_stopped.then_some(warning));
            !has_stopped
        });
        warnings.iter().for_each(|warning| tracing::warn!(target: LOG_TARGET, "{warning}"));
        // The gateway must now stop those that are complete, and the roster must be saved.
        if self.finishing.len() < count && !is_exiting {
            self.retry_at = Some(Instant::now());
        }
        warnings
    }
}
