//! One mapping of anonymous memory, on huge pages where there are any: reserved ones (hugetlb), or those that the kernel puts
//! together itself.

use std::any::Any;
use std::io;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, Ordering};

use super::node::{Placement, on_node};
use super::prefetch::{CACHE_LINE_BYTES, prefetch_at};
use super::slab::{HUGE_PAGE_BYTES, populate};

/// What a region got from the kernel; printed at start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backing {
    HugePages,
    Pages,
    /// Mapped elsewhere, such as the UMEM of an AF_XDP socket.
    External,
}

/// Memory that stays where it is until the region is dropped.
///
/// The region only hands out raw positions. The [`FramePool`](super::FramePool) on top of it decides which thread may touch which bytes.
pub struct Region {
    base: NonNull<u8>,
    bytes: usize,
    backing: Backing,
    /// Keeps an external mapping alive.
    _keeper: Option<Box<dyn Any + Send + Sync>>,
}

// SAFETY: a region is an address range. It grants no access by itself: all reads and writes go through slot and
// event tokens, which give each byte one writer and only readers after publication.
unsafe impl Send for Region {}
// SAFETY: as above.
unsafe impl Sync for Region {}

impl Region {
    /// Maps and pre-faults `bytes` of zeroed memory. Tries reserved huge pages first.
    pub fn map(bytes: usize) -> io::Result<Self> {
        Self::map_with(bytes, true)
    }

    /// The same on a NUMA node, as far as it has room; tells where the memory really lies.
    pub fn map_on(node: Option<u32>, bytes: usize) -> io::Result<(Self, Placement)> {
        on_node(node, bytes, |may_be_huge| {
            let region = Self::map_with(bytes, may_be_huge)?;
            let address = region.address();
            Ok((region, address))
        })
    }

    pub(super) fn map_with(bytes: usize, may_be_huge: bool) -> io::Result<Self> {
        if may_be_huge && bytes >= HUGE_PAGE_BYTES && bytes.is_multiple_of(HUGE_PAGE_BYTES) {
            Self::map_huge(bytes, libc::MAP_HUGETLB)
        } else {
            Self::map_flags(bytes, 0, Backing::Pages)
        }
    }

    /// On reserved huge pages if there are any and this process may have them, else on small ones.
    fn map_huge(bytes: usize, flags: libc::c_int) -> io::Result<Self> {
        Self::map_flags(bytes, flags, Backing::HugePages).or_else(|_| Self::map_flags(bytes, 0, Backing::Pages))
    }

    fn map_flags(bytes: usize, flags: libc::c_int, backing: Backing) -> io::Result<Self> {
        let flags = flags | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a fresh anonymous mapping at an address of the kernel's choice touches no existing memory.
        let base = unsafe { libc::mmap(std::ptr::null_mut(), bytes, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
        if base == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the mapping just made, for which mmap gives whole pages.
        let populated = unsafe { populate(base, bytes) };
        let base = NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mmap returned null"))?;
        let region = Self { base, bytes, backing, _keeper: None };
        match populated {
            // mmap has counted the pages as ours; only their first use shows that a limit forbids them.
            Err(error) if backing == Backing::HugePages => {
                FORBIDS_HUGE_PAGES.store(true, Ordering::Relaxed);
                Err(error.into())
            }
            _ => Ok(region),
        }
    }

    /// Takes an existing mapping.
    ///
    /// # Safety
    /// `base..base + bytes` must be mapped readable and writable while `keeper` lives. Only the kernel (through the AF_XDP rings) and the
    /// pool built on this region may touch it.
    pub unsafe fn external(base: NonNull<u8>, bytes: usize, keeper: Box<dyn Any + Send + Sync>) -> Self {
        Self { base, bytes, backing: Backing::External, _keeper: Some(keeper) }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn backing(&self) -> Backing {
        self.backing
    }

    /// Where it begins; no two living regions begin at the same address.
    #[inline]
    pub fn address(&self) -> usize {
        self.base.as_ptr().addr()
    }

    #[inline]
    pub(super) fn extent(&self) -> Extent {
        Extent { base: self.base, bytes: self.bytes }
    }

    /// # Safety
    /// `position..position + length` must lie in the region, and must not be written while the slice lives.
    #[inline]
    pub(super) unsafe fn slice(&self, position: usize, length: usize) -> &[u8] {
        // SAFETY: the slice borrows the region; the rest is the caller's promise.
        unsafe { self.extent().slice(position, length) }
    }

    /// # Safety
    /// As for [`slice`](Self::slice), and the range must not be read elsewhere either.
    #[inline]
    #[allow(clippy::mut_from_ref)] // exclusive by the caller's token, not by the region's borrow
    pub(super) unsafe fn slice_mut(&self, position: usize, length: usize) -> &mut [u8] {
        // SAFETY: the caller keeps the position inside the mapping.
        let start = unsafe { self.base.as_ptr().add(position) };
        // SAFETY: the caller has the range for itself.
        unsafe { std::slice::from_raw_parts_mut(start, length) }
    }

    /// Hints the cache that `position` will be read soon. Any position is allowed: a prefetch never faults.
    #[inline]
    pub(super) fn prefetch(&self, position: usize) {
        prefetch_at(self.base.as_ptr().wrapping_add(position));
    }

    /// The same for a line's length at a time, from the start of `positions` on.
    #[inline(always)]
    pub(super) fn prefetch_lines(&self, positions: Range<usize>) {
        let first = self.base.as_ptr().wrapping_add(positions.start);
        for line in 0..positions.len().div_ceil(CACHE_LINE_BYTES) {
            prefetch_at(first.wrapping_add(line * CACHE_LINE_BYTES));
        }
    }
}

/// Where a region lies. It does not keep the region mapped.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    base: NonNull<u8>,
    bytes: usize,
}

// SAFETY: as for `Region`.
unsafe impl Send for Extent {}
// SAFETY: as for `Region`.
unsafe impl Sync for Extent {}

impl Extent {
    pub(super) const NONE: Self = Self { base: NonNull::dangling(), bytes: 0 };

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// # Safety
    /// As for [`Region::slice`], and the region must live for `'a`.
    #[inline]
    pub(super) unsafe fn slice<'a>(&self, position: usize, length: usize) -> &'a [u8] {
        // SAFETY: the caller keeps the position inside the mapping.
        let start = unsafe { self.base.as_ptr().add(position) };
        // SAFETY: the caller keeps writers away; every byte of a mapping is initialised.
        unsafe { std::slice::from_raw_parts(start, length) }
    }
}

static FORBIDS_HUGE_PAGES: AtomicBool = AtomicBool::new(false);

/// Whether the host has reserved huge pages that this process was not allowed to use, so that a region is on small ones.
pub fn are_huge_pages_forbidden() -> bool {
    // Relaxed: asked by the thread that maps, or after it.
    FORBIDS_HUGE_PAGES.load(Ordering::Relaxed)
}

impl Drop for Region {
    fn drop(&mut self) {
        if self.backing != Backing::External {
            // SAFETY: mapped by `map_flags` with this length, and no slice outlives the region.
            unsafe { libc::munmap(self.base.as_ptr().cast(), self.bytes) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One more than there are: mapped without a reservation, they fail when they are first used, as forbidden ones do.
    #[test]
    fn huge_pages_that_cannot_be_used_are_replaced_by_small_ones() {
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
        let free = meminfo.lines().find_map(|line| line.strip_prefix("HugePages_Free:")).unwrap_or("0");
        let bytes = (free.trim().parse::<usize>().unwrap() + 1) * HUGE_PAGE_BYTES;
        let flags = libc::MAP_HUGETLB | libc::MAP_NORESERVE;
        assert!(Region::map_flags(bytes, flags, Backing::HugePages).is_err());
        let region = Region::map_huge(bytes, flags).unwrap();
        assert_eq!((region.backing(), region.bytes()), (Backing::Pages, bytes));
        assert!(are_huge_pages_forbidden());
        // SAFETY: inside the region, of which there is no other reference.
        let last = unsafe { region.slice_mut(bytes - 1, 1) };
        last[0] = 7;
    }
}
