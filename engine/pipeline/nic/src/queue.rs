//! Connects an agent's sockets to its frame pool: refills the fill rings, receives packets and wakes the kernel.
//!
//! - **Thread**: the ingest thread. **In**: free slots of the pool, and rx descriptors. **Out**: slots that hold a
//!   packet.
//! - **Overload**: if no slot is free, the kernel runs out of frames or rx ring, and drops. The caller must then poll
//!   again soon ([`XskQueue::is_starving`]), because no file descriptor signals the release of a slot.
//! - **Invariant**: the kernel owns a slot from [`fill`](XskQueue::fill) until a descriptor returns it. A descriptor is
//!   accepted only if the kernel owns its slot and the packet lies within that slot.

mod ahead;
mod fragments;
mod socket;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use self::ahead::{HEADS_AHEAD, Lookahead};
pub use self::ahead::{PREFETCH_AHEAD, PREFETCHED_BYTES};
use self::fragments::Fragments;
use self::socket::Socket;
pub use self::socket::zero_copy_frames;
pub(crate) use self::socket::zero_copy_rx_ring;
use super::renewal::Renewal;
use super::rings::{Descriptor, Rings, XskStatistics};
use eventstream_core::memory::{FramePool, Prefetcher, Slot};

/// Maximum number of packets received at once. A burst of full-size packets fits in the L1 cache, and other agents on
/// the core run again within microseconds. With 64, the median latency from rx to handler doubled and throughput did
/// not improve.
pub const BURST: usize = 32;
/// Minimum number of frames per refill, to avoid writing the shared producer index for every packet. A ring with fewer
/// free entries counts as full.
const FILL_BURST: usize = 32;

/// A packet in a slot.
#[derive(Debug)]
pub struct Received {
    pub slot: Slot,
    /// Position of the packet's first byte in the slot.
    pub offset: usize,
    pub length: usize,
}

/// Packets that have been received but not yet processed.
pub type Batch = VecDeque<Received>;

/// The result of one poll of the rx ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// Packets added to the batch.
    pub packets: usize,
    /// Number of packets that spanned several frames and were [not kept](XskQueue::keep_fragments). Their frames were
    /// returned to the pool.
    pub in_pieces: usize,
    /// Number of descriptors that referred to a slot not owned by the kernel, or to a range outside their slot.
    pub invalid: usize,
}

impl Receipt {
    /// Returns whether the rx ring was empty.
    pub const fn is_empty(&self) -> bool {
        self.packets + self.in_pieces + self.invalid == 0
    }
}

/// The receive queues of one agent.
pub struct XskQueue<R> {
    /// The sockets, in the order of their UMEMs in the pool.
    sockets: Vec<Socket<R>>,
    /// Index of the socket that was polled last.
    current: usize,
    /// Number of descriptors that the last poll took.
    polled_count: usize,
    /// Number of frames in each UMEM.
    frames: u32,
    region_address: usize,
    prefetcher: Prefetcher,
    /// Whether the previous descriptor was part of a packet that continues in the next one.
    in_packet: bool,
    fragments: Fragments,
    /// Whether the fill ring has free entries that the pool could not fill.
    lacks_frames: bool,
    /// Number of free slots that are withheld from the kernel.
    kept: usize,
    /// Number of bytes to [warm](Lookahead::warm_frame) in each frame of the socket that was polled last.
    warmed_bytes: usize,
}

impl<R: Rings> XskQueue<R> {
    /// Creates a queue. `pool` must manage the UMEM of `rings`. [`open`](super::open::open) creates matching pairs.
    pub fn new(rings: R, pool: &FramePool) -> Self {
        let frames = pool.slots() as u32;
        Self { sockets: vec![Socket::new(rings, 0..frames)], ..Self::sharing(frames, pool) }
    }

    /// Creates a queue for sockets whose UMEMs are consecutive parts of `pool`, each with `frames` frames. If there are
    /// several, `frames` must be a power of two, and fit in each fill ring. At least one must be [added](Self::add).
    pub(super) fn sharing(frames: u32, pool: &FramePool) -> Self {
        Self {
            sockets: Vec::new(),
            current: 0,
            polled_count: 0,
            frames,
            region_address: pool.region_address(),
            prefetcher: pool.prefetcher(),
            in_packet: false,
            fragments: Fragments::default(),
            lacks_frames: true,
            kept: 0,
            warmed_bytes: 0,
        }
    }

    /// Adds the socket of the next UMEM, and populates its fill ring.
    pub(super) fn add(&mut self, rings: R, pool: &mut FramePool) {
        let first = self.sockets.len() as u32 * self.frames;
        self.sockets.push(Socket::new(rings, first..first + self.frames));
        pool.leave_kernel(first..first + self.frames);
        self.fill(pool);
    }

    /// Withholds an eighth of one UMEM from the kernel, so that the agent always has slots for a datagram's lines and
    /// records. The later stages must hold fewer than that.
    pub fn keep_for_copies(&mut self) {
        self.kept = self.frames as usize / 8;
    }

    #[inline(always)]
    fn rings(&self) -> &R {
        &self.sockets[self.current].rings
    }

    /// Returns the handles through which the control thread replaces each socket.
    pub(super) fn renewals(&self) -> impl Iterator<Item = Arc<Renewal<R>>> {
        self.sockets.iter().map(|socket| socket.renewal.clone())
    }

    /// Records a heartbeat, and switches to any new rings from the control thread once the old rx ring is empty.
    /// Returns whether a socket was replaced.
    pub fn renew(&mut self, pool: &mut FramePool) -> bool {
        let mut is_new = false;
        for index in 0..self.sockets.len() {
            if self.sockets[index].is_renewable() {
                self.sockets[index].renewal.clone().take(|rings| {
                    self.sockets[index].replace(rings, pool);
                    if index == self.current {
                        self.skip_fragment(pool, false);
                    }
                    self.fill(pool);
                    is_new = true;
                });
            }
        }
        is_new
    }

    /// Returns an empty batch with enough capacity to avoid allocating on the data path.
    pub fn empty_batch() -> Batch {
        VecDeque::with_capacity(BURST)
    }

    /// Refills the fill ring with free slots. Returns the number of slots added.
    ///
    /// # Panics
    ///
    /// Panics if `pool` belongs to another queue.
    #[inline]
    pub fn fill(&mut self, pool: &mut FramePool) -> usize {
        assert!(pool.region_address() == self.region_address, "pool {} belongs to another queue", pool.index());
        let (mut filled, is_undivided) = (0, pool.slots() == self.frames as usize);
        loop {
            if is_undivided && (self.sockets[0].rings.fill_room(FILL_BURST as u32) as usize) < FILL_BURST {
                self.lacks_frames = false;
                return filled;
            }
            let mut slots = [0; FILL_BURST];
            let count = pool.free_into_kernel(&mut slots, self.kept);
            // SAFETY: the pool manages this queue's region (asserted above) and has just marked these slots as owned by
            // the kernel. It does not hand them out again until `from_kernel` reclaims them.
            if count > 0 && !unsafe { self.submit(pool, &slots[..count], is_undivided) } {
                return filled;
            }
            filled += count;
            if count < FILL_BURST {
                self.lacks_frames = self.kept == 0 || pool.free() + pool.kernel() < pool.slots();
                return filled;
            }
        }
    }

    /// Adds each slot to the fill ring of its UMEM, and returns whether all fit. The slots of a UMEM without a socket
    /// stay marked as the kernel's.
    ///
    /// # Safety
    ///
    /// See [`Rings::fill`].
    #[inline]
    unsafe fn submit(&mut self, pool: &mut FramePool, slots: &[u32], is_undivided: bool) -> bool {
        if is_undivided {
            // SAFETY: guaranteed by the caller.
            return unsafe { self.sockets[0].fill(pool, slots) };
        }
        let (shift, mut fits) = (self.frames.trailing_zeros(), true);
        for run in slots.chunk_by(|one, other| one >> shift == other >> shift) {
            if let Some(socket) = self.sockets.get_mut((run[0] >> shift) as usize) {
                // SAFETY: guaranteed by the caller.
                fits &= unsafe { socket.fill(pool, run) };
            }
        }
        fits
    }

    /// Takes up to [`BURST`] packets off the rx ring.
    #[inline]
    pub fn receive(&mut self, pool: &mut FramePool, batch: &mut Batch) -> Receipt {
        let taken = self.poll(pool);
        self.prefetch_heads(HEADS_AHEAD..taken.end);
        self.collect(pool, batch, taken)
    }

    /// Takes up to [`BURST`] descriptors off the next rx ring that has any, and returns their indices. Before the next
    /// poll, the caller must pass each index, in order, to [`packets`](Self::packets) or [`collect`](Self::collect).
    #[inline]
    pub fn poll(&mut self, pool: &mut FramePool) -> Range<usize> {
        let mut count = if self.in_packet { self.continue_packet(pool) } else { 0 };
        let mut left = self.sockets.len();
        while count == 0 && left > 0 {
            (left, self.current) = (left - 1, if self.current + 1 < self.sockets.len() { self.current + 1 } else { 0 });
            let socket = &mut self.sockets[self.current];
            count = if socket.is_throttled() { 0 } else { socket.receive() };
        }
        if count == 0 {
            self.prefetch_next();
        }
        self.polled_count = count;
        let warms = count > 0 && self.sockets[self.current].is_filled_here;
        self.warmed_bytes = if warms { pool.slot_bytes().min(self.rings().descriptor(0).length as usize) } else { 0 };
        self.prefetch_heads(0..count.min(HEADS_AHEAD));
        0..count
    }

    /// Returns the index of the UMEM whose socket was polled last.
    #[inline]
    pub fn polled_index(&self) -> usize {
        self.current
    }

    /// Polls the socket that has the rest of a multi-buffer packet.
    #[cold]
    fn continue_packet(&mut self, pool: &mut FramePool) -> usize {
        let count = self.sockets[self.current].receive();
        // The kernel publishes a packet's descriptors together. Another socket's packet must not complete this one.
        if count == 0 && self.sockets.len() > 1 {
            self.skip_fragment(pool, false);
        }
        count
    }

    /// Returns a function that removes the first of the [polled](Self::poll) `indices`, and returns its packet. It
    /// prefetches the later packets as it advances.
    ///
    /// It stops at a descriptor that is invalid or only part of a packet, which needs [`collect`](Self::collect).
    #[inline(always)]
    pub fn packets(&mut self, indices: &mut Range<usize>) -> impl FnMut(&mut FramePool) -> Option<Received> {
        let lookahead = Lookahead { prefetcher: self.prefetcher, warmed_bytes: self.warmed_bytes };
        let end = if self.in_packet { 0 } else { indices.end };
        let rings = &mut self.sockets[self.current].rings;
        (indices.start..end).take(PREFETCH_AHEAD).for_each(|index| lookahead.prefetch_tail(rings, index));
        #[inline(always)]
        move |pool| {
            let index = Some(indices.start).filter(|index| *index < end)?;
            let descriptor = Some(rings.descriptor(index)).filter(|descriptor| !descriptor.continues)?;
            lookahead.advance(rings, index, descriptor.length as usize);
            let packet = Self::validate(pool, &descriptor)?;
            indices.start += 1;
            Some(packet)
        }
    }

    /// Adds the packets of the [polled](Self::poll) descriptors with the given indices to `batch`.
    #[inline]
    pub fn collect(&mut self, pool: &mut FramePool, batch: &mut Batch, indices: Range<usize>) -> Receipt {
        let mut receipt = Receipt::default();
        for index in indices {
            let descriptor = self.rings().descriptor(index);
            let Some(received) = Self::validate(pool, &descriptor) else {
                receipt.invalid += 1;
                self.skip_fragment(pool, descriptor.continues);
                continue;
            };
            if descriptor.continues || self.in_packet {
                let is_kept = self.add_fragment(pool, batch, received, descriptor.continues);
                receipt.packets += usize::from(is_kept && !descriptor.continues);
                receipt.in_pieces += usize::from(!is_kept && !descriptor.continues);
                continue;
            }
            batch.push_back(received);
            receipt.packets += 1;
        }
        receipt
    }

    /// Validates a descriptor and returns its packet.
    #[inline(always)]
    fn validate(pool: &mut FramePool, descriptor: &Descriptor) -> Option<Received> {
        let slot = pool.from_kernel(descriptor.address)?;
        let slot_bytes = pool.slot_bytes() as u64;
        let offset = descriptor.address & (slot_bytes - 1);
        if descriptor.length > slot_bytes - offset {
            pool.give_back(slot);
            return None;
        }
        Some(Received { slot, offset: offset as usize, length: descriptor.length as usize })
    }

    /// Wakes the kernel if it requested a wakeup, and returns whether a wakeup was sent. If none was requested, this
    /// costs a single load per socket.
    #[inline]
    pub fn wake_if_asked(&mut self) -> bool {
        let mut asked = false;
        for socket in self.sockets.iter_mut().filter(|socket| socket.rings.needs_wakeup()) {
            // This fails only if the device is down or gone, which the control thread detects separately.
            let _ = socket.rings.wake();
            asked = true;
        }
        asked
    }

    /// Returns whether the fill ring is waiting for other threads to release frames. If so, the caller should poll
    /// again without waiting for packets.
    #[inline]
    pub fn lacks_frames(&self) -> bool {
        self.lacks_frames
    }

    /// Returns whether a zero-copy socket is not being read, because too many of its frames are in use.
    #[inline]
    pub fn is_throttled(&self) -> bool {
        self.sockets.iter().any(Socket::is_throttled)
    }

    /// Returns whether the kernel has so few frames that packet drops are imminent.
    #[inline]
    pub fn is_starving(&self, pool: &FramePool) -> bool {
        self.lacks_frames && (pool.kernel() < pool.slots() / 8 || self.is_throttled())
    }

    /// Returns whether packets may be waiting although the last poll returned less than a burst.
    #[inline]
    pub fn has_unpolled_packets(&self) -> bool {
        let has_packets = |socket: &Socket<R>| socket.rings.rx_depth().0 > 0;
        (self.sockets.len() > 1 || self.is_throttled()) && self.sockets.iter().any(has_packets)
    }

    /// Returns how full the fullest queue is, from 0 to 1.
    pub fn fill_level(&self) -> f32 {
        self.sockets.iter().map(Socket::fill_level).fold(0.0, f32::max)
    }

    /// Returns the number of entries in the smallest rx ring.
    pub fn rx_ring(&self) -> u32 {
        self.sockets.iter().map(|socket| socket.rings.rx_depth().1).min().unwrap_or(0)
    }

    /// Returns the combined statistics of all current and previous sockets.
    pub fn statistics(&self) -> io::Result<XskStatistics> {
        self.sockets.iter().try_fold(XskStatistics::default(), |sum, socket| Ok(sum + socket.statistics()?))
    }

    /// Returns the descriptor of the socket that was polled last.
    pub fn file(&self) -> Option<BorrowedFd<'_>> {
        self.rings().file()
    }

    pub fn files(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.sockets.iter().filter_map(|socket| socket.rings.file())
    }
}

#[cfg(test)]
mod tests;
