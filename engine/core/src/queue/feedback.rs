//! Feedback from a dispatcher to a source that can wait: how far its events have come, and which classes are full.
//!
//! - **Threads**: written by the dispatcher's at the end of each duty cycle, read by the source's.
//! - **Invariant**: a source that reads `dispatched` also reads classes that were full at that count or later. So only events accepted
//!   beyond `dispatched` can still reach a class.

use crossbeam_utils::CachePadded;

use crate::frame::Class;
use crate::sync::{AtomicU8, AtomicU64, Ordering};

/// What has a way of its own behind the dispatcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Class(Class),
    /// Events of replicated topics, whatever their class.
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

/// Some of the classes, and whether replicated topics are among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClassSet(pub(super) u8);

impl ClassSet {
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

/// How far a source's events have come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Events that the dispatcher has seen to.
    pub dispatched: u64,
    /// Of those, events that hold no credit any more.
    pub settled: u64,
    /// Classes that hold their share of the source's slots or credits: no more of theirs should be taken in.
    pub full: ClassSet,
}

/// The place where both meet. Nothing is full at first.
#[derive(Debug, Default)]
pub struct Feedback(CachePadded<Cells>);

#[derive(Debug, Default)]
struct Cells {
    dispatched: AtomicU64,
    settled: AtomicU64,
    full: AtomicU8,
}

impl Feedback {
    /// The dispatcher's.
    #[inline]
    pub fn tell(&self, progress: Progress) {
        let Progress { dispatched, settled, full } = progress;
        self.0.full.store(full.0, Ordering::Relaxed);
        self.0.settled.store(settled, Ordering::Relaxed);
        // Release: paired with the Acquire in `read`; the events' frames were given up before, and the others are as new.
        self.0.dispatched.store(dispatched, Ordering::Release);
    }

    /// The source's.
    #[inline]
    pub fn read(&self) -> Progress {
        // First, and Acquire: paired with the Release in `tell`.
        let dispatched = self.0.dispatched.load(Ordering::Acquire);
        let settled = self.0.settled.load(Ordering::Relaxed);
        Progress { dispatched, settled, full: ClassSet(self.0.full.load(Ordering::Relaxed)) }
    }
}
