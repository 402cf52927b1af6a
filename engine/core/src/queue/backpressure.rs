//! Backpressure signals between a dispatcher and a datagram source, which let the kernel's buffer absorb a burst.
//!
//! - **Threads**: each value has one writer, either the dispatcher or the source. The control thread reads the
//!   [`Backlog`].
//! - **Invariant**: the signals are hints and publish no other memory, so all accesses are Relaxed. A stale value
//!   delays a decision by one duty cycle.

use crossbeam_utils::CachePadded;

use super::feedback::ClassSet;
use crate::sync::{AtomicU8, AtomicU64, Ordering};

/// The state of the datagram backlog for the workers. Variants are ordered by increasing severity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Backlog {
    /// All incoming datagrams fit in the workers' rings.
    #[default]
    Absorbed,
    /// Datagrams are waiting for a worker that is making progress.
    Waiting,
    /// A worker is stalled. Shedding other workers' events would not help.
    Stalled,
    /// The backlog is too large to be treated as a short burst, so the overload thresholds apply immediately.
    Overloaded,
}

/// The backpressure signals of one datagram source.
#[derive(Debug, Default)]
pub struct Backpressure {
    congested: CachePadded<AtomicU8>,
    backlog: AtomicU8,
    kernel_drops: AtomicU64,
}

impl Backpressure {
    /// Returns the classes for which the source should stop reading.
    #[inline]
    pub fn congested(&self) -> ClassSet {
        ClassSet(self.congested.load(Ordering::Relaxed))
    }

    pub fn set_congested(&self, classes: ClassSet) {
        self.congested.store(classes.0, Ordering::Relaxed);
    }

    pub fn backlog(&self) -> Backlog {
        match self.backlog.load(Ordering::Relaxed) {
            0 => Backlog::Absorbed,
            1 => Backlog::Waiting,
            2 => Backlog::Stalled,
            _ => Backlog::Overloaded,
        }
    }

    pub fn set_backlog(&self, backlog: Backlog) {
        self.backlog.store(backlog as u8, Ordering::Relaxed);
    }

    /// Returns the number of the source's datagrams that the kernel has dropped because a buffer was full.
    pub fn kernel_drops(&self) -> u64 {
        self.kernel_drops.load(Ordering::Relaxed)
    }

    pub fn set_kernel_drops(&self, count: u64) {
        self.kernel_drops.store(count, Ordering::Relaxed);
    }
}
