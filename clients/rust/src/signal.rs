//! A condition variable that can be signaled without a system call when no thread is waiting.
//!
//! [`Condvar`] enters the kernel on every notification, even if no thread is waiting or all waiters have already been
//! woken. At one notification per event, those calls would dominate the publisher's CPU time.
//!
//! Invariant: no wakeup is lost. A waiter sets `is_awaited` while holding the mutex, and releases the mutex only once
//! it can be woken. The flag is also cleared only under the mutex.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(crate) struct Signal {
    changed: Condvar,
    /// Whether a thread has started waiting since the last wakeup. Accessed only under the mutex, so `Relaxed` is
    /// sufficient.
    is_awaited: AtomicBool,
}

impl Signal {
    /// Waits while the condition holds.
    pub fn wait_while<'l, T>(&self, mut guard: MutexGuard<'l, T>, condition: impl Fn(&T) -> bool) -> MutexGuard<'l, T> {
        while condition(&guard) {
            self.is_awaited.store(true, Ordering::Relaxed);
            guard = self.changed.wait(guard).unwrap_or_else(PoisonError::into_inner);
        }
        guard
    }

    /// Waits while the condition holds, for at most `timeout`.
    pub fn wait_while_for<'l, T>(
        &self,
        mut guard: MutexGuard<'l, T>,
        timeout: Duration,
        condition: impl Fn(&T) -> bool,
    ) -> MutexGuard<'l, T> {
        if timeout.is_zero() || !condition(&guard) {
            return guard;
        }
        let began = Instant::now();
        while let Some(left) = timeout.checked_sub(began.elapsed())
            && condition(&guard)
        {
            self.is_awaited.store(true, Ordering::Relaxed);
            (guard, _) = self.changed.wait_timeout(guard, left).unwrap_or_else(PoisonError::into_inner);
        }
        guard
    }

    /// Releases the mutex guard and wakes all waiting threads. Returns whether any thread was waiting.
    pub fn wake<T>(&self, changed: MutexGuard<'_, T>) -> bool {
        let is_awaited = self.is_awaited.load(Ordering::Relaxed);
        self.is_awaited.store(false, Ordering::Relaxed);
        drop(changed);
        if is_awaited {
            self.changed.notify_all();
        }
        is_awaited
    }
}
