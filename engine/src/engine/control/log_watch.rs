//! Detects a stalled event log: workers are blocked on it, but no records are appended. A hung disk causes this without
//! reporting an error.
//!
//! - **Thread**: the control thread.

use super::{LOG_TARGET, Nanos};

/// Time without progress after which the log counts as stalled. A single write or sync can take this long on a busy
/// disk.
const STALL_NS: Nanos = 2_000_000_000;

/// The event log's progress as of the last check.
#[derive(Debug, Default)]
pub(crate) struct LogWatch {
    records_appended: u64,
    /// The last time at which the log made progress or no worker was blocked on it.
    moved_at: Nanos,
    is_stalled: bool,
}

impl LogWatch {
    pub fn look(&mut self, is_awaited: bool, records_appended: u64, now: Nanos) {
        let waited_ns = now.saturating_sub(self.moved_at);
        if !is_awaited || records_appended != self.records_appended {
            self.moved_at = now;
            self.records_appended = records_appended;
            if std::mem::take(&mut self.is_stalled) {
                let stalled_ms = waited_ns / 1_000_000;
                tracing::info!(target: LOG_TARGET, stalled_ms, "the event log is making progress again");
            }
        } else if waited_ns >= STALL_NS && !std::mem::replace(&mut self.is_stalled, true) {
            tracing::warn!(
                target: LOG_TARGET,
                "the event log is stalled: TCP publishers are blocked, and UDP events may be lost. Check the disk"
            );
        }
    }

    pub const fn is_stalled(&self) -> bool {
        self.is_stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_stalled_if_it_is_awaited_and_does_not_move() {
        let mut watch = LogWatch::default();
        let mut stalls = |is_awaited, records, now_s: Nanos| {
            watch.look(is_awaited, records, now_s * 1_000_000_000);
            watch.is_stalled()
        };
        assert!(!stalls(false, 5, 10), "no worker is blocked");
        assert!(!stalls(true, 5, 11), "blocked only briefly");
        assert!(stalls(true, 5, 12));
        assert!(!stalls(true, 6, 13), "the log made progress");
        assert!(stalls(true, 6, 15));
        assert!(!stalls(false, 6, 16));
    }
}
