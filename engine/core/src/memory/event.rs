//! Events: small move-only values that point into a frame. [`Frames`] reads them, a [`Releaser`] ends them.

mod frames;
mod release;

pub use frames::SlotCounter;
pub use frames::{EventSlot, Frames};
pub use release::{ArrivalBatch, Releaser};

use super::leak_checker::SlotReference;
use super::peer::Peer;
use super::pool::PoolShared;
use crate::frame::{LENGTH_BYTES, Shape};
use crate::sync::Ordering;

/// What the wire said and ingest found out about an event, besides its place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// Of the frame, with its priority capped.
    pub shape: Shape,
    /// Hash of the topic; after the dispatcher, the index of its entry in the topic table.
    pub topic: u32,
    /// TCP connection, or zero.
    pub connection: u32,
    /// Nanoseconds between the slot's time and this event's arrival. The slot's time is its first arrival where several share
    /// it, and the time that the kernel saw the packet where that is known.
    pub arrival_delta_ns: u32,
}

/// One event in a frame. 24 bytes, so that two and a bit fit a cache line beside their queue sequence.
///
/// Not `Copy` and not `Clone`: each stands for one reference on its slot, given up exactly once through
/// [`Releaser::release`]:
///
/// ```
/// # use eventstream_core::memory::{FramePool, Frames, Peer, PoolSpec, Region, Releaser, Route};
/// # let spec = PoolSpec { slot_bytes: 64, reliable: false };
/// # let mut pool = FramePool::new(0, Region::map(64)?, &spec);
/// # let frames = Frames::new(&[&pool]);
/// # let mut releaser = Releaser::new(frames.clone());
/// let slot = pool.acquire().expect("a free slot");
/// let event = pool.seal(slot, 1, 0, Peer::NONE).make(0, 8, Route::default());
/// let bytes = frames.bytes(&event);
/// assert_eq!(bytes, [0; 8]);
/// releaser.release(event);
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// After that neither the event nor bytes read through it can be used:
///
/// ```compile_fail,E0382
/// # use eventstream_core::memory::{FramePool, Frames, Peer, PoolSpec, Region, Releaser, Route};
/// # let spec = PoolSpec { slot_bytes: 64, reliable: false };
/// # let mut pool = FramePool::new(0, Region::map(64)?, &spec);
/// # let frames = Frames::new(&[&pool]);
/// # let mut releaser = Releaser::new(frames.clone());
/// # let slot = pool.acquire().expect("a free slot");
/// # let event = pool.seal(slot, 1, 0, Peer::NONE).make(0, 8, Route::default());
/// releaser.release(event);
/// releaser.release(event);
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// ```compile_fail,E0505
/// # use eventstream_core::memory::{FramePool, Frames, Peer, PoolSpec, Region, Releaser, Route};
/// # let spec = PoolSpec { slot_bytes: 64, reliable: false };
/// # let mut pool = FramePool::new(0, Region::map(64)?, &spec);
/// # let frames = Frames::new(&[&pool]);
/// # let mut releaser = Releaser::new(frames.clone());
/// # let slot = pool.acquire().expect("a free slot");
/// # let event = pool.seal(slot, 1, 0, Peer::NONE).make(0, 8, Route::default());
/// let bytes = frames.bytes(&event);
/// releaser.release(event);
/// assert_eq!(bytes, [0; 8]);
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// ```compile_fail,E0599
/// # use eventstream_core::memory::{FramePool, Frames, Peer, PoolSpec, Region, Releaser, Route};
/// # let spec = PoolSpec { slot_bytes: 64, reliable: false };
/// # let mut pool = FramePool::new(0, Region::map(64)?, &spec);
/// # let frames = Frames::new(&[&pool]);
/// # let mut releaser = Releaser::new(frames.clone());
/// # let slot = pool.acquire().expect("a free slot");
/// # let event = pool.seal(slot, 1, 0, Peer::NONE).make(0, 8, Route::default());
/// releaser.release(event.clone());
/// # releaser.release(event);
/// # Ok::<(), std::io::Error>(())
/// ```
#[must_use = "an event that is dropped pins its frame for ever"]
#[derive(Debug)]
#[repr(C)]
pub struct Event {
    /// From the highest bits down: pool, [`Shape`], and [position](Self::position). One word, so that one load tells the slot.
    place: u64,
    /// Bytes of the frame after the length field.
    length: u32,
    topic: u32,
    connection: u32,
    arrival_delta_ns: u32,
    /// Empty in release builds.
    reference: SlotReference,
}

const _: () = assert!(size_of::<Event>() == 24 || cfg!(debug_assertions));

/// Where shape and pool stand in [`Event::place`].
const SHAPE_SHIFT: u32 = u32::BITS;
const POOL_SHIFT: u32 = SHAPE_SHIFT + Shape::BITS;

impl Event {
    /// Position in the region of the first byte after the frame's length field.
    #[inline(always)]
    fn position(&self) -> u32 {
        self.place as u32
    }

    #[inline]
    pub fn shape(&self) -> Shape {
        Shape::from_bits((self.place >> SHAPE_SHIFT) as u32)
    }

    /// Topic hash before the dispatcher, topic entry after it.
    #[inline]
    pub fn topic(&self) -> u32 {
        self.topic
    }

    #[inline]
    pub fn set_topic(&mut self, topic: u32) {
        self.topic = topic;
    }

    /// TCP connection, or zero.
    #[inline]
    pub fn connection(&self) -> u32 {
        self.connection
    }

    #[inline]
    pub fn pool(&self) -> u8 {
        (self.place >> POOL_SHIFT) as u8
    }

    /// Bytes of the frame after the length field.
    #[inline]
    pub fn length(&self) -> u32 {
        self.length
    }
}

/// Where a pool keeps a peer per event, what lies before each: the peer, and the place of the frame's length field.
pub const BYTES_BEFORE_COPY: usize = Peer::BYTES + LENGTH_BYTES;

/// Makes the events of one slot: as many as references were taken, no more, and only inside its sealed bytes.
#[must_use = "references without events pin the frame for ever"]
pub struct EventMaker<'a> {
    shared: &'a PoolShared,
    /// The [place](Event::place) of the slot's first byte.
    place: u64,
    limit: u64,
    remaining: u32,
    /// Bytes before each event that belong to it, where the pool keeps a peer per event.
    before: u32,
}

impl<'a> EventMaker<'a> {
    #[inline]
    pub(super) fn new(shared: &'a PoolShared, slot: u32, events: u32) -> Self {
        Self::new_open(shared, slot, events, 1 << shared.slot_shift)
    }

    #[inline]
    pub(super) fn new_open(shared: &'a PoolShared, slot: u32, events: u32, sealed: u32) -> Self {
        // Relaxed: set by the owner's own thread, if at all.
        let before = if shared.peer_per_event.load(Ordering::Relaxed) { BYTES_BEFORE_COPY as u32 } else { 0 };
        let place = u64::from(shared.index) << POOL_SHIFT | u64::from(slot << shared.slot_shift);
        Self { shared, place, limit: sealed.into(), remaining: events, before }
    }

    /// Makes the next event from `offset..offset + length` of the slot.
    ///
    /// # Panics
    /// When more events are made than references were taken, or one lies outside the slot's sealed bytes.
    #[inline]
    pub fn make(&mut self, offset: u32, length: u32, route: Route) -> Event {
        assert!(self.remaining > 0, "more events than references");
        assert!(u64::from(offset) + u64::from(length) <= self.limit, "event outside its slot");
        assert!(offset >= self.before, "event without its peer before it");
        self.remaining -= 1;
        Event {
            place: self.place + (u64::from(route.shape.bits()) << SHAPE_SHIFT | u64::from(offset)),
            length,
            topic: route.topic,
            connection: route.connection,
            arrival_delta_ns: route.arrival_delta_ns,
            reference: self.shared.leak_checker().reference(self.place as u32 >> self.shared.slot_shift),
        }
    }

    pub fn remaining(&self) -> u32 {
        self.remaining
    }
}

impl Drop for EventMaker<'_> {
    fn drop(&mut self) {
        debug_assert!(self.remaining == 0 || std::thread::panicking(), "{} references without event", self.remaining);
    }
}
