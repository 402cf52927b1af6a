//! What control wants of an ingest agent's sockets, handed over while it runs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Changes that one agent has yet to make. Control adds some at a reload; the agent looks about once a millisecond.
pub struct Changes<T>(Arc<Waiting<T>>);

struct Waiting<T> {
    are_there: AtomicBool,
    list: Mutex<Vec<T>>,
}

impl<T> Clone for Changes<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Default for Changes<T> {
    fn default() -> Self {
        Self(Arc::new(Waiting { are_there: AtomicBool::new(false), list: Mutex::default() }))
    }
}

impl<T> Changes<T> {
    pub fn push(&self, change: T) {
        self.0.list.lock().unwrap_or_else(PoisonError::into_inner).push(change);
        // Release: paired with the Acquire in `take`.
        self.0.are_there.store(true, Ordering::Release);
    }

    /// Takes what is there. Without changes it is one load.
    pub(crate) fn take(&self) -> Vec<T> {
        if !self.0.are_there.load(Ordering::Acquire) {
            return Vec::new();
        }
        self.0.are_there.store(false, Ordering::Relaxed);
        std::mem::take(&mut *self.0.list.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
