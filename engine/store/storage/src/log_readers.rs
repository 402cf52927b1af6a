//! Wakes the log's readers when more records become durable, and tells the writer which streams they follow.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};

use eventstream_core::runtime::waker::Waker;

#[derive(Clone)]
pub struct LogReaders {
    waker: Waker,
    writer: Waker,
    has_readers: Arc<AtomicBool>,
    follower_count: Arc<AtomicUsize>,
}

/// A subscriber's claim to prompt syncs of one stream. It lasts until it is dropped.
#[derive(Debug)]
pub struct Follower([Arc<AtomicUsize>; 2]);

impl Drop for Follower {
    fn drop(&mut self) {
        // Relaxed: seeing this late costs only an early sync.
        self.0.iter().for_each(|count| _ = count.fetch_sub(1, Ordering::Relaxed));
    }
}

impl LogReaders {
    /// Creates a handle with no active readers. `waker` wakes the readers' thread, and `writer` the log's. The inputs read
    /// `follower_count`, which covers all streams.
    pub fn new(waker: Waker, writer: Waker, follower_count: Arc<AtomicUsize>) -> Self {
        Self { waker, writer, has_readers: Arc::default(), follower_count }
    }

    /// Adds a follower to the count of one stream and to the total.
    pub(crate) fn follow(&self, stream_count: Arc<AtomicUsize>) -> Follower {
        let counts = [stream_count, self.follower_count.clone()];
        // Relaxed: the wakeup orders the counts.
        counts.iter().for_each(|count| _ = count.fetch_add(1, Ordering::Relaxed));
        self.writer.wake();
        Follower(counts)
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
