//! Events are small move-only descriptors that point into a frame. [`Frames`] reads them, and [`Releaser`] releases
//! them.

mod copy_prefix;
mod frames;
mod release;

pub use copy_prefix::{BYTES_BEFORE_COPY, CopyPrefix};
pub use frames::SlotCounter;
pub use frames::{EventSlot, Frames};
pub use release::{ArrivalBatch, Releaser};

use super::addresses::{BaseAddress, pool_index};
use super::leak_checker::SlotReference;
use super::pool::PoolShared;
use crate::frame::Shape;
use crate::sync::Ordering;

/// Event metadata that comes from the frame header and from the ingest agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// The frame's shape, with its priority capped.
    pub shape: Shape,
    /// The topic hash. The dispatcher replaces it with the topic's index in the topic table.
    pub topic: u32,
    /// The TCP connection number, or zero if there is no connection.
    pub connection: u32,
    /// Time from the slot's timestamp to this event's arrival, in nanoseconds. The slot's timestamp is the kernel's
    /// receive time, if available. Otherwise, it is the arrival time of the slot's first data.
    pub arrival_delta_ns: u32,
}

impl Route {
    /// The first reserved connection number. A flow set has this number plus its [extra count](Event::extra_count), so
    /// that every copy of its route keeps that count.
    pub const SET_CONNECTION: u32 = u32::MAX - 2 * SET_EVENTS_MAX;
}

/// Maximum number of events that one descriptor can stand for.
const SET_EVENTS_MAX: u32 = 64;

/// A descriptor for one event in a frame pool slot. It is 24 bytes, so two fit in a cache line along with their queue
/// sequence numbers.
///
/// `Event` is neither `Copy` nor `Clone`. Each value owns one reference to its slot, and must be passed to
/// [`Releaser::release`] exactly once:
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
/// After the release, neither the event nor any bytes borrowed from it can be used:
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
#[must_use = "dropping an event without releasing it leaks its frame"]
#[derive(Debug)]
#[repr(C)]
pub struct Event {
    /// The bank, [`Shape`] and [position](Self::position), from the high bits to the low bits. Packed so that one
    /// load identifies the slot.
    place: u64,
    /// Frame length in bytes, excluding the length field.
    length: u32,
    topic: u32,
    connection: u32,
    arrival_delta_ns: u32,
    /// Leak tracking. Zero-sized in release builds.
    reference: SlotReference,
}

const _: () = assert!(size_of::<Event>() == 24 || cfg!(debug_assertions));

/// Bit offsets of the shape and the [bank](super::addresses) in [`Event::place`].
const SHAPE_SHIFT: u32 = u32::BITS;
const BANK_SHIFT: u32 = SHAPE_SHIFT + Shape::BITS;

impl Event {
    /// Returns the [`place`](Self::place) of a pool's first byte.
    #[inline(always)]
    fn first_place(base: BaseAddress) -> u64 {
        u64::from(base.bank) << BANK_SHIFT | u64::from(base.position)
    }

    #[inline(always)]
    fn bank(&self) -> u8 {
        (self.place >> BANK_SHIFT) as u8
    }

    /// Returns the position of the frame's body in its bank. The body starts after the length field.
    #[inline(always)]
    fn position(&self) -> u32 {
        self.place as u32
    }

    #[inline]
    pub fn shape(&self) -> Shape {
        Shape::from_bits((self.place >> SHAPE_SHIFT) as u32)
    }

    /// Returns the topic hash or, after dispatch, the topic's index in the topic table.
    #[inline]
    pub fn topic(&self) -> u32 {
        self.topic
    }

    #[inline]
    pub fn set_topic(&mut self, topic: u32) {
        self.topic = topic;
    }

    /// Returns the TCP connection number, or zero if there is no connection.
    #[inline]
    pub fn connection(&self) -> u32 {
        self.connection
    }

    /// Returns the number of further events in the frame. It is 0 unless the frame is a flow set.
    #[inline]
    pub fn extra_count(&self) -> u32 {
        Some(self.connection.wrapping_sub(Route::SET_CONNECTION)).filter(|extra| *extra < SET_EVENTS_MAX).unwrap_or(0)
    }

    /// Returns the number of events that the ledger counts for this descriptor.
    #[inline]
    pub fn count(&self) -> u64 {
        1 + u64::from(self.extra_count())
    }

    #[inline]
    pub fn pool(&self) -> u8 {
        pool_index(self.bank())
    }

    /// Returns the frame length in bytes, excluding the length field.
    #[inline]
    pub fn length(&self) -> u32 {
        self.length
    }
}

/// Creates the events that point into one slot. It checks that each event uses one of the slot's references and lies
/// within the slot's sealed bytes.
#[must_use = "dropping a reference without creating an event leaks the frame"]
pub struct EventMaker<'a> {
    shared: &'a PoolShared,
    /// The [`place`](Event::place) value of the slot's first byte.
    place: u64,
    limit: u64,
    remaining: u32,
    /// Size of the prefix required before each event. Zero unless the pool stores one peer per event.
    before: u32,
}

impl<'a> EventMaker<'a> {
    #[inline]
    pub(super) fn new(shared: &'a PoolShared, slot: u32, events: u32) -> Self {
        Self::new_open(shared, slot, events, 1 << shared.slot_shift)
    }

    #[inline]
    pub(super) fn new_open(shared: &'a PoolShared, slot: u32, events: u32, sealed: u32) -> Self {
        // Relaxed: only the owner's thread sets this flag.
        let before = if shared.peer_per_event.load(Ordering::Relaxed) { BYTES_BEFORE_COPY as u32 } else { 0 };
        let place = Event::first_place(shared.base) + u64::from(slot << shared.slot_shift);
        Self { shared, place, limit: sealed.into(), remaining: events, before }
    }

    /// Creates an event for the bytes `offset..offset + length` of the slot.
    ///
    /// # Panics
    ///
    /// Panics if all references have been used, or if the range is outside the slot's sealed bytes.
    #[inline(always)]
    pub fn make(&mut self, offset: u32, length: u32, route: Route) -> Event {
        assert!(self.remaining > 0, "more events than references");
        let end = u64::from(offset) + u64::from(length);
        // An empty event at the slot's end would have the address of the next slot.
        assert!(
            end < self.limit || (end == self.limit && offset >> self.shared.slot_shift == 0),
            "event outside its slot"
        );
        assert!(offset >= self.before, "no space for the peer address before the event");
        self.remaining -= 1;
        Event {
            place: self.place + (u64::from(route.shape.bits()) << SHAPE_SHIFT | u64::from(offset)),
            length,
            topic: route.topic,
            connection: route.connection,
            arrival_delta_ns: route.arrival_delta_ns,
            reference: self.shared.leak_checker().reference(self.shared.slot_at(self.place as u32)),
        }
    }
}

impl Drop for EventMaker<'_> {
    #[inline]
    fn drop(&mut self) {
        debug_assert!(self.remaining == 0 || std::thread::panicking(), "{} references have no event", self.remaining);
    }
}
