//! Returns freed heap memory to the kernel.

/// Releases the heap's unused pages. glibc otherwise keeps the peak of each thread's arena resident.
///
/// This locks each arena in turn, so it must not run on a thread with a low priority.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` is thread-safe, and touches only memory that has been freed.
    unsafe {
        libc::malloc_trim(0)
    };
}
