//! One of the sockets that share a frame pool, as its agent sees it.
//!
//! - **Thread**: the ingest thread.
//! - **Invariant**: the kernel keeps most of a zero-copy socket's frames, more than the rx ring can hold. However far
//!   the engine falls behind, the NIC therefore has frames to receive into. The kernel drops and counts the engine's
//!   excess at the full rx ring, and the host's other traffic on the queue is not affected.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use eventstream_core::memory::FramePool;

use super::BURST;
use crate::renewal::Renewal;
use crate::rings::{Rings, XskStatistics};

/// Returns the number of a zero-copy socket's frames that stay with the kernel.
const fn kernel_share(frames: u32) -> u32 {
    frames / 4 * 3
}

/// Returns the smallest UMEM, in frames, that keeps a hardware ring filled while the rx ring is full.
pub const fn zero_copy_frames(hardware_ring: u32) -> u32 {
    (2 * hardware_ring).next_power_of_two()
}

/// Returns the largest rx ring that leaves enough of the kernel's share to the hardware ring.
pub(crate) const fn zero_copy_rx_ring(frames: u32, hardware_ring: u32) -> u32 {
    if frames / 2 + hardware_ring <= kernel_share(frames) { frames / 2 } else { frames / 4 }
}

pub(super) struct Socket<R> {
    pub rings: R,
    pub renewal: Arc<Renewal<R>>,
    /// The last result of [`Rings::is_filled_here`].
    pub is_filled_here: bool,
    /// The pool's slots that make up this socket's UMEM.
    slots: Range<u32>,
    /// Number of frames in the fill ring, the driver and the rx ring.
    kernel_count: u32,
    /// The kernel's count below which no more packets are taken.
    kernel_count_min: u32,
    /// Accumulated statistics of the queue's previous sockets.
    retired: XskStatistics,
    /// Whether the rx ring was empty at the last poll.
    is_rx_empty: bool,
    /// Whether the agent has noticed the control thread's current offer of new rings.
    has_seen_offer: bool,
}

impl<R: Rings> Socket<R> {
    pub fn new(rings: R, slots: Range<u32>) -> Self {
        let frames = slots.len() as u32;
        // The last poll before the socket is throttled takes a whole burst.
        let margin = (BURST as u32).min(frames / 16);
        Self {
            kernel_count_min: if rings.is_zero_copy() { kernel_share(frames) + margin } else { 0 },
            rings,
            renewal: Arc::default(),
            is_filled_here: false,
            slots,
            kernel_count: 0,
            retired: XskStatistics::default(),
            is_rx_empty: false,
            has_seen_offer: false,
        }
    }

    /// Adds slots to the fill ring. If they do not fit, returns them to the pool and returns `false`.
    ///
    /// # Safety
    ///
    /// See [`Rings::fill`].
    #[inline]
    pub unsafe fn fill(&mut self, pool: &mut FramePool, slots: &[u32]) -> bool {
        // SAFETY: guaranteed by the caller.
        let fits = unsafe { self.rings.fill(slots) };
        if fits {
            self.kernel_count += slots.len() as u32;
        } else {
            pool.leave_kernel(slots.iter().copied());
        }
        fits
    }

    /// Returns whether packets must stay in the rx ring until the later stages have released frames.
    #[inline]
    pub fn is_throttled(&self) -> bool {
        self.kernel_count < self.kernel_count_min
    }

    #[inline]
    pub fn receive(&mut self) -> usize {
        let count = self.rings.receive(BURST);
        self.kernel_count = self.kernel_count.saturating_sub(count as u32);
        self.is_rx_empty = count == 0;
        count
    }

    /// Returns how full the socket is, from 0 to 1. It holds as many packets as the rx ring and its frames allow.
    pub fn fill_level(&self) -> f32 {
        let (waiting, ring_size) = self.rings.rx_depth();
        waiting as f32 / ring_size.min(self.kernel_count).max(1) as f32
    }

    pub fn statistics(&self) -> io::Result<XskStatistics> {
        Ok(self.retired + self.rings.statistics()?)
    }

    /// Records a heartbeat. Returns whether the control thread offers new rings, and the old rx ring is empty.
    pub fn is_renewable(&mut self) -> bool {
        self.renewal.count_round();
        if !self.renewal.is_offered() {
            self.has_seen_offer = false;
            return false;
        }
        // The old ring is known to be empty only after a poll that started after the offer.
        self.is_rx_empty &= std::mem::replace(&mut self.has_seen_offer, true);
        self.is_rx_empty
    }

    /// Replaces the rings of a closed socket, and returns its frames to the pool.
    pub fn replace(&mut self, rings: R, pool: &mut FramePool) {
        // A closed socket still reports its final statistics.
        let retired = self.statistics().unwrap_or(self.retired);
        *self = Self { retired, renewal: self.renewal.clone(), ..Self::new(rings, self.slots.clone()) };
        pool.leave_kernel(self.slots.clone());
    }
}
