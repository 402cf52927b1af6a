//! The state of one sequence of numbers, and the evidence that its ids are a sequence at all.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI16, AtomicU32, AtomicU64};

use super::resets::{LAG_MAX, Step};

pub(super) const STEADINESS_MAX: i16 = 16;
/// The steadiness from which a reset changes the ids by default. Other ids are sometimes consecutive by chance.
const STEADINESS_MIN: i16 = 2;
/// The steadiness after a jump to unrelated numbers, which is usual for ids that only end with a counter.
const STEADINESS_AFTER_JUMP: i16 = -1024;
/// A longer gap reduces the steadiness, and ends a run of numbers that is not steady. Timestamps have many such gaps.
const SHORT_GAP_MAX: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Stream {
    /// The highest position seen. Only its session number is set until the session's first message arrives.
    pub highest: AtomicU64,
    /// The highest position of the previous session.
    pub previous: AtomicU64,
    /// The position after the newest reported gap. Messages at or beyond it cannot fill one.
    pub gap_end: AtomicU64,
    /// The [holes](super::holes) have all gaps before this position. It is 0 if they have all.
    pub unreviewed_from: AtomicU64,
    /// The number of times that resets have used up the session numbers. It keeps the ids apart when those repeat.
    pub era: AtomicU32,
    /// Whether two consecutive sequence numbers have been received in this run of numbers.
    pub is_sequential: AtomicBool,
    /// The recent consecutive numbers, minus the longer gaps.
    pub steadiness: AtomicI16,
    /// Whether it has had several paths.
    pub is_shared: AtomicBool,
    /// Whether a message has arrived twice.
    pub has_copies: AtomicBool,
}

impl Stream {
    pub fn is_steady(&self) -> bool {
        self.steadiness.load(Relaxed) >= STEADINESS_MIN
    }

    /// Returns false if the ids have jumped to unrelated numbers, and have not been consecutive since.
    pub fn may_be_counter(&self) -> bool {
        self.is_sequential.load(Relaxed) || self.steadiness.load(Relaxed) >= 0
    }

    /// Returns whether each path should have all numbers. Behind a load balancer, each has only its share.
    pub fn has_whole_paths(&self) -> bool {
        !self.is_shared.load(Relaxed) || self.has_copies.load(Relaxed)
    }

    #[inline]
    pub fn note_next(&self) {
        if let steadiness @ ..STEADINESS_MAX = self.steadiness.load(Relaxed) {
            self.steadiness.store(steadiness + 1, Relaxed);
            self.is_sequential.store(true, Relaxed);
        }
    }

    pub fn note_gap(&self, length: u64) {
        if length <= SHORT_GAP_MAX {
            return;
        }
        let before = self.steadiness.load(Relaxed);
        let steadiness = if length > LAG_MAX { STEADINESS_AFTER_JUMP } else { before - i16::from(before > 0) };
        self.steadiness.store(steadiness, Relaxed);
        if steadiness <= 0 {
            self.is_sequential.store(false, Relaxed);
        }
    }

    /// Notes the `step` that starts a session.
    pub fn note_session(&self, step: Step) {
        let before = self.steadiness.load(Relaxed);
        let steadiness = match step {
            Step::Reset => before.min(before / 2),
            Step::Reuse => before.max(0) / 2,
            _ => STEADINESS_AFTER_JUMP,
        };
        self.steadiness.store(steadiness, Relaxed);
        self.is_sequential.store(false, Relaxed);
    }

    /// Prepares the entry for another stream, which starts in `session`.
    pub fn clear(&self, session: u64) {
        self.highest.store(session, Relaxed);
        [&self.previous, &self.gap_end, &self.unreviewed_from].iter().for_each(|position| position.store(0, Relaxed));
        [&self.is_sequential, &self.is_shared, &self.has_copies].iter().for_each(|flag| flag.store(false, Relaxed));
        self.steadiness.store(0, Relaxed);
        self.era.store(0, Relaxed);
    }
}
