//! Lets other threads find out when the frames that a worker has appended have left its feed, and which
//! of them a sender waits for.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Size of the bitmap of awaited frames. A burst can exceed the limit on outstanding frames slightly.
const AWAITED_WORDS: usize = 2 * super::OUTSTANDING_MAX / 64;

/// The numbers of frames that have entered and left a feed, with each flow of a set as one. Only the worker writes them.
///
/// All accesses are Relaxed. The worker counts a frame before it releases the event's ring entry, so a thread that has
/// seen that release also sees the count.
#[derive(Debug)]
pub struct FeedProgress {
    appended: AtomicU64,
    settled: AtomicU64,
    /// One bit for each outstanding frame, by sequence number. The ring of batches publishes it to the log writer.
    awaited: Box<[AtomicU64]>,
    /// The number of frames that must have an outcome before every waiting client has its ack.
    awaited_count: AtomicU64,
    /// Set by the log writer. The ring of outcomes publishes it to the worker.
    is_spooled: AtomicBool,
}

impl Default for FeedProgress {
    fn default() -> Self {
        let awaited = (0..AWAITED_WORDS).map(|_| AtomicU64::new(0)).collect();
        Self { appended: 0.into(), settled: 0.into(), awaited, awaited_count: 0.into(), is_spooled: false.into() }
    }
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

    /// Records whether the sender of a frame waits for an ack. The worker resets this when the frame has its outcome.
    #[inline]
    pub fn set_awaited(&self, sequence: u64, is_awaited: bool) {
        let (word, bit) = self.bit_of(sequence);
        let bits = word.load(Ordering::Relaxed);
        word.store(if is_awaited { bits | bit } else { bits & !bit }, Ordering::Relaxed);
    }

    pub(crate) fn is_awaited(&self, sequence: u64) -> bool {
        let (word, bit) = self.bit_of(sequence);
        word.load(Ordering::Relaxed) & bit != 0
    }

    /// Returns the number of frames, from the first that was ever appended, that a client waits for.
    #[inline]
    pub(crate) fn awaited_count(&self) -> u64 {
        self.awaited_count.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn await_appended(&self) {
        self.awaited_count.store(self.appended(), Ordering::Relaxed);
    }

    #[inline]
    fn bit_of(&self, sequence: u64) -> (&AtomicU64, u64) {
        (&self.awaited[(sequence / 64) as usize % AWAITED_WORDS], 1 << (sequence % 64))
    }

    /// Returns whether the frames that the log writer gives up go to the next run, except for the awaited ones.
    pub fn is_spooled(&self) -> bool {
        self.is_spooled.load(Ordering::Relaxed)
    }

    pub(crate) fn set_spooled(&self) {
        self.is_spooled.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn count_appended(&self, count: u64) {
        self.appended.store(self.appended() + count, Ordering::Relaxed);
    }

    pub(super) fn count_settled(&self, count: u32) {
        self.settled.store(self.settled() + u64::from(count), Ordering::Relaxed);
    }
}
