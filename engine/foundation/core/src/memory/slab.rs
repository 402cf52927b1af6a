//! Large arrays on huge pages, if the kernel provides them. [`Paging`] controls when they become resident.
//!
//! Huge pages matter because a table of 100,000 topics or 10 million ids spans more regular pages than the TLB holds.
//! Each lookup would then cost a page table walk in addition to its cache miss.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut, Range};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use rustix::mm::{Advice, madvise};
use rustix::param::page_size;

use super::paging::{Access, HUGE_PAGE_BYTES, Paging};
use crate::sync::UnsafeCell;

/// Allocations of at least this size are rounded up to whole huge pages, which wastes at most half of the memory.
const HUGE_FROM_BYTES: usize = 1 << 20;

/// A boxed slice with custom alignment.
pub struct Slab<T> {
    start: NonNull<T>,
    len: usize,
    /// The backing allocation, or `None` if its size would be zero.
    allocation: Option<(NonNull<u8>, Layout)>,
}

// SAFETY: like a boxed slice, a slab has exclusive ownership of its elements.
unsafe impl<T: Send> Send for Slab<T> {}
// SAFETY: a shared reference only gives access to `&[T]`.
unsafe impl<T: Sync> Sync for Slab<T> {}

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
        let mut slab = Self::with_capacity(len, Access::Random);
        for index in 0..len {
            // SAFETY: the allocation is large enough for `len` elements.
            let place = unsafe { slab.start.add(index) };
            // SAFETY: the pointer is aligned for `T`, is within the allocation, and is not aliased.
            unsafe { place.write(make(index)) };
        }
        // If `make` panics, the earlier elements are leaked.
        slab.len = len;
        slab
    }

    /// Creates an array of `len` default elements without touching its memory.
    ///
    /// # Safety
    ///
    /// `T::default()` must consist of zero bytes. This requirement does not apply to the model checkers' atomic types.
    pub(crate) unsafe fn zeroed(len: usize) -> Self
    where
        T: Default,
    {
        if cfg!(any(loom_model, shuttle_model)) {
            return Self::from_fn(len, |_| T::default());
        }
        let mut slab = Self::with_capacity(len, Access::Random);
        slab.len = len;
        slab
    }

    /// Creates an empty slab with zeroed memory for `capacity` elements.
    fn with_capacity(capacity: usize, access: Access) -> Self {
        let bytes = Self::bytes(capacity);
        let align = match bytes {
            0 => return Self { start: NonNull::dangling(), len: 0, allocation: None },
            1..HUGE_FROM_BYTES if bytes < page_size() => align_of::<T>(),
            1..HUGE_FROM_BYTES => align_of::<T>().max(page_size()),
            _ => align_of::<T>().max(HUGE_PAGE_BYTES),
        };
        // Align by hand. The allocator would write the zeros of an aligned request, and so make them resident.
        let layout = Layout::array::<u8>(bytes.saturating_add(align - 1)).expect("validated lengths");
        // SAFETY: the layout's size is not zero.
        let Some(memory) = NonNull::new(unsafe { alloc_zeroed(layout) }) else { handle_alloc_error(layout) };
        // SAFETY: the offset is less than `align`, so `bytes` of the allocation remain after it.
        let start = unsafe { memory.add(memory.align_offset(align)) };
        // SAFETY: the memory was just allocated, and is page-aligned if it is at least one page long.
        let _ = unsafe { Paging::current().prepare(start.as_ptr().cast(), bytes, access) };
        if align >= HUGE_PAGE_BYTES && Paging::current() == Paging::Prefault {
            // `prefault_allocations` has also made the padding resident.
            let padding = start.addr().get() - memory.addr().get();
            for unused in [0..padding, padding + bytes..layout.size()] {
                // SAFETY: the allocation is not in use outside the `bytes` from `start`.
                unsafe { release(memory, unused) };
            }
        }
        Self { start: start.cast(), len: 0, allocation: Some((memory, layout)) }
    }
}

/// Returns the whole pages in a range of an allocation to the kernel.
///
/// # Safety
///
/// The range must be within the allocation, and its contents must not be needed.
unsafe fn release(memory: NonNull<u8>, range: Range<usize>) {
    let first = (memory.addr().get() + range.start).next_multiple_of(page_size());
    let bytes = (memory.addr().get() + range.end).saturating_sub(first) / page_size() * page_size();
    // SAFETY: the caller gives up these pages.
    let _ = unsafe { madvise(memory.as_ptr().with_addr(first).cast(), bytes, Advice::LinuxDontNeed) };
}

impl<T> Slab<UnsafeCell<MaybeUninit<T>>> {
    /// Creates the `len` empty cells of a queue without touching their memory, even in an unoptimized build.
    pub(crate) fn empty_cells(len: usize) -> Self {
        if cfg!(any(loom_model, shuttle_model)) {
            return Self::from_fn(len, |_| UnsafeCell::new(MaybeUninit::uninit()));
        }
        let mut slab = Self::with_capacity(len, Access::FromStart);
        slab.len = len;
        slab
    }
}

impl Slab<u8> {
    /// Creates an array of `len` zero bytes without touching its memory.
    pub fn zeros(len: usize) -> Self {
        // SAFETY: the default byte is zero.
        unsafe { Self::zeroed(len) }
    }
}

/// Creates `len` zeros on regular pages, of which only those that are written become resident. Unlike a [`Slab`], this
/// suits a large table that is usually almost empty.
pub fn sparse_atomics(len: usize) -> Box<[AtomicU64]> {
    // SAFETY: zero bytes are a valid `AtomicU64`.
    unsafe { Box::new_zeroed_slice(len).assume_init() }
}

impl<T> Deref for Slab<T> {
    type Target = [T];

    #[inline(always)]
    fn deref(&self) -> &[T] {
        // SAFETY: `start` points to `len` initialized elements, which are valid until `drop`.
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
        if let Some((memory, layout)) = self.allocation {
            // SAFETY: `with_capacity` allocated the memory with this layout, and it is only freed here.
            unsafe { dealloc(memory.as_ptr(), layout) };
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

    #[test]
    fn demand_paged_memory_is_zero_and_not_resident() {
        let slab = Paging::OnDemand.scope(|| Slab::zeros(64 << 20));
        let mut pages = vec![0_u8; slab.len() / page_size()];
        // SAFETY: the range is mapped and page-aligned, and the kernel writes one byte per page.
        assert_eq!(unsafe { libc::mincore(slab.as_ptr().cast_mut().cast(), slab.len(), pages.as_mut_ptr()) }, 0);
        let resident = pages.iter().filter(|page| **page & 1 == 1).count();
        assert!(resident < pages.len() / 8, "{resident} pages are resident");
        assert!(slab.iter().step_by(page_size()).all(|byte| *byte == 0));
    }

    #[test]
    fn a_lightly_used_queue_occupies_no_huge_page() {
        let mut slab = Paging::OnDemand.scope(|| Slab::empty_cells(64 << 20));
        slab[0] = UnsafeCell::new(MaybeUninit::new(1_u8));
        std::hint::black_box(&slab);
        let mut pages = vec![0_u8; HUGE_PAGE_BYTES / page_size()];
        // SAFETY: the range is mapped and page-aligned, and the kernel writes one byte per page.
        assert_eq!(unsafe { libc::mincore(slab.as_mut_ptr().cast(), HUGE_PAGE_BYTES, pages.as_mut_ptr()) }, 0);
        assert!(pages.iter().filter(|page| **page & 1 == 1).count() < pages.len() / 8);
    }

    #[test]
    fn a_write_to_demand_paged_memory_makes_at_most_2_mib_resident() {
        let mut slab = Paging::OnDemand.scope(|| Slab::zeros(128 << 20));
        slab[64 << 20] = 1;
        let mut pages = vec![0_u8; slab.len() / page_size()];
        // SAFETY: the range is mapped and page-aligned, and the kernel writes one byte per page.
        assert_eq!(unsafe { libc::mincore(slab.as_mut_ptr().cast(), slab.len(), pages.as_mut_ptr()) }, 0);
        // The allocator's header may share a huge page with the first quarter.
        let resident = pages[pages.len() / 4..].iter().filter(|page| **page & 1 == 1).count();
        assert!((1..=HUGE_PAGE_BYTES / page_size()).contains(&resident), "{resident} pages are resident");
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
