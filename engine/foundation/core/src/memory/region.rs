//! An anonymous memory mapping, backed by reserved (hugetlb) or transparent huge pages when they are available.

use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::mm::{Advice, madvise};

use super::node::{Placement, on_node};
use super::paging::{Access, Paging, RESERVED_PAGE_BYTES};

/// The kind of memory that backs a region. Printed at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backing {
    HugePages,
    Pages,
}

/// A block of memory whose address is stable until it is dropped.
///
/// A region only provides raw access by offset. The [`FramePool`](super::FramePool) built on it controls which thread
/// may access which bytes.
pub struct Region {
    base: NonNull<u8>,
    bytes: usize,
    backing: Backing,
}

// SAFETY: a region is only an address range. All access goes through slot and event tokens, which give each byte a
// single writer before publication and only readers afterwards.
unsafe impl Send for Region {}
// SAFETY: as above.
unsafe impl Sync for Region {}

impl Region {
    /// Maps `bytes` of zeroed memory, with the thread's [`Paging`]. Tries reserved huge pages first.
    pub fn map(bytes: usize) -> io::Result<Self> {
        Self::map_with(bytes, true)
    }

    /// Like [`map`](Self::map), but uses a NUMA node if it has enough free memory. Also returns the actual placement.
    pub fn map_on(node: Option<u32>, bytes: usize) -> io::Result<(Self, Placement)> {
        on_node(node, bytes, |may_be_huge| {
            let region = Self::map_with(bytes, may_be_huge)?;
            let address = region.address();
            Ok((region, address))
        })
    }

    /// Reserves address space for `bytes`. Its pages use memory only once they are written, whatever the thread's
    /// [`Paging`], and are never huge, so that small parts can be returned to the kernel.
    pub fn reserve(bytes: usize) -> io::Result<Self> {
        let region = Paging::OnDemand.scope(|| Self::map_flags(bytes, libc::MAP_NORESERVE, Backing::Pages))?;
        // SAFETY: this advice changes how the new mapping is backed, but not its contents.
        let _ = unsafe { madvise(region.base.as_ptr().cast(), bytes, Advice::LinuxNoHugepage) };
        Ok(region)
    }

    pub(super) fn map_with(bytes: usize, may_be_huge: bool) -> io::Result<Self> {
        // The kernel would round any other size up, and then refuse to unmap it.
        if may_be_huge && bytes.is_multiple_of(*RESERVED_PAGE_BYTES) {
            Self::map_huge(bytes, libc::MAP_HUGETLB)
        } else {
            Self::map_flags(bytes, 0, Backing::Pages)
        }
    }

    /// Maps reserved huge pages, and falls back to regular pages if they are unavailable or not permitted.
    fn map_huge(bytes: usize, flags: libc::c_int) -> io::Result<Self> {
        Self::map_flags(bytes, flags, Backing::HugePages).or_else(|_| Self::map_flags(bytes, 0, Backing::Pages))
    }

    fn map_flags(bytes: usize, flags: libc::c_int, backing: Backing) -> io::Result<Self> {
        let flags = flags | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a new anonymous mapping at a kernel-chosen address does not affect existing memory.
        let base = unsafe { libc::mmap(std::ptr::null_mut(), bytes, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
        if base == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // Reserved huge pages occupy memory whether or not they are used.
        let paging = if backing == Backing::HugePages { Paging::Prefault } else { Paging::current() };
        // SAFETY: the mapping was just created, so it is page-aligned and has no other references.
        let populated = unsafe { paging.prepare(base, bytes, Access::FromStart) };
        let base = NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mmap returned null"))?;
        let region = Self { base, bytes, backing };
        match populated {
            // `mmap` succeeds even if a limit forbids huge pages. The failure only appears when they are first touched.
            Err(error) if backing == Backing::HugePages => {
                FORBIDS_HUGE_PAGES.store(true, Ordering::Relaxed);
                Err(error.into())
            }
            _ => Ok(region),
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn backing(&self) -> Backing {
        self.backing
    }

    /// Returns the base address, which is unique among live regions.
    #[inline]
    pub fn address(&self) -> usize {
        self.base.as_ptr().addr()
    }

    #[inline]
    pub(super) fn start(&self) -> RegionStart {
        RegionStart(self.base)
    }

    /// # Safety
    ///
    /// `position..position + length` must be within the region, and must not be written while the slice is alive.
    #[inline]
    pub(super) unsafe fn slice(&self, position: usize, length: usize) -> &[u8] {
        // SAFETY: the slice borrows the region, and the caller guarantees the other requirements.
        unsafe { self.start().slice(position, length) }
    }

    /// # Safety
    ///
    /// The requirements of [`slice`](Self::slice) apply, and nothing else may read the range.
    #[inline]
    #[allow(clippy::mut_from_ref)] // the caller's token guarantees exclusive access
    pub(super) unsafe fn slice_mut(&self, position: usize, length: usize) -> &mut [u8] {
        // SAFETY: the caller guarantees that `position` is within the mapping.
        let start = unsafe { self.base.as_ptr().add(position) };
        // SAFETY: the caller guarantees exclusive access to the range.
        unsafe { std::slice::from_raw_parts_mut(start, length) }
    }

    /// Returns the memory of a range to the kernel, if it consists of whole pages. It then reads as zeros.
    ///
    /// # Safety
    ///
    /// The requirements of [`slice_mut`](Self::slice_mut) apply.
    pub(super) unsafe fn discard(&self, position: usize, length: usize) {
        if self.backing == Backing::Pages && (position | length).is_multiple_of(rustix::param::page_size()) {
            // SAFETY: the range is within this anonymous mapping, and the caller guarantees that nothing refers to it.
            let _ = unsafe { madvise(self.base.as_ptr().wrapping_add(position).cast(), length, Advice::LinuxDontNeed) };
        }
    }
}

/// The address of a region. Does not keep the region mapped.
#[derive(Clone, Copy)]
pub(super) struct RegionStart(NonNull<u8>);

// SAFETY: as for `Region`.
unsafe impl Send for RegionStart {}
// SAFETY: as for `Region`.
unsafe impl Sync for RegionStart {}

impl RegionStart {
    pub(super) const NONE: Self = Self(NonNull::dangling());

    /// # Safety
    ///
    /// The requirements of [`Region::slice`] apply, and the region must outlive `'a`.
    #[inline]
    pub(super) unsafe fn slice<'a>(&self, position: usize, length: usize) -> &'a [u8] {
        // SAFETY: the caller guarantees that `position` is within the mapping.
        let start = unsafe { self.0.as_ptr().add(position) };
        // SAFETY: the caller guarantees that there are no writers, and mapped memory is always initialized.
        unsafe { std::slice::from_raw_parts(start, length) }
    }
}

static FORBIDS_HUGE_PAGES: AtomicBool = AtomicBool::new(false);

/// Returns whether a region fell back to regular pages because this process was not allowed to use the host's reserved
/// huge pages.
pub fn are_huge_pages_forbidden() -> bool {
    // Relaxed: this is read on the thread that did the mapping, or after that thread has finished.
    FORBIDS_HUGE_PAGES.load(Ordering::Relaxed)
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: `map_flags` created the mapping with this length, and no slice outlives the region.
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.bytes) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the fallback to regular pages. The test maps more huge pages than are free, without reserving them.
    /// Touching the mapping then fails in the same way as it does under a huge page limit.
    #[test]
    fn huge_pages_that_cannot_be_used_are_replaced_by_small_ones() {
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
        let free = meminfo.lines().find_map(|line| line.strip_prefix("HugePages_Free:")).unwrap_or("0");
        let bytes = (free.trim().parse::<usize>().unwrap() + 1) * *RESERVED_PAGE_BYTES;
        let flags = libc::MAP_HUGETLB | libc::MAP_NORESERVE;
        assert!(Region::map_flags(bytes, flags, Backing::HugePages).is_err());
        let region = Region::map_huge(bytes, flags).unwrap();
        assert_eq!((region.backing(), region.bytes()), (Backing::Pages, bytes));
        assert!(are_huge_pages_forbidden());
        // SAFETY: the byte is within the region, and there are no other references to it.
        let last = unsafe { region.slice_mut(bytes - 1, 1) };
        last[0] = 7;
    }

    /// The emulated machines reserve huge pages, which have 32 MiB on one of them.
    #[test]
    fn a_region_never_takes_a_huge_page_that_is_larger_than_itself() {
        let region = Region::map(*RESERVED_PAGE_BYTES / 2).unwrap();
        assert_eq!(region.backing(), Backing::Pages);
    }
}
