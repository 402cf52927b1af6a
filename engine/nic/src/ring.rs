//! One ring that a process shares with the kernel: the mapping, its two indices, and its entries.
//!
//! - **Threads**: one agent works with a ring; the control thread may [`freeze`](Mapping::freeze) it at any time.
//! - **Invariant**: an entry's place is its index cut to the ring's size, so whatever the kernel writes into an index, every access
//!   stays within the mapping.
//!
//! The kernel produces and we consume, or the other way round. Indices only grow, and wrap at 2^32.

use std::io;
use std::marker::PhantomData;
use std::os::fd::BorrowedFd;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::mm::{MapFlags, MremapFlags, ProtFlags, mmap, mmap_anonymous, mremap_fixed, munmap};
use rustix::net::xdp::{XdpRingFlags, XdpRingOffset};

/// The memory of a ring, for as long as anybody uses it.
pub(super) struct Mapping {
    base: NonNull<u8>,
    bytes: usize,
}

// SAFETY: an address range. All that is read and written in it goes through atomics or the one agent that owns the ring.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    fn new(socket: BorrowedFd<'_>, page_offset: u64, bytes: usize) -> io::Result<Self> {
        let (protection, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED | MapFlags::POPULATE);
        // SAFETY: a new mapping at a place of the kernel's choice touches no existing memory.
        let base = unsafe { mmap(std::ptr::null_mut(), bytes, protection, flags, socket, page_offset) }?;
        let base = NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mmap returned null"))?;
        Ok(Self { base, bytes })
    }

    /// Replaces the kernel's ring with a private copy at the same place. The agent reads to the end what the kernel had produced;
    /// nothing more comes, and the mapping no longer keeps the socket open.
    ///
    /// The agent may write its own index meanwhile. If the copy misses that, the index is old, which only the kernel would care for.
    pub fn freeze(&self) -> io::Result<()> {
        let (protection, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE);
        // SAFETY: as in `new`.
        let copy = unsafe { mmap_anonymous(std::ptr::null_mut(), self.bytes, protection, flags) }?;
        for at in (0..self.bytes).step_by(size_of::<u32>()) {
            // SAFETY: within this mapping, whose size is a multiple of the step.
            let from = unsafe { self.base.as_ptr().add(at) }.cast::<AtomicU32>();
            // SAFETY: within the copy, which has the same size.
            let to = unsafe { copy.cast::<u8>().add(at) }.cast::<u32>();
            // SAFETY: mapped, aligned, and only ever accessed as integers that the kernel writes as well.
            let word = unsafe { &*from }.load(Ordering::Relaxed);
            // SAFETY: mapped, aligned, and nobody else knows the copy yet.
            unsafe { to.write(word) };
        }
        // SAFETY: swaps the pages behind our own mapping for others with the same content; to whoever reads there it is as if the
        // kernel had stopped writing.
        unsafe { mremap_fixed(copy, self.bytes, self.bytes, MremapFlags::MAYMOVE, self.base.as_ptr().cast()) }?;
        Ok(())
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: mapped by `new` with this length; rings hold the mapping for as long as they live.
        let _ = unsafe { munmap(self.base.as_ptr().cast(), self.bytes) };
    }
}

/// The rings' entries: what the kernel reads or writes as plain integers.
pub(super) trait Entry: Copy {}

/// An address in the UMEM: an entry of the fill ring.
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

// SAFETY: the pointers are into the mapping, which the ring keeps; one agent at a time owns the ring.
unsafe impl<T: Entry> Send for Ring<T> {}

impl<T: Entry> Ring<T> {
    /// Maps a ring of `size` entries, a power of two, that the socket has been told to make.
    pub fn map(socket: BorrowedFd<'_>, page_offset: u64, at: &XdpRingOffset, size: u32) -> io::Result<Self> {
        assert!(size.is_power_of_two(), "ring of {size} entries");
        let bytes = at.desc as usize + size as usize * size_of::<T>();
        let places = [at.producer, at.consumer, at.flags.unwrap_or(0)];
        if places.iter().any(|place| *place as usize + size_of::<u32>() > bytes) {
            return Err(io::Error::other("the kernel puts a ring's indices outside the ring"));
        }
        let mapping = Arc::new(Mapping::new(socket, page_offset, bytes)?);
        let place = |offset: u64| {
            // SAFETY: checked above, or the entries' offset, behind which the mapping has room for all of them.
            unsafe { mapping.base.add(offset as usize) }
        };
        let (producer, consumer) = (place(at.producer).cast(), place(at.consumer).cast());
        let (flags, entries) = (at.flags.map(|offset| place(offset).cast()), place(at.desc).cast());
        Ok(Self { mapping, producer, consumer, flags, entries, mask: size - 1, _entry: PhantomData })
    }

    /// The same ring for another thread to look at its indices.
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
        // SAFETY: in the mapping, aligned by the kernel, accessed by both sides as one 32-bit integer.
        unsafe { self.producer.as_ref() }
    }

    #[inline]
    pub fn consumer(&self) -> &AtomicU32 {
        // SAFETY: as above.
        unsafe { self.consumer.as_ref() }
    }

    /// Whether the kernel sleeps until it is woken. Kernels before 5.4 have no flags and never sleep.
    #[inline]
    pub fn needs_wakeup(&self) -> bool {
        let Some(flags) = &self.flags else { return false };
        // SAFETY: as above.
        let flags = unsafe { flags.as_ref() };
        // Relaxed: a hint. One that is missed is seen in the next round.
        flags.load(Ordering::Relaxed) & XdpRingFlags::XDP_RING_NEED_WAKEUP.bits() != 0
    }

    #[inline]
    fn entry(&self, index: u32) -> NonNull<T> {
        // SAFETY: cut to the ring's size, for which the mapping has room.
        unsafe { self.entries.add((index & self.mask) as usize) }
    }

    /// The entry at an index that the other side has produced and we have not given back. At any other index it is only a hint.
    #[inline]
    pub fn read(&self, index: u32) -> T {
        // SAFETY: in the mapping, aligned, plain integers. At another index this may read an entry that the kernel is
        // writing: nonsense, and what an entry says is believed no further than the pool knows.
        unsafe { self.entry(index).read_volatile() }
    }

    /// Writes the entry at an index that is ours to produce.
    #[inline]
    pub fn write(&self, index: u32, entry: T) {
        // SAFETY: in the mapping and aligned; the kernel reads it only once the producer index has passed it.
        unsafe { self.entry(index).write_volatile(entry) };
    }
}
