//! Controls whether new regions and slabs are pre-faulted or paged in on first use.
//!
//! Pre-faulting keeps page faults off the data path, and reveals a memory shortage at startup. Demand paging keeps
//! unused features from occupying memory. Both use transparent huge pages for large allocations, except
//! for the start of a demand-paged pool or queue.

use std::cell::Cell;
use std::ffi::c_void;
use std::mem::MaybeUninit;
use std::sync::LazyLock;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mm::{Advice, madvise};
use rustix::param::page_size;

/// Size of a huge page if regular pages have 4 KiB, in bytes. It is 32 MiB with pages of 16 KiB, and 512 MiB with 64 KiB.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Size of the huge pages that `vm.nr_hugepages` reserves and MAP_HUGETLB maps, in bytes.
pub(super) static RESERVED_PAGE_BYTES: LazyLock<usize> = LazyLock::new(|| {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let size = meminfo.lines().find_map(|line| line.strip_prefix("Hugepagesize:")?.strip_suffix("kB"));
    size.and_then(|kib| kib.trim().parse().ok()).map_or(HUGE_PAGE_BYTES, |kib: usize| kib << 10)
});

/// Returns the size of a transparent huge page, which replaces a page table of 8-byte entries.
fn transparent_page_bytes() -> usize {
    page_size() / 8 * page_size()
}

/// Size of the leading part of a pool or queue that keeps regular pages under demand paging. A light load stays within
/// it, and would otherwise stall for up to 4 ms each time that the kernel zeroes a huge page.
const REGULAR_START_BYTES: usize = 4 * HUGE_PAGE_BYTES;

/// The order in which an allocation is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// From its start, as far as the load requires.
    FromStart,
    Random,
}

/// Controls when memory becomes resident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Paging {
    /// At allocation. This is the default.
    Prefault,
    /// At first use.
    OnDemand,
}

thread_local! {
    static CURRENT: Cell<Paging> = const { Cell::new(Paging::Prefault) };
}

impl Paging {
    /// Applies this mode to the regions and slabs that `allocate` creates on the calling thread.
    pub fn scope<R>(self, allocate: impl FnOnce() -> R) -> R {
        let before = CURRENT.replace(self);
        let allocated = allocate();
        CURRENT.set(before);
        allocated
    }

    /// Returns the mode of the calling thread.
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Requests huge pages for newly allocated memory, and pre-faults it if the mode requires that.
    ///
    /// Fails if too few pages are available or a resource limit is exceeded. Touching the memory would then fail too,
    /// with SIGBUS in the case of reserved huge pages.
    ///
    /// # Safety
    ///
    /// The range must be a mapping or allocation with no other references. It must be page-aligned unless it is smaller
    /// than a page.
    pub(super) unsafe fn prepare(self, start: *mut c_void, bytes: usize, access: Access) -> Result<(), Errno> {
        if bytes >= HUGE_PAGE_BYTES {
            // SAFETY: this advice changes how the memory is backed, but not its contents.
            let _ = unsafe { madvise(start, bytes, Advice::LinuxHugepage) };
            // Zeroing a larger huge page on demand would stall the data path for too long.
            let are_too_large = transparent_page_bytes() > HUGE_PAGE_BYTES;
            if self == Self::OnDemand && (are_too_large || access == Access::FromStart) {
                let regular_bytes = if are_too_large { bytes } else { bytes.min(REGULAR_START_BYTES) };
                // SAFETY: as above.
                let _ = unsafe { madvise(start, regular_bytes, Advice::LinuxNoHugepage) };
            }
        }
        if self == Self::OnDemand || bytes < page_size() {
            return Ok(());
        }
        // SAFETY: as above.
        match unsafe { madvise(start, bytes, Advice::LinuxPopulateWrite) } {
            // SAFETY: this function has the same requirements.
            Err(Errno::INVAL) => unsafe { populate_by_read(start, bytes) },
            populated => populated,
        }
    }
}

/// Fallback for Linux before 5.14, which lacks MADV_POPULATE_WRITE. Reads `/dev/zero` into the pages, so that a failed
/// page fault returns an error instead of raising a signal.
///
/// # Safety
///
/// See [`Paging::prepare`].
unsafe fn populate_by_read(start: *mut c_void, bytes: usize) -> Result<(), Errno> {
    let zeroes = rustix::fs::open("/dev/zero", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    // SAFETY: the caller guarantees exclusive access, and `MaybeUninit<u8>` has no validity requirements.
    let mut rest = unsafe { std::slice::from_raw_parts_mut(start.cast::<MaybeUninit<u8>>(), bytes) };
    while !rest.is_empty() {
        let written = rustix::io::read(&zeroes, &mut *rest)?.0.len();
        rest = &mut rest[written..];
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::alloc::{Layout, alloc, dealloc};

    use super::*;

    /// Tests the fallback for kernels without MADV_POPULATE_WRITE.
    #[test]
    fn the_fallback_populates_memory() {
        let layout = Layout::from_size_align(8 << 20, page_size()).unwrap();
        // SAFETY: the size is not zero.
        let start = unsafe { alloc(layout) };
        // SAFETY: the memory was just allocated and is page-aligned.
        assert_eq!(unsafe { populate_by_read(start.cast(), layout.size()) }, Ok(()));
        let mut pages = vec![0_u8; layout.size() / page_size()];
        // SAFETY: `mincore` writes one byte per page, and `pages` has that length.
        assert_eq!(unsafe { libc::mincore(start.cast(), layout.size(), pages.as_mut_ptr()) }, 0);
        // SAFETY: allocated above with this layout.
        unsafe { dealloc(start, layout) };
        assert!(pages.iter().all(|page| page & 1 == 1));
    }
}
