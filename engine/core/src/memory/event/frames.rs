//! Reads what events point to.

use std::net::SocketAddr;
use std::sync::Arc;

use super::{ArrivalBatch, BYTES_BEFORE_COPY, Event, POOL_SHIFT};
use crate::clock::Nanos;
use crate::frame::{FrameView, LENGTH_BYTES};
use crate::memory::peer::Peer;
use crate::memory::pool::{FramePool, PoolShared};
use crate::memory::region::Extent;
use crate::sync::Ordering;

/// All frame pools of the engine, to read and release events with. Cheap to clone.
#[derive(Clone)]
pub struct Frames(Arc<Pools>);

struct Pools {
    /// The memory of each of `shared`, and none for other numbers: finding an event's bytes takes one load and no check of the number.
    extents: [Extent; 1 << u8::BITS],
    shared: Box<[Arc<PoolShared>]>,
}

impl Frames {
    /// # Panics
    /// When pool `i` is not at place `i`: the topology numbers them.
    pub fn new(pools: &[&FramePool]) -> Self {
        for (place, pool) in pools.iter().enumerate() {
            assert!(usize::from(pool.index()) == place, "pool {} at place {place}", pool.index());
        }
        let shared: Box<[_]> = pools.iter().map(|pool| pool.shared()).collect();
        let extents = std::array::from_fn(|pool| shared.get(pool).map_or(Extent::NONE, |pool| pool.region.extent()));
        Self(Arc::new(Pools { extents, shared }))
    }

    #[inline]
    pub(super) fn pool(&self, pool: u8) -> &PoolShared {
        &self.0.shared[usize::from(pool)]
    }

    /// The frame's bytes after its length field.
    #[inline]
    pub fn bytes<'a>(&'a self, event: &'a Event) -> &'a [u8] {
        let extent = &self.0.extents[usize::from(event.pool())];
        let (position, length) = (event.position() as usize, event.length as usize);
        // Events are made inside their slot; this guards against an event of another `Frames`.
        assert!(position + length <= extent.bytes(), "event outside its region");
        // SAFETY: `shared` keeps the region mapped. The event holds a reference on its slot, so the owner does not reuse it while
        // `event` is borrowed, and writes to an open slot only behind its sealed bytes, where no event lies.
        unsafe { extent.slice(position, length) }
    }

    /// When the event's bytes arrived.
    #[inline]
    pub fn arrival_ns(&self, event: &Event) -> Nanos {
        let pool = self.pool(event.pool());
        let arrival = pool.states[(event.position() >> pool.slot_shift) as usize].arrival_ns.with(|arrival_ns| {
            // SAFETY: written before the slot's first event was published, and not again before the last is released.
            unsafe { *arrival_ns }
        });
        arrival + u64::from(event.arrival_delta_ns)
    }

    /// The event as an [`ArrivalBatch`] of its own.
    #[inline]
    pub fn run_of_one(&self, event: &Event) -> ArrivalBatch {
        let waited_ns = self.pool(event.pool()).waited_ns(event.arrival_delta_ns);
        ArrivalBatch { arrived_ns: self.arrival_ns(event), waited_ns, count: 1 }
    }

    /// The frame in its parts.
    #[inline]
    pub fn view<'a>(&'a self, event: &'a Event) -> FrameView<'a> {
        FrameView::new(self.bytes(event), event.shape())
    }

    /// The slot that the event lies in, to tell whether its neighbours are there too.
    #[inline]
    pub fn slot(&self, event: &Event) -> EventSlot {
        let pool = self.pool(event.pool());
        let mask = u64::MAX << POOL_SHIFT | u64::from(u32::MAX << pool.slot_shift);
        EventSlot { place: event.place & mask, mask, reliable: pool.reliable }
    }

    /// Who sent it.
    pub fn peer(&self, event: &Event) -> SocketAddr {
        let pool = self.pool(event.pool());
        // Relaxed: set before the first event of the pool was made.
        if pool.peer_per_event.load(Ordering::Relaxed) {
            let start = (event.position() as usize).saturating_sub(BYTES_BEFORE_COPY);
            // SAFETY: as in `bytes`; the peer lies before the event in the same slot (`EventMaker::make` checks it).
            let bytes = unsafe { pool.region.slice(start, Peer::BYTES) };
            return bytes.first_chunk().map_or(Peer::NONE, Peer::from_bytes).socket_address();
        }
        let peer = pool.states[(event.position() >> pool.slot_shift) as usize].peer.with(|peer| {
            // SAFETY: as in `arrival_ns`.
            unsafe { *peer }
        });
        peer.socket_address()
    }

    /// What stands in the place of the frame's length field. Once the length is known the field is its owner's: over TCP
    /// it holds the low half of the frame's number among those of its connection that ask for an acknowledgement.
    #[inline]
    pub fn ordinal(&self, event: &Event) -> u32 {
        let pool = self.pool(event.pool());
        if event.position() & ((1 << pool.slot_shift) - 1) < LENGTH_BYTES as u32 {
            return 0; // no frame of the wire begins like that
        }
        // SAFETY: as in `bytes`; the field lies before the event in the same slot, as just checked, hence in its sealed bytes.
        let bytes = unsafe { pool.region.slice(event.position() as usize - LENGTH_BYTES, LENGTH_BYTES) };
        bytes.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
    }

    pub fn pool_count(&self) -> usize {
        self.0.shared.len()
    }

    /// Slots of a pool.
    pub fn slots(&self, pool: u8) -> usize {
        self.pool(pool).states.len()
    }
}

/// A slot that events lie in. Neighbours in a queue mostly share it, and with it what is known of its pool.
#[derive(Clone, Copy, Debug)]
pub struct EventSlot {
    /// What the places of its events have in common: the pool, and the slot's position.
    place: u64,
    /// The bits of a place that say this. Zero if it is no slot.
    mask: u64,
    reliable: bool,
}

impl EventSlot {
    /// No event lies in it.
    pub const NONE: Self = Self { place: 1, mask: 0, reliable: false };

    #[inline]
    pub fn has(&self, event: &Event) -> bool {
        self.distance(event) == 0
    }

    /// Zero if the event lies in it.
    #[inline(always)]
    pub(super) fn distance(&self, event: &Event) -> u64 {
        event.place & self.mask ^ self.place
    }

    #[inline]
    pub fn is_none(&self) -> bool {
        self.mask == 0
    }

    /// Tells it from every other slot of all pools.
    #[inline]
    pub fn key(&self) -> u64 {
        u64::from(self.pool()) << 32 | u64::from(self.start())
    }

    #[inline]
    pub(super) fn start(&self) -> u32 {
        (self.place & self.mask) as u32
    }

    #[inline]
    pub fn pool(&self) -> u8 {
        (self.place >> POOL_SHIFT) as u8
    }

    #[inline]
    pub fn is_of_pool(&self, pool: u8) -> bool {
        !self.is_none() && self.pool() == pool
    }

    /// Whether its events' source can be made to wait.
    #[inline]
    pub fn is_reliable(&self) -> bool {
        self.reliable
    }
}

/// Follows events of one pool from slot to slot, for a limited number of slots. It does not branch where the slot changes, because nothing
/// predicts how many events of a packet go to one worker.
pub struct SlotCounter {
    first: EventSlot,
    /// Of the last event.
    place: u64,
    left: i64,
}

impl SlotCounter {
    /// Begins in `first`, and allows `most` further slots.
    #[inline(always)]
    pub fn new(first: EventSlot, most: u32) -> Self {
        Self { first, place: first.place, left: most.into() }
    }

    /// Goes on to the event's slot, unless that is one too many or of another pool.
    #[inline(always)]
    pub fn admits(&mut self, event: &Event) -> bool {
        let difference = (event.place ^ self.place) & self.first.mask;
        let left = self.left - 1 + i64::from(difference == 0);
        if difference >= 1 << POOL_SHIFT || left < 0 {
            return false;
        }
        (self.place, self.left) = (event.place, left);
        true
    }

    /// The slot of the last event, and how many further ones are allowed.
    #[inline(always)]
    pub fn end(self) -> (EventSlot, u32) {
        (EventSlot { place: self.place & self.first.mask, ..self.first }, self.left as u32)
    }
}
