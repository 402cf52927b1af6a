//! Notices an event log that takes nothing although workers wait for it, as on a disk that does not answer. Such a disk reports no
//! error.
//!
//! - **Thread**: control.

use crate::runtime::clock::Nanos;

/// A busy disk may take as long for one write or sync.
const STALL_NS: Nanos = 2_000_000_000;

/// What was seen at the last look.
#[derive(Debug, Default)]
pub(crate) struct LogWatch {
    records_appended: u64,
    /// When the log last moved, or no worker waited for it.
    moved_at: Nanos,
    is_stalled: bool,
}

impl LogWatch {
    pub fn look(&mut self, is_awaited: bool, records_appended: u64, now: Nanos) {
        if !is_awaited || records_appended != self.records_appended {
            self.moved_at = now;
        }
        self.records_appended = records_appended;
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
        assert!(!stalls(false, 5, 10), "nobody waits");
        assert!(!stalls(true, 5, 11), "not for long");
        assert!(stalls(true, 5, 12));
        assert!(!stalls(true, 6, 13), "it moves");
        assert!(stalls(true, 6, 15));
        assert!(!stalls(false, 6, 16));
    }
}
