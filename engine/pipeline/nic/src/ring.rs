//! A ring shared with the kernel: its memory mapping, its two indices and its entries.
//!
//!
//! - **Threads**: one agent uses the ring. The control thread may [`freeze`](Mapping::freeze) it at any time.
//! - **Invariant**: indices are masked to the ring size, so every access stays within the mapping, whatever value the
//!   kernel writes.
//!
//! One side produces and the other consumes. Indices only increase, and wrap at 2^32.

use std::io;
use std::marker::PhantomData;
use std::os::fd::BorrowedFd;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use eventstream_core::memory::{CACHE_LINE_BYTES, prefetch};
use rustix::mm::{MapFlags, MremapFlags, ProtFlags, mmap, mmap_anonymous, mremap_fixed, munmap};
use rustix::net::xdp::{XdpRingFlags, XdpRingOffset};

/// The memory mapping of a ring. It is unmapped on drop.
pub(super) struct Mapping {
    base: NonNull<u8>,
    bytes: usize,
}

// SAFETY: this is only an address range. It is accessed through atomics, or by the single agent that owns the ring.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    fn new(socket: BorrowedFd<'_>, page_offset: u64, bytes: usize) -> io::Result<Self> {
        let (protection, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED | MapFlags::POPULATE);
        // SAFETY: the kernel chooses the address, so the new mapping cannot overlap existing memory.
        let base = unsafe { mmap(std::ptr::null_mut(), bytes, protection, flags, socket, page_offset) }?;
        let base = NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mmap returned null"))?;
        Ok(Self { base, bytes })
    }

    /// Replaces the kernel's ring with a private copy at the same address. The agent can still read the entries already
    /// produced, but no new ones arrive, and the mapping no longer keeps the socket open.
    ///
    /// The copy may miss a concurrent update of the agent's index. That is harmless, because only the kernel reads that
    /// index.
    pub fn freeze(&self) -> io::Result<()> {
        let (protection, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE);
        // SAFETY: as in `new`.
        let copy = unsafe { mmap_anonymous(std::ptr::null_mut(), self.bytes, protection, flags) }?;
        for at in (0..self.bytes).step_by(size_of::<u32>()) {
            // SAFETY: the offset is within this mapping, whose size is a multiple of the step.
            let from = unsafe { self.base.as_ptr().add(at) }.cast::<AtomicU32>();
            // SAFETY: the offset is within the copy, which has the same size.
            let to = unsafe { copy.cast::<u8>().add(at) }.cast::<u32>();
            // SAFETY: the word is mapped and aligned, and both sides only access it as an integer.
            let word = unsafe { &*from }.load(Ordering::Relaxed);
            // SAFETY: the word is mapped and aligned, and the copy is not shared yet.
            unsafe { to.write(word) };
        }
        // SAFETY: this replaces the pages of our own mapping with identical ones. To a concurrent reader, the kernel
        // merely appears to stop writing.
        unsafe { mremap_fixed(copy, self.bytes, self.bytes, MremapFlags::MAYMOVE, self.base.as_ptr().cast()) }?;
        Ok(())
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` mapped this range, and each ring keeps its mapping alive, so no users remain.
        let _ = unsafe { munmap(self.base.as_ptr().cast(), self.bytes) };
    }
}

/// Marker for ring entry types, which consist of plain integers that the kernel reads or writes.
pub(super) trait Entry: Copy {}

/// A fill ring entry is an address in the UMEM.
impl Entry for u64 {}

/// `struct xdp_desc`: an entry of the rx ring.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RxEntry {
    pub address: u64,
    pub length: u32,
    pub options: u32,
}

impl Entry for RxEntry {}

const _: () = assert!(size_of::<RxEntry>() == 16);

/// An agent's view of a ring.
pub(super) struct Ring<T> {
    mapping: Arc<Mapping>,
    producer: NonNull<AtomicU32>,
    consumer: NonNull<AtomicU32>,
    flags: Option<NonNull<AtomicU32>>,
    entries: NonNull<T>,
    mask: u32,
    _entry: PhantomData<T>,
}

// SAFETY: the pointers point into the mapping, which the ring keeps alive. Only one agent owns the ring at a time.
unsafe impl<T: Entry> Send for Ring<T> {}

impl<T: Entry> Ring<T> {
    /// Maps a ring that has been configured on the socket. `size` is the number of entries, and must be a power of two.
    pub fn map(socket: BorrowedFd<'_>, page_offset: u64, at: &XdpRingOffset, size: u32) -> io::Result<Self> {
        assert!(size.is_power_of_two(), "ring size {size} is not a power of two");
        let bytes = at.desc as usize + size as usize * size_of::<T>();
        let offsets = [at.producer, at.consumer, at.flags.unwrap_or(0)];
        if offsets.iter().any(|place| *place as usize + size_of::<u32>() > bytes) {
            return Err(io::Error::other("the kernel reported ring index offsets outside the ring"));
        }
        let mapping = Arc::new(Mapping::new(socket, page_offset, bytes)?);
        let place = |offset: u64| {
            // SAFETY: the offset was either checked above, or is the start of the entries, which the mapping was sized
            // to hold.
            unsafe { mapping.base.add(offset as usize) }
        };
        let (producer, consumer) = (place(at.producer).cast(), place(at.consumer).cast());
        let (flags, entries) = (at.flags.map(|offset| place(offset).cast()), place(at.desc).cast());
        Ok(Self { mapping, producer, consumer, flags, entries, mask: size - 1, _entry: PhantomData })
    }

    /// Returns a second handle to the ring, so that another thread can read its indices.
    pub fn view(&self) -> Self {
        Self { mapping: self.mapping.clone(), ..*self }
    }

    pub fn mapping(&self) -> Arc<Mapping> {
        self.mapping.clone()
    }

    pub const fn size(&self) -> u32 {
        self.mask + 1
    }

    #[inline]
    pub fn producer(&self) -> &AtomicU32 {
        // SAFETY: the index is in the mapping, the kernel aligned it, and both sides access it as one 32-bit integer.
        unsafe { self.producer.as_ref() }
    }

    #[inline]
    pub fn consumer(&self) -> &AtomicU32 {
        // SAFETY: as above.
        unsafe { self.consumer.as_ref() }
    }

    /// Returns whether the kernel needs a wakeup to continue. Kernels before 5.4 have no ring flags and never need one.
    #[inline]
    pub fn needs_wakeup(&self) -> bool {
        let Some(flags) = &self.flags else { return false };
        // SAFETY: as above.
        let flags = unsafe { flags.as_ref() };
        // Relaxed: the flag is only a hint, and a missed update is seen on the next cycle.
        flags.load(Ordering::Relaxed) & XdpRingFlags::XDP_RING_NEED_WAKEUP.bits() != 0
    }

    #[inline]
    fn entry(&self, index: u32) -> NonNull<T> {
        // SAFETY: the index is masked to the ring size, and the mapping holds that many entries.
        unsafe { self.entries.add((index & self.mask) as usize) }
    }

    /// Reads the entry at `index`. The result is only reliable if the entry has been produced and not yet released.
    #[inline]
    pub fn read(&self, index: u32) -> T {
        // SAFETY: the entry is in the mapping, aligned, and made of plain integers. A read that races with the kernel
        // may return garbage, but callers validate entries against the pool.
        unsafe { self.entry(index).read_volatile() }
    }

    /// Prefetches `count` entries, starting at `index`.
    #[inline]
    pub fn prefetch(&self, index: u32, count: u32) {
        for step in (0..count).step_by(CACHE_LINE_BYTES / size_of::<T>()) {
            // SAFETY: the entry is in the mapping and aligned, and a reference to an atomic allows the kernel's writes.
            prefetch(unsafe { self.entry(index.wrapping_add(step)).cast::<AtomicU32>().as_ref() });
        }
    }

    /// Writes the entry at `index`, which must belong to the producer.
    #[inline]
    pub fn write(&self, index: u32, entry: T) {
        // SAFETY: the entry is in the mapping and aligned. The kernel reads it only after the producer index has passed
        // it.
        unsafe { self.entry(index).write_volatile(entry) };
    }
}
