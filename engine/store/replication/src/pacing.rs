//! Decides how long events may wait for others, so that they share a message, an entry and its syncs.
//!
//! An event that follows a pause does not wait. Under load, the wait is short while any node has subscribers, and ends
//! as soon as a publisher wants an ack.

use eventstream_core::runtime::clock::Nanos;

/// The shortest interval between two batches.
#[derive(Clone, Copy)]
pub(crate) struct Intervals {
    pub followed_ns: Nanos,
    pub otherwise_ns: Nanos,
}

/// A forwarded batch costs about 0.1 ms of CPU time.
pub(crate) const FORWARDING: Intervals = Intervals { followed_ns: 2_000_000, otherwise_ns: 20_000_000 };
/// An entry costs about 0.7 ms on each node. At 100,000 events a second, a block is full before the longer interval.
pub(crate) const PROPOSING: Intervals = Intervals { followed_ns: 5_000_000, otherwise_ns: 100_000_000 };

impl Intervals {
    /// Returns the time at which a batch is due, if the previous one was sent at `sent_at`.
    pub const fn due_at(self, sent_at: Nanos, is_followed: bool) -> Nanos {
        sent_at + if is_followed { self.followed_ns } else { self.otherwise_ns }
    }
}
