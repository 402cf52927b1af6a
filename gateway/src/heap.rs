//! The allocator, and the return of freed memory to the kernel.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{c_int, c_long};
use std::sync::{Condvar, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Long enough that faulting in the pages of reused buffers again costs little.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// SAFETY: these are the signatures in mimalloc.h. `mi_collect` is thread-safe, and touches only memory that has been
// freed. `mi_option_set` checks its index, and any delay is valid.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
    safe fn mi_option_set(option: c_int, value: c_long);
}

/// Runs before the allocator's first write. The feature `no_thp` only keeps mimalloc from asking for huge pages, so a
/// host that always uses them would still give it one, which has 512 MiB with pages of 64 KiB.
// SAFETY: the loader calls each function of this section once. This one makes a system call, and needs no runtime.
#[unsafe(link_section = ".preinit_array")]
#[used]
static REFUSE_HUGE_PAGES: extern "C" fn() = {
    extern "C" fn refuse() {
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
    refuse
};

/// Under a small memory limit, returns freed pages at once. Keeping them for a second can double the peak.
pub fn fit_memory_limit() {
    const MI_OPTION_PURGE_DELAY: c_int = 15;
    if eventstream_cgroup::memory_limit_bytes().is_some_and(|bytes| bytes < 512 << 20) {
        mi_option_set(MI_OPTION_PURGE_DELAY, 0);
    }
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

#[cfg(test)]
mod tests {
    #[test]
    fn the_process_gets_no_transparent_huge_pages() {
        assert_eq!(rustix::thread::transparent_huge_pages_are_disabled(), Ok(true));
    }
}
