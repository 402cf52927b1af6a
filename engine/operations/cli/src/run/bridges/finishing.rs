//! Follows the merged bridges, which keep running after their removal until they have reached its boundary.
//!
//! The gateway decides which removed bridges are merged, and stops one that makes no progress.
//!
//! **Invariant**: each of them reaches its boundary, returns to the file, or causes a warning.

use std::time::Instant;

use eventstream_control::engine::Control;
use eventstream_subscribe::durable::Offsets;

use super::edits::Change;
use super::mistakes::backlog_warning;
use super::roster::RosterEntry;
use super::{BridgeSupervisor, LOG_TARGET};

pub struct MergedBridge {
    pub entry: RosterEntry,
    boundary: Offsets,
}

impl BridgeSupervisor {
    pub(super) fn note_merged(&mut self, change: &Change) {
        let has_returned = |group: &str| change.roster.bridges.iter().any(|it| it.resolved_group() == group);
        self.finishing.retain(|it| !has_returned(it.entry.resolved_group()));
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
        // The gateway must now stop those that are complete.
        if self.finishing.len() + warnings.len() < count && !is_exiting {
            self.retry_at = Some(Instant::now());
        }
        warnings
    }
}
