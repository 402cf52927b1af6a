//! Arrays that are pre-faulted at startup, on huge pages if the kernel provides them.
//!
//! The thread that builds the engine allocates these arrays. Without pre-faulting, the data path would take a page
//! fault on the first touch of each page, and a memory shortage would only appear under load.
//!
//! Huge pages matter because a table of 100,000 topics or 10 million ids spans more regular pages than the TLB holds.
//! Each lookup would then cost a page table walk in addition to its cache miss.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ffi::c_void;
use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mm::{Advice, madvise};
use rustix::param::page_size;

/// Size of the smallest huge page on x86-64 and most arm64 systems, in bytes.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Allocations of at least this size are rounded up to whole huge pages, which wastes at most half of the memory.
const HUGE_FROM_BYTES: usize = 1 << 20;

/// A boxed slice with custom alignment.
pub struct Slab<T> {
    start: NonNull<T>,
    len: usize,
    layout: Layout,
}

// SAFETY: like a boxed slice, a slab has exclusive ownership of its elements.
unsafe impl<T: Send> Send for Slab<T> {}
// SAFETY: a shared reference only gives access to `&[T]`.
unsafe impl<T: Sync> Sync for Slab<T> {}

/// Pre-faults newly allocated memory, using huge pages if possible.
///
/// An error means that there are too few pages or that a limit forbids them. Touching the memory would then fail, with
/// SIGBUS in the case of reserved huge pages.
///
/// # Safety
///
/// The range must be a mapping or allocation with no other references. It must be page-aligned unless it is smaller
/// than a page.
pub(super) unsafe fn populate(start: *mut c_void, bytes: usize) -> Result<(), Errno> {
    if bytes >= HUGE_PAGE_BYTES {
        // SAFETY: this advice changes how the memory is backed, but not its contents.
        let _ = unsafe { madvise(start, bytes, Advice::LinuxHugepage) };
    }
    if bytes < page_size() {
        return Ok(());
    }
    // SAFETY: as above.
    match unsafe { madvise(start, bytes, Advice::LinuxPopulateWrite) } {
        // SAFETY: this function has the same requirements as `populate`.
        Err(Errno::INVAL) => unsafe { populate_by_read(start, bytes) },
        populated => populated,
    }
}

/// Fallback for Linux before 5.14, which lacks MADV_POPULATE_WRITE. Reads `/dev/zero` into the pages, so that a failed
/// page fault returns an error instead of raising a signal.
///
/// # Safety
///
/// See [`populate`].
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

impl<T> Slab<T> {
    /// Returns the size of a slab with `len` elements, in bytes.
    pub const fn bytes(len: usize) -> usize {
        let bytes = len.saturating_mul(size_of::<T>());
        if bytes < HUGE_FROM_BYTES { bytes } else { bytes.next_multiple_of(HUGE_PAGE_BYTES) }
    }

    /// Creates an array of `len` elements by calling `make` with each index.
    ///
    /// # Panics
    ///
    /// Panics if the size exceeds the address space. Configuration validation rules this out.
    pub fn from_fn(len: usize, mut make: impl FnMut(usize) -> T) -> Self {
        let bytes = Self::bytes(len);
        let align = match bytes {
            0..HUGE_FROM_BYTES if bytes < page_size() => align_of::<T>(),
            0..HUGE_FROM_BYTES => align_of::<T>().max(page_size()),
            _ => align_of::<T>().max(HUGE_PAGE_BYTES),
        };
        let layout = Layout::from_size_align(bytes, align).expect("validated lengths");
        if bytes == 0 {
            // An empty or zero-sized array needs no allocation.
            (0..len).for_each(|index| std::mem::forget(make(index)));
            return Self { start: NonNull::dangling(), len, layout };
        }
        // SAFETY: the check above ensures that the layout's size is not zero.
        let start = unsafe { alloc(layout) };
        let Some(start) = NonNull::new(start.cast::<T>()) else { handle_alloc_error(layout) };
        // SAFETY: the memory was just allocated, and is page-aligned if it is at least one page long.
        let _ = unsafe { populate(start.as_ptr().cast(), bytes) };
        for index in 0..len {
            // SAFETY: the allocation is large enough for `len` elements. If `make` panics, the earlier elements are
            // leaked.
            let place = unsafe { start.add(index) };
            // SAFETY: the pointer is aligned for `T`, is within the allocation, and is not aliased.
            unsafe { place.write(make(index)) };
        }
        Self { start, len, layout }
    }
}

impl<T> Deref for Slab<T> {
    type Target = [T];

    #[inline(always)]
    fn deref(&self) -> &[T] {
        // SAFETY: `start` points to `len` elements that `from_fn` initialized, and they are valid until `drop`.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

impl<T> DerefMut for Slab<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [T] {
        // SAFETY: as in `deref`, and this is the only reference to the slab.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.len) }
    }
}

impl<T> Drop for Slab<T> {
    fn drop(&mut self) {
        let elements: *mut [T] = &raw mut **self;
        // SAFETY: the elements are initialized, and no reference outlives the slab.
        unsafe { std::ptr::drop_in_place(elements) };
        if self.layout.size() > 0 {
            // SAFETY: `from_fn` allocated the memory with this layout, and it is only freed here.
            unsafe { dealloc(self.start.as_ptr().cast::<u8>(), self.layout) };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns this process's resident set size, in bytes.
    fn resident() -> i64 {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
        statm.split_whitespace().nth(1).unwrap().parse::<i64>().unwrap() * page_size() as i64
    }

    #[test]
    fn memory_is_resident_before_it_is_written() {
        let bytes = 64 << 20;
        let before = resident();
        let slab = Slab::from_fn(bytes, |_| std::mem::MaybeUninit::<u8>::uninit());
        let growth = resident() - before;
        assert!(
            growth >= bytes as i64 / 2,
            "the resident set grew by only {growth} bytes, even allowing for memory freed by other tests"
        );
        assert_eq!(slab.len(), bytes);
    }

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

    #[test]
    fn elements_are_initialized_in_order_and_dropped_once() {
        for len in [0, 1, 1000, (2 << 20) / 8, (3 << 20) / 8 + 1] {
            let counted = Arc::new(());
            let mut slab = Slab::from_fn(len, |index| (index as u32, counted.clone()));
            assert!(slab.iter().enumerate().all(|(index, element)| element.0 == index as u32));
            slab.iter_mut().for_each(|element| element.0 += 1);
            assert_eq!(slab.last().map(|element| element.0), (len > 0).then_some(len as u32));
            assert_eq!(Arc::strong_count(&counted), len + 1);
            drop(slab);
            assert_eq!(Arc::strong_count(&counted), 1);
        }
    }

    #[test]
    fn large_slabs_use_whole_huge_pages() {
        assert_eq!([1000, 1 << 20, (2 << 20) + 1].map(Slab::<u8>::bytes), [1000, 2 << 20, 4 << 20]);
        let slab = Slab::from_fn(1 << 20, |_| 0_u8);
        assert!(slab.as_ptr().addr().is_multiple_of(2 << 20));
    }

    #[test]
    fn zero_sized_elements_are_supported() {
        assert_eq!(Slab::from_fn(3, |_| ()).len(), 3);
    }
}
