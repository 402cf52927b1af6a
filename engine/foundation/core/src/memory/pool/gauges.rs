//! The slot counts that other threads read.

use std::sync::atomic::AtomicU64; // gauges need no model checking

use crate::memory::leak_checker::{LeakChecker, LostSlot};

/// A pool's slot counts, which its owner publishes between duty cycles.
#[derive(Debug)]
pub struct PoolGauges {
    pub slots: AtomicU64,
    pub free: AtomicU64,
    pub kernel: AtomicU64,
    pub in_flight: AtomicU64,
    pub(super) leak_checker: LeakChecker,
}

impl PoolGauges {
    /// Returns the slots that are not free, owned by the kernel, or in the return ring. If no events are in flight,
    /// these have leaked. Always empty in release builds, which do not track slots.
    pub fn lost(&self) -> Vec<LostSlot> {
        self.leak_checker.lost()
    }

    /// Stops debug builds from panicking on dropped or leaked slots. The caller should check [`lost`](Self::lost) after
    /// the pool is dropped.
    pub fn defer_leak_check(&self) {
        self.leak_checker.defer_leak_check();
    }
}
