//! Detects a stalled event log: workers are blocked on it, but no records are appended. A hung disk causes this without
//! reporting an error.
//!
//! - **Thread**: the control thread.

use crate::engine::plane::Nanos;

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
        if !is_awaited || records_appended != self.records_appended {
            self.moved_at = now;
            self.records_appended = records_appended;
        }
        self.is_stalled = now.saturating_sub(self.moved_at) >= STALL_NS;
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
