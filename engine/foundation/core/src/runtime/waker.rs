//! Wakes a blocked runner through an eventfd. A flag guards the eventfd, so waking a runner that is already running
//! costs one load per batch.
//!
//! The consumer sets the flag, issues a fence, and checks its inputs again before blocking. A producer publishes,
//! issues a fence, and reads the flag. As in Dekker's algorithm, at least one side sees the other's write, so no wakeup
//! is lost.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{EventfdFlags, eventfd};

use crate::sync::{AtomicBool, Ordering, fence};

/// Whether the runner is blocked or about to block. This is a separate type so that loom can check it without an
/// eventfd.
#[derive(Default)]
pub(super) struct Parked(AtomicBool);

impl Parked {
    /// Marks the runner as parked. The runner calls this before its final check of its inputs.
    #[inline]
    pub(super) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
        // SeqCst fence: pairs with the fence in `must_be_woken`.
        fence(Ordering::SeqCst);
    }

    #[inline]
    pub(super) fn clear(&self) {
        // Relaxed: at worst a producer wakes the runner needlessly.
        self.0.store(false, Ordering::Relaxed);
    }

    /// Returns whether the calling producer must wake the runner. Call this after publishing.
    ///
    /// If several producers find the runner parked, only one gets `true`. That is sufficient, because the runner passes
    /// the fence in `set` before it blocks again.
    #[inline]
    pub(super) fn must_be_woken(&self) -> bool {
        // SeqCst fence: pairs with the fence in `set`, and orders the publication before the load of the flag.
        fence(Ordering::SeqCst);
        // Relaxed: the fences provide the ordering.
        self.0.load(Ordering::Relaxed) && self.claim_wakeup()
    }

    /// Clears the flag. Returns `true` for exactly one of the producers that found it set.
    #[cold]
    fn claim_wakeup(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

struct WakerState {
    parked: Parked,
    descriptor: OwnedFd,
}

/// A handle for waking a runner, shared by the runner and by all producers that feed its agents.
#[derive(Clone)]
pub struct Waker(Arc<WakerState>);

impl Waker {
    pub fn new() -> io::Result<Self> {
        let descriptor = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?;
        Ok(Self(Arc::new(WakerState { parked: Parked::default(), descriptor })))
    }

    /// Wakes the runner. Call this after publishing. Only makes a system call if the runner is parked.
    #[inline]
    pub fn wake(&self) {
        if self.0.parked.must_be_woken() {
            self.wake_parked();
        }
    }

    #[cold]
    fn wake_parked(&self) {
        // EAGAIN means that the counter is full, so a wakeup is already pending.
        let _ = rustix::io::write(&self.0.descriptor, &1u64.to_ne_bytes());
    }

    /// Marks the runner as about to block. The runner must check its inputs again before blocking.
    pub fn park(&self) {
        self.0.parked.set();
    }

    /// Marks the runner as running and clears any pending wakeup. Call this after `park`, whether or not the runner
    /// blocked.
    pub fn unpark(&self) {
        self.0.parked.clear();
        let mut count = [0; 8];
        // EAGAIN means that no wakeup was pending.
        let _ = rustix::io::read(&self.0.descriptor, &mut count);
    }

    /// Like [`unpark`](Self::unpark), but does not read the eventfd. Use this if the runner's wait is edge-triggered.
    pub(super) fn resume(&self) {
        self.0.parked.clear();
    }

    /// Returns the eventfd, which becomes readable when a producer wakes the runner.
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.0.descriptor.as_fd()
    }
}
