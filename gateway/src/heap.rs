//! The allocator, and the return of freed memory to the kernel.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::sync::{Condvar, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Long enough that faulting in the pages of reused buffers again costs little.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// SAFETY: this is the signature in mimalloc.h. The function is thread-safe, and touches only memory that has been freed.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

/// Releases the unused pages of the calling thread and those that no thread owns. mimalloc does that by itself only for
/// a thread that keeps allocating.
pub fn trim() {
    mi_collect(true);
}

/// Calls [`trim`], unless this thread has done so recently.
pub fn trim_if_due() {
    thread_local!(static TRIMMED_AT: Cell<Instant> = Cell::new(Instant::now()));
    if TRIMMED_AT.get().elapsed() >= TRIM_INTERVAL {
        TRIMMED_AT.set(Instant::now());
        trim();
    }
}

/// Waits while the thread `is_idle`, for at most `timeout`. Releases its unused pages if the wait is long.
pub fn wait_for_work<'a, T>(
    condition: &Condvar,
    guard: MutexGuard<'a, T>,
    timeout: Duration,
    is_idle: impl Fn(&mut T) -> bool,
) -> MutexGuard<'a, T> {
    let wait =
        |guard, timeout| condition.wait_timeout_while(guard, timeout, &is_idle).unwrap_or_else(PoisonError::into_inner);
    match wait(guard, timeout.min(TRIM_INTERVAL)) {
        (guard, waited) if waited.timed_out() && timeout > TRIM_INTERVAL => {
            trim();
            wait(guard, timeout - TRIM_INTERVAL).0
        }
        (guard, _) => guard,
    }
}
