//! Lets other threads find out when the frames that a worker has appended have left its feed.

use std::sync::atomic::{AtomicU64, Ordering};

/// The numbers of frames that have entered and left a feed. Only the worker writes them.
///
/// All accesses are Relaxed. The worker counts a frame before it releases the event's ring entry, so a thread that has
/// seen that release also sees the count.
#[derive(Debug, Default)]
pub struct FeedProgress {
    appended: AtomicU64,
    settled: AtomicU64,
}

impl FeedProgress {
    #[inline]
    pub fn appended(&self) -> u64 {
        self.appended.load(Ordering::Relaxed)
    }

    /// Returns the number of frames that have an outcome.
    #[inline]
    pub fn settled(&self) -> u64 {
        self.settled.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn count_appended(&self) {
        self.appended.store(self.appended() + 1, Ordering::Relaxed);
    }

    pub(super) fn count_settled(&self, count: u32) {
        self.settled.store(self.settled() + u64::from(count), Ordering::Relaxed);
    }
}
