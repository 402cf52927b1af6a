//! Decides how long a summary with `spread` holds its windows open. Only flows with a duration need that.
//!
//! - **Threads**: the agents note their flows, and they and the merging thread read the result. It publishes no other
//!   data. If two threads disagree, a window gets a second row.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use crate::time::SECOND_NS;

/// Time after a flow with a duration in which another is expected. It covers the longest common active timeout.
const EXPECTED_NS: i64 = 3600 * SECOND_NS;
/// The state before any flow. Windows are held then, so that the first flows find them open.
const UNKNOWN: i64 = i64::MAX;

#[derive(Debug)]
pub(super) struct Hold {
    /// The time until which flows with a duration are expected.
    until_ns: AtomicI64,
}

impl Hold {
    pub(super) fn new() -> Self {
        Self { until_ns: AtomicI64::new(UNKNOWN) }
    }

    /// Notes the arrival of some flows. Writes at most once a second.
    #[inline(always)]
    pub(super) fn note(&self, now_ns: i64, has_duration: impl FnOnce() -> bool) {
        let known_ns = self.until_ns.load(Relaxed);
        let until_ns = now_ns.saturating_add(EXPECTED_NS).min(UNKNOWN - 1);
        if known_ns.abs_diff(until_ns) <= SECOND_NS as u64 {
            return;
        }
        if has_duration() {
            self.until_ns.store(until_ns, Relaxed);
        } else if known_ns == UNKNOWN {
            let _ = self.until_ns.compare_exchange(UNKNOWN, i64::MIN, Relaxed, Relaxed);
        }
    }

    pub(super) fn is_needed(&self, now_ns: i64) -> bool {
        now_ns < self.until_ns.load(Relaxed)
    }
}
