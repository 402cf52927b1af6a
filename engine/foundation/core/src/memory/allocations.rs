//! A counting allocator that verifies that duty cycles never allocate or free memory.

use std::sync::atomic::{AtomicU64, Ordering};

static COUNT: AtomicU64 = AtomicU64::new(0);

/// Returns the number of allocations and frees on the data path, or `None` in builds without the counting allocator.
pub fn data_path_allocations() -> Option<u64> {
    cfg!(feature = "counting-allocator").then(|| COUNT.load(Ordering::Relaxed))
}

#[cfg(feature = "counting-allocator")]
mod counting {
    use super::{COUNT, Ordering};
    use std::alloc::{GlobalAlloc, Layout, System};
    use std::cell::Cell;

    thread_local! {
        static WATCHED: Cell<bool> = const { Cell::new(false) };
    }

    struct Counting;

    #[global_allocator]
    static ALLOCATOR: Counting = Counting;

    fn count() {
        // The thread-local is unavailable during thread teardown, which is not part of the data path.
        if WATCHED.try_with(Cell::get).unwrap_or(false) {
            COUNT.fetch_add(1, Ordering::Relaxed);
        }
    }

    // SAFETY: every request is forwarded unchanged to the system allocator. Counting touches no allocator state and
    // does not allocate, because the thread-local is const-initialized and has no destructor.
    unsafe impl GlobalAlloc for Counting {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            count();
            // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
            unsafe { System.alloc(layout) }
        }

        // The default implementation writes the zeros, which would make demand-paged memory resident.
        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            count();
            // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
            unsafe { System.alloc_zeroed(layout) }
        }

        unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
            count();
            // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`, and `pointer` was allocated by
            // `System`.
            unsafe { System.dealloc(pointer, layout) }
        }
    }

    pub fn watch<R>(is_watched: bool, step: impl FnOnce() -> R) -> R {
        let before = WATCHED.replace(is_watched);
        let result = step();
        WATCHED.set(before);
        result
    }
}

/// Runs `step` as part of the data path, so its allocations are counted.
#[inline(always)]
pub fn on_data_path<R>(step: impl FnOnce() -> R) -> R {
    cfg_select! {
        feature = "counting-allocator" => counting::watch(true, step),
        _ => step(),
    }
}

/// Runs `step` without counting its allocations. Used for accepting connections, responding to control frames and
/// handling panics.
#[inline(always)]
pub fn off_data_path<R>(step: impl FnOnce() -> R) -> R {
    cfg_select! {
        feature = "counting-allocator" => counting::watch(false, step),
        _ => step(),
    }
}
