//! Feedback from a dispatcher to a source that supports backpressure: dispatch progress, and which classes are full.
//!
//! - **Threads**: the dispatcher writes it at the end of each duty cycle, and the source reads it.
//! - **Invariant**: the set of full classes that a source reads is at least as recent as the `dispatched` count. Only
//!   events accepted after that count can still be added to a class.

use crossbeam_utils::CachePadded;

use crate::frame::Class;
use crate::sync::{AtomicU8, AtomicU64, Ordering};

/// An independent path from the dispatcher to the workers: one per class, plus one for replicated topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Class(Class),
    /// Events on replicated topics, regardless of their class.
    Replicated,
}

impl Lane {
    pub const COUNT: usize = Class::ALL.len() + 1;

    pub const fn index(self) -> usize {
        match self {
            Self::Class(class) => class as usize,
            Self::Replicated => Class::ALL.len(),
        }
    }

    #[inline]
    pub fn all() -> impl Iterator<Item = Self> {
        Class::ALL.into_iter().map(Self::Class).chain([Self::Replicated])
    }
}

/// A set of classes, which can also include the lane for replicated topics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClassSet(pub(super) u8);

impl ClassSet {
    pub const ALL_LANES: Self = Self((1 << Lane::COUNT) - 1);

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub const fn has(self, class: Class) -> bool {
        self.0 & 1 << class as u8 != 0
    }

    pub const fn insert(&mut self, class: Class) {
        self.0 |= 1 << class as u8;
    }

    pub const fn has_lane(self, lane: Lane) -> bool {
        self.0 & 1 << lane.index() != 0
    }

    pub const fn insert_lane(&mut self, lane: Lane) {
        self.0 |= 1 << lane.index();
    }
}

/// The dispatcher's progress through one source's events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Number of events that the dispatcher has processed.
    pub dispatched: u64,
    /// Number of dispatched events whose credits have been returned.
    pub settled: u64,
    /// Classes that have used up their quota of the source's slots or credits. The source should stop accepting their
    /// events.
    pub full: ClassSet,
}

/// Progress shared between a dispatcher and a source. Initially, no class is full.
#[derive(Debug, Default)]
pub struct Feedback(CachePadded<Cells>);

#[derive(Debug, Default)]
struct Cells {
    dispatched: AtomicU64,
    settled: AtomicU64,
    full: AtomicU8,
}

impl Feedback {
    /// Publishes progress. Called by the dispatcher.
    #[inline]
    pub fn tell(&self, progress: Progress) {
        let Progress { dispatched, settled, full } = progress;
        self.0.full.store(full.0, Ordering::Relaxed);
        self.0.settled.store(settled, Ordering::Relaxed);
        // Release: pairs with the Acquire in `read`. Publishes the earlier frame releases and the two stores above.
        self.0.dispatched.store(dispatched, Ordering::Release);
    }

    /// Reads the latest progress. Called by the source.
    #[inline]
    pub fn read(&self) -> Progress {
        // Acquire: pairs with the Release in `tell`. This load must come first.
        let dispatched = self.0.dispatched.load(Ordering::Acquire);
        let settled = self.0.settled.load(Ordering::Relaxed);
        Progress { dispatched, settled, full: ClassSet(self.0.full.load(Ordering::Relaxed)) }
    }
}
