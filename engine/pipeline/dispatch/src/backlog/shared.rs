//! The state that the backlogs of all dispatchers share, so that limits and fair shares apply to the whole engine.
//!
//! - **Threads**: every dispatcher's. They write it only while events wait.
//! - **Invariant**: together, the backlogs hold no more memory than one of them could.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use eventstream_core::frame::Priority;
use eventstream_core::overload::{SharedDemand, Total};

/// All reserves together are at most one part in this many of the memory, unless it is very small.
const RESERVES_DIVISOR: usize = 16;

/// The memory limit of an engine's backlogs, and the bottlenecks that they have in common. Every access is Relaxed,
/// because the values publish no other data.
pub struct SharedBacklog {
    /// Number of slots that a backlog can use without borrowing.
    pub(super) reserved_slots: usize,
    lendable_slots: AtomicUsize,
    /// The time until which the event log counts as the bottleneck.
    pub(super) log_awaited_until: AtomicU64,
    pub(super) log: Arc<BottleneckTotals>,
    pub(super) cluster: Arc<BottleneckTotals>,
}

/// The sums over all dispatchers that wait for one bottleneck.
#[derive(Default)]
pub(super) struct BottleneckTotals {
    pub levels: [Total; Priority::ALL.len()],
    pub offered_bytes: Total,
    pub served_bytes: Total,
    /// The last time at which a worker that is behind took events from its ring.
    pub progress_ns: AtomicU64,
    pub demand: SharedDemand,
}

impl SharedBacklog {
    /// Creates the state for `count` backlogs. Each has a pool of `slots` slots, which is also their common limit.
    pub fn new(slots: usize, count: usize) -> Arc<Self> {
        let reserved_slots = (slots / RESERVES_DIVISOR / count).clamp(2, 16).min(slots / count);
        Arc::new(Self {
            reserved_slots,
            lendable_slots: (slots - count * reserved_slots).into(),
            log_awaited_until: 0.into(),
            log: Arc::default(),
            cluster: Arc::default(),
        })
    }

    #[inline]
    pub(super) fn lendable_slots(&self) -> usize {
        self.lendable_slots.load(Ordering::Relaxed)
    }

    /// Borrows one slot. Returns `false` if there is none.
    pub(super) fn borrow_slot(&self) -> bool {
        self.lendable_slots.try_update(Ordering::Relaxed, Ordering::Relaxed, |slots| slots.checked_sub(1)).is_ok()
    }

    pub(super) fn return_slots(&self, count: usize) {
        if count > 0 {
            self.lendable_slots.fetch_add(count, Ordering::Relaxed);
        }
    }
}
