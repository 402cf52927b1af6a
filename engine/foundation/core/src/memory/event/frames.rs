//! Read access to the frames that events point to.

use std::net::SocketAddr;
use std::sync::Arc;

use super::{ArrivalBatch, BANK_SHIFT, BYTES_BEFORE_COPY, CopyPrefix, Event, SHAPE_SHIFT};
use crate::clock::Nanos;
use crate::frame::{FLAG_ID, FrameView, LENGTH_BYTES, PRIORITY_MASK, Shape};
use crate::memory::addresses::{BANK_COUNT, BaseAddress, pool_index};
use crate::memory::peer::Peer;
use crate::memory::pool::{FRAME_PORT_INPUT, FramePool, PoolShared, UserTags};
use crate::memory::region::RegionStart;
use crate::sync::Ordering;
use crate::user::UserTag;

/// A handle to all of the engine's frame pools, used to read and release events. Cheap to clone.
///
/// Reading or releasing an event of any other pool panics, even if that pool has the same index as one of these.
#[derive(Clone)]
pub struct Frames(Arc<Pools>);

struct Pools {
    /// Each pool's memory, indexed by bank. Unused entries are empty, so a lookup needs no bounds check. With separate
    /// arrays, one instruction addresses an entry.
    starts: [RegionStart; BANK_COUNT],
    sizes: [usize; BANK_COUNT],
    bases: [BaseAddress; BANK_COUNT],
    by_bank: [Option<Arc<PoolShared>>; BANK_COUNT],
    shared: Box<[Arc<PoolShared>]>,
    /// The tag of the frames that arrive as datagrams.
    udp_user: UserTag,
}

impl Frames {
    /// Creates a handle to `pools`.
    ///
    /// # Panics
    ///
    /// Panics if a pool's index differs from its position in `pools`. The topology assigns the indices.
    pub fn new(pools: &[&FramePool]) -> Self {
        Self::with_udp_user(pools, UserTag::NONE)
    }

    /// Like [`new`](Self::new), for an engine with users. Frames that arrive as datagrams have [`UserTag::UDP`].
    pub fn with_users(pools: &[&FramePool]) -> Self {
        Self::with_udp_user(pools, UserTag::UDP)
    }

    fn with_udp_user(pools: &[&FramePool], udp_user: UserTag) -> Self {
        for (place, pool) in pools.iter().enumerate() {
            assert!(
                usize::from(pool.index()) == place,
                "pool {} is at the wrong position ({place}) in the pool list",
                pool.index()
            );
        }
        let shared: Box<[_]> = pools.iter().map(|pool| pool.shared()).collect();
        // The pools have different indices, so each is in a different bank.
        let in_bank = |bank: usize| shared.iter().find(|pool| usize::from(pool.base.bank) == bank);
        let starts = std::array::from_fn(|bank| in_bank(bank).map_or(RegionStart::NONE, |pool| pool.region.start()));
        let sizes = std::array::from_fn(|bank| in_bank(bank).map_or(0, |pool| pool.region.bytes()));
        let bases = std::array::from_fn(|bank| in_bank(bank).map(|pool| pool.base).unwrap_or_default());
        let by_bank = std::array::from_fn(|bank| in_bank(bank).cloned());
        Self(Arc::new(Pools { starts, sizes, bases, by_bank, shared, udp_user }))
    }

    #[inline]
    pub(super) fn pool(&self, bank: u8) -> &PoolShared {
        self.0.by_bank[usize::from(bank)].as_deref().expect("event of another pool")
    }

    /// Returns the `N` bytes before the event, or `None` if they are not in its slot.
    #[inline(always)]
    fn prefix<'a, const N: usize>(&'a self, event: &'a Event) -> Option<&'a [u8; N]> {
        let pool = self.pool(event.bank());
        let position = pool.base.in_region(event.position()) as usize;
        assert!(position < pool.region.bytes(), "event outside its region");
        if position & ((1 << pool.slot_shift) - 1) < N {
            return None;
        }
        // SAFETY: as in `bytes`. The bytes precede the event in the same slot, so they are sealed.
        unsafe { pool.region.slice(position - N, N) }.first_chunk()
    }

    /// Returns the prefix of an event from a pool of copies.
    #[inline(always)]
    fn copy_prefix(&self, event: &Event) -> CopyPrefix {
        self.prefix(event).map_or(CopyPrefix::NONE, CopyPrefix::from_bytes)
    }

    /// Returns the frame's bytes, excluding the length field.
    #[inline]
    pub fn bytes<'a>(&'a self, event: &'a Event) -> &'a [u8] {
        let bank = usize::from(event.bank());
        let position = self.0.bases[bank].in_region(event.position()) as usize;
        let length = event.length as usize;
        // An event always lies within its slot, and an event of another pool never lies within this region.
        assert!(position + length <= self.0.sizes[bank], "event outside its region");
        // SAFETY: `shared` keeps the region mapped. The event holds a reference to its slot, so the owner cannot reuse
        // the slot while `event` is borrowed. In an open slot, the owner only writes after the sealed bytes, where
        // there are no events.
        unsafe { self.0.starts[bank].slice(position, length) }
    }

    /// Returns when the engine read the event.
    #[inline]
    pub fn arrival_ns(&self, event: &Event) -> Nanos {
        let pool = self.pool(event.bank());
        pool.states[pool.slot_at(event.position()) as usize].arrival_ns() + u64::from(event.arrival_delta_ns)
    }

    /// Returns when the event reached the host: by the kernel's timestamp if it has one, or else when it was read.
    #[inline]
    pub fn received_ns(&self, event: &Event) -> Nanos {
        self.arrival_ns(event).saturating_sub(u64::from(self.queued_us(event)) * 1000)
    }

    #[inline]
    fn queued_us(&self, event: &Event) -> u32 {
        let pool = self.pool(event.bank());
        // Relaxed: the flag is set before the pool creates its first event, and the wait before the slot's.
        if pool.peer_per_event.load(Ordering::Relaxed) {
            return self.copy_prefix(event).queued_us;
        }
        pool.states[pool.slot_at(event.position()) as usize].queued_us.load(Ordering::Relaxed)
    }

    /// Returns a function that is a faster [`bytes`](Self::bytes) for the events that have the slot, the arrival time and
    /// the flags of `first`. It returns `None` for the others.
    #[inline(always)]
    pub fn bytes_of_alike<'a>(&'a self, first: &Event) -> impl Fn(&'a Event) -> Option<&'a [u8]> + use<'a> {
        let mask = self.slot(first).mask | u64::from(Shape::new(u8::MAX, 0).bits()) << SHAPE_SHIFT;
        let place = first.place & mask;
        let delta_ns = first.arrival_delta_ns;
        let bank = usize::from(first.bank());
        let Pools { starts, sizes, bases, .. } = &*self.0;
        let (start, size, base) = (starts[bank], sizes[bank], bases[bank]);
        #[inline(always)]
        move |event| {
            (event.place & mask == place && event.arrival_delta_ns == delta_ns).then_some(())?;
            let position = base.in_region(event.position()) as usize;
            assert!(position + event.length as usize <= size, "event outside its region");
            // SAFETY: as in `bytes`. The event has the bank of `first`, and `self` is borrowed.
            Some(unsafe { start.slice(position, event.length as usize) })
        }
    }

    /// Returns an [`ArrivalBatch`] that contains only this event.
    #[inline]
    pub fn run_of_one(&self, event: &Event) -> ArrivalBatch {
        let waited_ns = self.pool(event.bank()).waited_ns(event.arrival_delta_ns);
        ArrivalBatch { arrived_ns: self.arrival_ns(event), waited_ns, count: 1 }
    }

    /// Returns a view of the event's frame.
    #[inline]
    pub fn view<'a>(&'a self, event: &'a Event) -> FrameView<'a> {
        FrameView::new(self.bytes(event), event.shape())
    }

    /// Returns the event's slot, which can be used to test whether other events share it.
    #[inline]
    pub fn slot(&self, event: &Event) -> EventSlot {
        let pool = self.pool(event.bank());
        let mask = u64::MAX << BANK_SHIFT | u64::from(u32::MAX << pool.slot_shift);
        EventSlot { place: event.place & mask, mask, base: pool.base.position, reliable: pool.reliable }
    }

    /// Returns the sender's address.
    pub fn peer(&self, event: &Event) -> SocketAddr {
        self.sender(event).socket_address()
    }

    /// Returns the sender's address in its stored form.
    #[inline]
    pub fn sender(&self, event: &Event) -> Peer {
        let pool = self.pool(event.bank());
        // Relaxed: the flag is set before the pool creates its first event.
        if pool.peer_per_event.load(Ordering::Relaxed) {
            return self.copy_prefix(event).sender;
        }
        pool.states[pool.slot_at(event.position()) as usize].origin().0
    }

    /// Returns the number of the input that received the event's datagram, or [`FRAME_PORT_INPUT`]. It is 0 for other
    /// events, and for copies.
    #[inline]
    pub fn input(&self, event: &Event) -> u8 {
        let pool = self.pool(event.bank());
        pool.states[pool.slot_at(event.position()) as usize].origin().1
    }

    /// Returns the user who published the event. It is [`UserTag::NONE`] for an event without an id.
    #[inline]
    pub fn user(&self, event: &Event) -> UserTag {
        if !event.shape().has(FLAG_ID) {
            return UserTag::NONE;
        }
        let pool = self.pool(event.bank());
        match pool.user_tags.get() {
            None if self.0.udp_user.is_none() || self.input(event) != FRAME_PORT_INPUT => UserTag::NONE,
            None => self.0.udp_user,
            Some(UserTags::InCopyPrefix) => self.copy_prefix(event).user,
            Some(UserTags::BeforeFrame) => {
                let prefix = self.prefix::<{ UserTag::BYTES + LENGTH_BYTES }>(event);
                prefix.and_then(|bytes| bytes.first_chunk()).map_or(UserTag::NONE, |bytes| UserTag::from_bytes(*bytes))
            }
            Some(UserTags::InTable(table)) => table.at(pool.base.in_region(event.position())),
        }
    }

    /// Returns whether this run has received the event in a datagram, on the port for frames or on an input.
    #[inline]
    pub fn is_datagram(&self, event: &Event) -> bool {
        // Relaxed: the flag is set before the pool creates its first event.
        let is_copy = self.pool(event.bank()).peer_per_event.load(Ordering::Relaxed);
        if is_copy { self.copy_prefix(event).is_datagram } else { self.input(event) != 0 }
    }

    /// Copies an event to `target`, after its [prefix](CopyPrefix).
    ///
    /// # Panics
    ///
    /// Panics unless `target` has exactly the size of the prefix and the frame.
    #[inline(always)]
    pub fn copy_with_prefix(&self, event: &Event, target: &mut [u8]) {
        let prefix = CopyPrefix {
            sender: self.sender(event),
            user: self.user(event),
            is_datagram: self.is_datagram(event),
            queued_us: self.queued_us(event),
            ordinal: self.ordinal(event),
        };
        let (before, frame) = target.split_at_mut(BYTES_BEFORE_COPY);
        before.copy_from_slice(&prefix.to_bytes());
        frame.copy_from_slice(self.bytes(event));
    }

    /// Returns the frame's ordinal, which the ingest agent writes over the length field after parsing. For TCP, this is
    /// the frame's index among the connection's frames that request an ack, truncated to 32 bits.
    #[inline]
    pub fn ordinal(&self, event: &Event) -> u32 {
        self.prefix::<LENGTH_BYTES>(event).map_or(0, |bytes| u32::from_be_bytes(*bytes))
    }

    pub fn pool_count(&self) -> usize {
        self.0.shared.len()
    }

    /// Returns the number of slots in a pool.
    pub fn slots(&self, pool: u8) -> usize {
        self.0.shared[usize::from(pool)].states.len()
    }
}

/// Identifies the slot that contains an event. Adjacent events in a queue usually share a slot, so this also caches
/// pool properties.
#[derive(Clone, Copy, Debug)]
pub struct EventSlot {
    /// The bits of `Event::place` that all events in the slot share: the bank and the slot's position.
    place: u64,
    /// Mask that selects those bits from an event's `place`. Zero for [`NONE`](Self::NONE).
    mask: u64,
    /// The position of the pool in its bank.
    base: u32,
    reliable: bool,
}

impl EventSlot {
    /// A slot that matches no event.
    pub const NONE: Self = Self { place: 1, mask: 0, base: 0, reliable: false };

    #[inline]
    pub fn has(&self, event: &Event) -> bool {
        event.place & self.mask == self.place
    }

    #[inline]
    pub fn is_none(&self) -> bool {
        self.mask == 0
    }

    /// Returns a key that uniquely identifies the slot across all pools.
    #[inline]
    pub fn key(&self) -> u64 {
        u64::from(self.pool()) << 32 | u64::from(self.start().wrapping_sub(self.base))
    }

    /// Returns the slot of an event from this slot's pool.
    #[inline(always)]
    pub(super) fn in_same_pool(self, event: &Event) -> Self {
        Self { place: event.place & self.mask, ..self }
    }

    #[inline]
    pub(super) fn start(&self) -> u32 {
        (self.place & self.mask) as u32
    }

    #[inline]
    pub(super) fn bank(&self) -> u8 {
        (self.place >> BANK_SHIFT) as u8
    }

    #[inline]
    pub fn pool(&self) -> u8 {
        pool_index(self.bank())
    }

    #[inline]
    pub fn is_of_pool(&self, pool: u8) -> bool {
        !self.is_none() && self.pool() == pool
    }

    /// Returns whether the source of the slot's events supports backpressure.
    #[inline]
    pub fn is_reliable(&self) -> bool {
        self.reliable
    }
}

/// Counts how often the slot changes in a sequence of events from one pool, up to a limit. Counting is branchless,
/// because it is hard to predict how many of a packet's events go to the same worker.
#[derive(Clone)]
pub struct SlotCounter {
    first: EventSlot,
    /// The `place` of the most recent event.
    place: u64,
    left: i64,
}

impl SlotCounter {
    /// Creates a counter that starts at slot `first` and allows up to `most` more slots.
    #[inline(always)]
    pub fn new(first: EventSlot, most: u32) -> Self {
        Self { first, place: first.place, left: most.into() }
    }

    /// Advances to the event's slot. Returns `false` if that would exceed the limit, or if the event is from another
    /// pool.
    #[inline(always)]
    pub fn admits(&mut self, event: &Event) -> bool {
        let difference = (event.place ^ self.place) & self.first.mask;
        let left = self.left - 1 + i64::from(difference == 0);
        if difference >= 1 << BANK_SHIFT || left < 0 {
            return false;
        }
        (self.place, self.left) = (event.place, left);
        true
    }

    /// Advances over the leading events that it [admits](Self::admits) and that have the priority of the first one, and
    /// returns their number. An event in the slot of the previous one costs a single comparison.
    #[inline(always)]
    pub fn admit_run<'a>(&mut self, events: impl Iterator<Item = &'a Event> + Clone) -> usize {
        const PRIORITY: u64 = (Shape::new(PRIORITY_MASK, 0).bits() as u64) << SHAPE_SHIFT;
        let Some(first) = events.clone().next() else { return 0 };
        self.place = self.place & !PRIORITY | first.place & PRIORITY;
        let mask = self.first.mask | PRIORITY;
        let is_admitted = |event: &&Event| {
            let difference = (event.place ^ self.place) & mask;
            difference == 0 || difference & PRIORITY == 0 && self.admits(event)
        };
        events.take_while(is_admitted).count()
    }

    /// Returns the last event's slot and the number of additional slots still allowed.
    #[inline(always)]
    pub fn end(self) -> (EventSlot, u32) {
        (EventSlot { place: self.place & self.first.mask, ..self.first }, self.left as u32)
    }
}
