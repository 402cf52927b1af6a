//! Wakes the log's readers when more records become durable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use eventstream_core::runtime::waker::Waker;

#[derive(Clone)]
pub struct LogReaders {
    waker: Waker,
    has_readers: Arc<AtomicBool>,
}

impl LogReaders {
    /// Creates a handle with no active readers. `waker` wakes the readers' thread.
    pub fn new(waker: Waker) -> Self {
        Self { waker, has_readers: Arc::default() }
    }

    /// Sets whether any readers are active. The thread is woken only if there are. Call this before checking the
    /// readable range.
    pub fn set(&self, has_readers: bool) {
        self.has_readers.store(has_readers, Ordering::Relaxed);
        // Pairs with the fence in `wake`: either the writer sees the reader, or the reader sees the published records.
        fence(Ordering::SeqCst);
    }

    /// Returns whether any readers were active recently.
    pub(super) fn are_active(&self) -> bool {
        self.has_readers.load(Ordering::Relaxed)
    }

    /// Wakes the readers, if there are any. Call this after publishing records.
    pub(super) fn wake(&self) {
        // Pairs with the fence in `set`.
        fence(Ordering::SeqCst);
        if self.has_readers.load(Ordering::Relaxed) {
            self.waker.wake();
        }
    }
}
