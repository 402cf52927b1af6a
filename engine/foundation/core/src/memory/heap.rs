//! Controls when freed heap memory returns to the kernel.

use crate::clock::Nanos;

/// Long enough that faulting in the pages of reused buffers again costs little.
const TRIM_INTERVAL_NS: Nanos = 10_000_000_000;

/// Schedules the release of memory that an earlier load has needed.
#[derive(Default)]
pub struct TrimTimer(Option<Nanos>);

impl TrimTimer {
    /// Returns whether a trim is due, and if so, schedules the next.
    pub fn take_due(&mut self, now: Nanos) -> bool {
        let is_due = self.0.take_if(|due| *due <= now).is_some();
        self.0.get_or_insert(now + TRIM_INTERVAL_NS);
        is_due
    }
}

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

/// The policy of glibc's allocator for freed memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FreedMemory {
    Returned,
    /// Unmapping memory interrupts every CPU that runs the process, which a spinning thread would notice.
    Kept,
}

/// Fixes the allocator's thresholds for the whole process, unless the environment sets them.
///
/// By default, they rise with the largest block that has been freed, up to 64 MiB. Each thread's arena then keeps that
/// much at its top, where [`trim_heap`] does not reach, and zeroed buffers become resident at once. See mallopt(3).
pub fn set_heap_thresholds(freed: FreedMemory) {
    let is_set = |name| std::env::var_os(name).is_some();
    let tunables = std::env::var("GLIBC_TUNABLES").unwrap_or_default();
    if is_set("MALLOC_MMAP_THRESHOLD_") || is_set("MALLOC_TRIM_THRESHOLD_") || sets_threshold(&tunables) {
        return;
    }
    let (mapped_bytes, trimmed_bytes) = match freed {
        FreedMemory::Returned => (128 << 10, 1 << 20),
        FreedMemory::Kept => (32 << 20, i32::MAX),
    };
    #[cfg(target_env = "gnu")]
    for (parameter, bytes) in [(libc::M_MMAP_THRESHOLD, mapped_bytes), (libc::M_TRIM_THRESHOLD, trimmed_bytes)] {
        // SAFETY: `mallopt` takes the allocator's lock, and any threshold is valid at any time.
        unsafe { libc::mallopt(parameter, bytes) };
    }
}

/// Returns whether a value of `GLIBC_TUNABLES` sets one of the two thresholds.
fn sets_threshold(tunables: &str) -> bool {
    let mut names = tunables.split(':').filter_map(|tunable| Some(tunable.split_once('=')?.0));
    names.any(|name| matches!(name, "glibc.malloc.mmap_threshold" | "glibc.malloc.trim_threshold"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_allocators_own_tunables_set_its_thresholds() {
        let copying = "glibc.cpu.x86_non_temporal_threshold=65536:glibc.cpu.x86_rep_movsb_threshold=4096";
        assert!(!sets_threshold(copying) && !sets_threshold(""));
        assert!(sets_threshold("glibc.malloc.mmap_threshold=1"));
        assert!(sets_threshold(&format!("{copying}:glibc.malloc.trim_threshold=1")));
    }
}
