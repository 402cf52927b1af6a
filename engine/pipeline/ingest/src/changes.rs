//! Passes socket changes from the control thread to a running ingest agent.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use eventstream_core::runtime::lock;

/// A queue of pending changes for one agent. The control thread adds changes on a reload, and the agent polls about
/// once per millisecond.
pub struct Changes<T>(Arc<PendingChanges<T>>);

struct PendingChanges<T> {
    has_pending: AtomicBool,
    list: Mutex<Vec<T>>,
}

impl<T> Clone for Changes<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Default for Changes<T> {
    fn default() -> Self {
        Self(Arc::new(PendingChanges { has_pending: AtomicBool::new(false), list: Mutex::default() }))
    }
}

impl<T> Changes<T> {
    pub fn push(&self, change: T) {
        lock(&self.0.list).push(change);
        // Release: paired with the Acquire in `take`.
        self.0.has_pending.store(true, Ordering::Release);
    }

    /// Removes and returns all pending changes. If there are none, this costs a single atomic load.
    pub fn take(&self) -> Vec<T> {
        if !self.0.has_pending.load(Ordering::Acquire) {
            return Vec::new();
        }
        self.0.has_pending.store(false, Ordering::Relaxed);
        std::mem::take(&mut *lock(&self.0.list))
    }
}
