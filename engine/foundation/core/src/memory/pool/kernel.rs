//! Passes slots between a pool and the kernel, which receives packets into them.
//!
//! Positions reported by the kernel are untrusted input. A slot is only taken back if the kernel owns it.

use super::{FramePool, PoolShared, SlotState};
use crate::clock::Nanos;
use crate::memory::{Event, Peer, Route, Slot};
use crate::sync::Ordering;

impl FramePool {
    /// Marks the slot as handed to the kernel and returns its index.
    #[inline]
    pub fn into_kernel(&mut self, slot: Slot) -> u32 {
        self.check(slot.pool);
        self.in_kernel[slot.index as usize] = true;
        self.kernel_count += 1;
        self.in_flight -= 1;
        slot.reference.end();
        self.shared.leak_checker().given_to_kernel(slot.index);
        slot.index
    }

    /// Marks free slots as handed to the kernel, until `indices` is full or only `kept` slots are free. Returns the
    /// number of indices written.
    #[inline]
    pub fn free_into_kernel(&mut self, indices: &mut [u32], kept: usize) -> usize {
        if self.free.len() < kept + indices.len() {
            self.reclaim();
        }
        let count = self.free.len().saturating_sub(kept).min(indices.len());
        let (first, in_kernel) = (self.free.len() - count, &mut *self.in_kernel);
        for (place, index) in indices.iter_mut().zip(self.free[first..].iter().rev().copied()) {
            self.shared.leak_checker().acquired(index).end();
            self.shared.leak_checker().given_to_kernel(index);
            in_kernel[index as usize] = true;
            *place = index;
        }
        self.free.truncate(first);
        self.kernel_count += count as u32;
        count
    }

    /// Takes back the slot that contains byte `position` from the kernel. Returns `None` if the kernel does not own
    /// that slot.
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub fn from_kernel(&mut self, position: u64) -> Option<Slot> {
        let index = usize::try_from(position >> self.shared.slot_shift).ok()?;
        let held = self.in_kernel.get_mut(index)?;
        if !std::mem::take(held) {
            return None;
        }
        self.kernel_count -= 1;
        self.in_flight += 1;
        let reference = self.shared.leak_checker().acquired(index as u32);
        Some(Slot { index: index as u32, pool: self.id, reference })
    }

    /// Starts a burst in which each of the kernel's slots becomes one event.
    ///
    /// # Panics
    ///
    /// Panics if the pool [stores a peer per event](Self::keep_peer_per_event).
    #[inline(always)]
    pub fn packet_sealer(&mut self) -> PacketSealer<'_> {
        let Self { shared, in_kernel, kernel_count, in_flight, .. } = self;
        // Relaxed: only the owner's thread sets this flag.
        assert!(!shared.peer_per_event.load(Ordering::Relaxed), "a packet has no space for a peer address");
        let states = &shared.states[..in_kernel.len()];
        let slot_shift = shared.slot_shift;
        let place = Event::first_place(shared.base);
        // All of the kernel's slots count as in flight meanwhile, so that leaking the sealer cannot hide its events.
        *in_flight = in_flight.checked_add(*kernel_count).expect("too many leaked sealers");
        PacketSealer { shared, states, in_kernel, slot_shift, place, sealed: 0, kernel_count, in_flight }
    }
}

/// A packet that is still in the kernel's slot.
pub struct KernelPacket<'a> {
    /// The whole slot.
    pub bytes: &'a mut [u8],
    /// Position of the packet in `bytes`.
    pub offset: usize,
    /// The arrival time recorded when the slot was last used.
    pub former_arrival_ns: Nanos,
}

/// The only event in a packet.
pub struct PacketEvent {
    /// Position of the frame's body in the slot.
    pub offset: u32,
    pub length: u32,
    pub route: Route,
    /// The slot's timestamp.
    pub arrival_ns: Nanos,
    pub peer: Peer,
    /// The input's number, or 0 for the native port.
    pub input: u8,
}

/// Combines [`FramePool::from_kernel`] and [`FramePool::seal`] for packets with one event. It holds copies of the pool's
/// fields, because the compiler would otherwise load and check them again after every write to a slot.
pub struct PacketSealer<'a> {
    shared: &'a PoolShared,
    states: &'a [SlotState],
    in_kernel: &'a mut [bool],
    slot_shift: u32,
    place: u64,
    sealed: u32,
    kernel_count: &'a mut u32,
    in_flight: &'a mut u32,
}

impl PacketSealer<'_> {
    /// Creates the event that `parse` finds in the packet at byte `position`. Returns `None` if the kernel does not own
    /// that slot or `parse` finds no event. The slot's owner is then unchanged.
    ///
    /// # Panics
    ///
    /// Panics if the event is outside the slot.
    #[inline(always)]
    pub fn seal(
        &mut self,
        position: u64,
        parse: impl FnOnce(KernelPacket<'_>) -> Option<PacketEvent>,
    ) -> Option<Event> {
        let index = usize::try_from(position >> self.slot_shift).ok()?;
        let held = self.in_kernel.get_mut(index).filter(|held| **held)?;
        let (state, slot_bytes) = (&self.states[index], 1 << self.slot_shift);
        let offset = position as usize & (slot_bytes - 1);
        let start = position as usize - offset;
        // SAFETY: the slot is in the region, because it has an `in_kernel` entry. That entry is set, so the slot has no
        // token and no events, and the kernel has finished writing to it.
        let bytes = unsafe { self.shared.region.slice_mut(start, slot_bytes) };
        let event = parse(KernelPacket { bytes, offset, former_arrival_ns: state.arrival_ns() })?;
        let end = event.offset as usize + event.length as usize;
        if end >= slot_bytes {
            std::hint::cold_path();
            // An empty event at the slot's end would have the address of the next slot.
            assert!(end == slot_bytes && event.length > 0, "event outside its slot");
        }
        *held = false;
        self.sealed += 1;
        let leak_checker = self.shared.leak_checker();
        leak_checker.acquired(index as u32).end();
        leak_checker.sealed(index as u32, 1, event.arrival_ns);
        state.stamp(event.arrival_ns, (event.peer, event.input));
        let reference = leak_checker.reference(index as u32);
        Some(Event::new(self.place, start as u32 + event.offset, event.length, event.route, reference))
    }

    #[inline(always)]
    pub fn prefetch(&self, position: usize) {
        self.shared.region.prefetch(position);
    }

    /// See [`FramePool::prefetch_positions`].
    #[inline(always)]
    pub fn prefetch_positions(&self, positions: std::ops::Range<usize>) {
        self.shared.region.prefetch_lines(positions);
    }
}

impl Drop for PacketSealer<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        *self.kernel_count -= self.sealed;
        *self.in_flight -= *self.kernel_count;
    }
}
