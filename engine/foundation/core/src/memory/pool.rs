//! A frame pool is a memory region divided into slots. One agent owns the pool, and any thread can return slots without
//! locking.
//!
//! - **Threads**: [`FramePool`] belongs to one ingest agent. Any thread may release events.
//! - **Input**: releasing a slot's last event pushes the slot into the return ring.
//! - **Output**: the owner empties the ring with [`FramePool::reclaim`].
//! - **Overload**: `acquire` returns `None` when the pool is empty, and the owner stops receiving.
//! - **Invariant**: `free + kernel + in flight = slots`.
//!
//! A worker on another core writes nothing per packet of one event, except for the slot's index in the return ring.

mod gauges;
mod hints;
mod kernel;
mod returns;
mod slot_state;
mod user_tags;

use std::sync::atomic::AtomicU64; // only for gauges and cleanup, which need no model checking
use std::sync::{Arc, OnceLock};

pub use self::gauges::PoolGauges;
pub use self::hints::Prefetcher;
use self::returns::ReturnRing;
use self::slot_state::SlotState;
pub use self::slot_state::{FRAME_PORT_INPUT, SlotLabel};
pub use self::user_tags::TaggedFrame;
pub(super) use self::user_tags::UserTags;
use super::addresses::BaseAddress;
use super::event::{Event, EventMaker, Route};
use super::leak_checker::LeakChecker;
use super::peer::Peer;
use super::region::Region;
use super::slot::{OpenSlot, PoolId, Slot};
use crate::clock::Nanos;
use crate::sync::{AtomicBool, AtomicU32, Ordering};

/// Pool state shared between the owner and every thread that holds an event.
pub(super) struct PoolShared {
    pub(super) region: Region,
    pub(super) states: Box<[SlotState]>,
    /// Number of references to each slot. It stays zero for a slot's [only event](FramePool::seal_single), so that
    /// under such a load, every core can keep these cache lines.
    references: Box<[AtomicU32]>,
    pub(super) slot_shift: u32,
    pub(super) index: u8,
    pub(super) base: BaseAddress,
    pub(super) reliable: bool,
    /// Whether each event is prefixed with its own peer address, instead of using the slot's.
    pub(super) peer_per_event: AtomicBool,
    /// Unset if the events' users follow from the labels of their slots.
    pub(super) user_tags: OnceLock<UserTags>,
    returned: ReturnRing,
    /// The tail of `returned` once every slot is back. The owner sets it when it is dropped.
    final_tail: AtomicU64,
    /// The owner's position in `returned`, for the leak check.
    #[cfg(debug_assertions)]
    reclaimed: AtomicU64,
    gauges: Arc<PoolGauges>,
}

// SAFETY: the owner only writes the two `UnsafeCell`s while it holds the slot exclusively through a `Slot` token. Other
// threads only read them through the slot's events, which the owner publishes later with a Release store.
unsafe impl Sync for PoolShared {}
// SAFETY: as above. No field is tied to a particular thread.
unsafe impl Send for PoolShared {}

impl PoolShared {
    #[inline(always)]
    pub(super) fn leak_checker(&self) -> &LeakChecker {
        &self.gauges.leak_checker
    }

    /// Returns the index of the slot at a position in the pool's bank. It is out of bounds for another pool's position.
    #[inline(always)]
    pub(super) fn slot_at(&self, position: u32) -> u32 {
        self.base.in_region(position) >> self.slot_shift
    }

    /// Returns how long an event waited in the kernel, given its arrival delta.
    ///
    /// Returns zero for pools that collect data from several reads in one slot. In those pools, the delta is measured
    /// from the slot's first read instead of the kernel's timestamp.
    #[inline(always)]
    pub(super) fn waited_ns(&self, arrival_delta_ns: u32) -> u32 {
        if arrival_delta_ns == 0 { 0 } else { self.waited_if_alone_ns(arrival_delta_ns) }
    }

    #[cold]
    fn waited_if_alone_ns(&self, arrival_delta_ns: u32) -> u32 {
        // Relaxed: the flag is set before the pool creates its first event.
        let gathers = self.reliable || self.peer_per_event.load(Ordering::Relaxed);
        if gathers { 0 } else { arrival_delta_ns }
    }
}

impl Drop for PoolShared {
    fn drop(&mut self) {
        // An event that was never released may outlive the pool, so its address must stay reserved.
        if !std::thread::panicking() && u64::from(self.returned.tail()) == *self.final_tail.get_mut() {
            self.base.free();
        }
        // No thread can return a slot any more, so those that are missing have leaked.
        #[cfg(debug_assertions)]
        {
            // Relaxed, here and below: no other thread has access to the pool.
            let mut returned = Vec::new();
            self.returned.read(self.reclaimed.load(Ordering::Relaxed) as u32, |slot| returned.push(slot));
            let references = |slot: u32| self.references[slot as usize].load(Ordering::Relaxed);
            self.leak_checker().end(references, returned.into_iter());
        }
    }
}

/// Configuration of a frame pool.
#[derive(Clone, Debug)]
pub struct PoolSpec {
    pub slot_bytes: usize,
    /// Whether the pool's source supports backpressure, as TCP does, instead of losing events.
    pub reliable: bool,
}

/// The owner's handle to a frame pool.
pub struct FramePool {
    id: PoolId,
    shared: Arc<PoolShared>,
    free: Vec<u32>,
    /// The next position to read in the return ring.
    reclaimed: u32,
    in_kernel: Box<[bool]>,
    kernel_count: u32,
    /// Number of slots in use, either because the owner holds their tokens or because their events are in flight. This
    /// is counted rather than derived from the other gauges, so that the pool's invariant can be checked.
    in_flight: u32,
}

impl Drop for FramePool {
    fn drop(&mut self) {
        // Relaxed: dropping the `Arc` orders this store before the shared state is dropped.
        self.shared.final_tail.store(self.reclaimed.wrapping_add(self.in_flight).into(), Ordering::Relaxed);
    }
}

impl FramePool {
    /// Divides `region` into slots. `index` is the pool's position in [`Frames`](super::Frames).
    ///
    /// # Panics
    ///
    /// Panics if the slot size is not a power of two of at least 64 bytes, or if the region is larger than 4 GiB.
    /// Configuration validation rules out both. Also panics if the process's pools use up the 1 TiB that events can
    /// address. A pool that was dropped with slots in use still counts.
    pub fn new(index: u8, region: Region, spec: &PoolSpec) -> Self {
        assert!(
            spec.slot_bytes.is_power_of_two() && spec.slot_bytes >= 64,
            "invalid slot size: {} bytes",
            spec.slot_bytes
        );
        assert!(region.bytes() as u64 <= 1 << 32, "region too large: {} bytes", region.bytes());
        let slots = (region.bytes() / spec.slot_bytes) as u32;
        let level = || AtomicU64::new(0);
        let leak_checker = LeakChecker::new(index, slots);
        let gauges = PoolGauges { slots: level(), free: level(), kernel: level(), in_flight: level(), leak_checker };
        let shared = PoolShared {
            base: BaseAddress::reserve(index, region.bytes(), spec.slot_bytes),
            region,
            states: (0..slots).map(|_| SlotState::new()).collect(),
            references: (0..slots).map(|_| AtomicU32::new(0)).collect(),
            slot_shift: spec.slot_bytes.trailing_zeros(),
            index,
            reliable: spec.reliable,
            peer_per_event: AtomicBool::new(false),
            user_tags: OnceLock::new(),
            returned: ReturnRing::new(slots),
            final_tail: level(),
            #[cfg(debug_assertions)]
            reclaimed: level(),
            gauges: Arc::new(gauges),
        };
        let pool = Self {
            id: PoolId::unique(),
            shared: Arc::new(shared),
            free: (0..slots).rev().collect(),
            reclaimed: 0,
            in_kernel: vec![false; slots as usize].into(),
            kernel_count: 0,
            in_flight: 0,
        };
        pool.publish_gauges();
        pool
    }

    pub fn index(&self) -> u8 {
        self.shared.index
    }

    /// Sets the pool's index in [`Frames`](super::Frames).
    ///
    /// # Panics
    ///
    /// Panics if the pool is already shared with a `Frames` or has slots in use, because those would keep the old
    /// index.
    pub fn renumber(&mut self, index: u8) {
        assert!(self.in_flight == 0, "pool {} still has slots in use", self.shared.index);
        let shared = Arc::get_mut(&mut self.shared).expect("a pool must be renumbered before it is shared");
        let base = BaseAddress::reserve(index, shared.region.bytes(), 1 << shared.slot_shift);
        std::mem::replace(&mut shared.base, base).free();
        shared.index = index;
        self.name(&index.to_string());
    }

    /// Requires every new event to be preceded by a [`CopyPrefix`](super::CopyPrefix). Use this when a slot holds
    /// events from multiple senders.
    pub fn keep_peer_per_event(&self) {
        // Relaxed: publishing an event to a queue orders this store before any read.
        self.shared.peer_per_event.store(true, Ordering::Relaxed);
        self.shared.user_tags.get_or_init(|| UserTags::InCopyPrefix);
    }

    pub fn slots(&self) -> usize {
        self.shared.states.len()
    }

    #[inline]
    pub fn slot_bytes(&self) -> usize {
        1 << self.shared.slot_shift
    }

    pub fn free(&self) -> usize {
        self.free.len()
    }

    /// Returns the number of slots that the kernel owns.
    #[inline]
    pub fn kernel(&self) -> usize {
        self.kernel_count as usize
    }

    /// Returns the region's base address, which is unique among live regions.
    #[inline]
    pub fn region_address(&self) -> usize {
        self.shared.region.address()
    }

    pub fn gauges(&self) -> Arc<PoolGauges> {
        self.shared.gauges.clone()
    }

    pub(super) fn shared(&self) -> Arc<PoolShared> {
        self.shared.clone()
    }

    /// Sets the name that identifies this pool in leak reports in debug builds.
    pub fn name(&self, owner: &str) {
        self.shared.leak_checker().name(owner);
    }

    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub fn acquire(&mut self) -> Option<Slot> {
        if self.free.is_empty() {
            self.reclaim();
        }
        let index = self.free.pop()?;
        self.in_flight += 1;
        Some(Slot { index, pool: self.id, reference: self.shared.leak_checker().acquired(index) })
    }

    /// Returns an unused slot to the free list.
    #[inline]
    pub fn give_back(&mut self, slot: Slot) {
        self.check(slot.pool);
        self.in_flight -= 1;
        slot.reference.end();
        self.shared.leak_checker().freed(slot.index);
        self.free.push(slot.index); // never reallocates: the capacity is the number of slots
    }

    /// Moves all released slots from the return ring to the free list. Returns the number of slots reclaimed.
    #[inline]
    pub fn reclaim(&mut self) -> usize {
        let count = self.shared.returned.read(self.reclaimed, |slot| {
            self.shared.leak_checker().freed(slot);
            self.free.push(slot);
        });
        // The list is a stack. Reusing the slots in their order of arrival lets the CPU prefetch their state.
        let first = self.free.len() - count as usize;
        self.free[first..].reverse();
        self.reclaimed = self.reclaimed.wrapping_add(count);
        #[cfg(debug_assertions)]
        self.shared.reclaimed.store(self.reclaimed.into(), Ordering::Relaxed);
        self.in_flight -= count;
        count as usize
    }

    /// Returns the slot's byte offset in the region.
    #[inline]
    pub fn position(&self, slot: &Slot) -> usize {
        (slot.index as usize) << self.shared.slot_shift
    }

    #[inline]
    pub fn bytes<'a>(&'a self, slot: &'a Slot) -> &'a [u8] {
        self.check(slot.pool);
        // SAFETY: the token proves exclusive ownership of the slot, and borrowing it prevents the owner from writing.
        unsafe { self.shared.region.slice(self.position(slot), self.slot_bytes()) }
    }

    #[inline]
    pub fn bytes_mut<'a>(&'a self, slot: &'a mut Slot) -> &'a mut [u8] {
        self.check(slot.pool);
        // SAFETY: the token is unique and mutably borrowed, so access to the bytes is exclusive.
        unsafe { self.shared.region.slice_mut(self.position(slot), self.slot_bytes()) }
    }

    /// Seals a filled slot and returns an `EventMaker` for the given number of events. If `events` is zero, the slot is
    /// freed immediately.
    #[inline]
    pub fn seal(&mut self, slot: Slot, events: u32, arrival_ns: Nanos, peer: Peer) -> EventMaker<'_> {
        self.seal_labeled(slot, events, SlotLabel { arrival_ns, queued_us: 0, peer, input: 0 })
    }

    /// Like [`seal`](Self::seal), with a complete label.
    #[inline]
    pub fn seal_labeled(&mut self, slot: Slot, events: u32, label: SlotLabel) -> EventMaker<'_> {
        self.check(slot.pool);
        slot.reference.end();
        if events == 0 {
            self.in_flight -= 1;
            self.shared.leak_checker().freed(slot.index);
            self.free.push(slot.index);
        } else {
            self.shared.leak_checker().sealed(slot.index, events, label.arrival_ns);
            self.shared.states[slot.index as usize].label(label);
            // Relaxed: publishing the events to a queue orders this store before any release.
            self.shared.references[slot.index as usize].store(events, Ordering::Relaxed);
        }
        EventMaker::new(&self.shared, slot.index, events)
    }

    /// Seals a slot that has one event, in the bytes `offset..offset + length`, which needs no reference count.
    ///
    /// # Panics
    ///
    /// Panics where [`EventMaker::make`] does.
    #[inline(always)]
    pub fn seal_single(&mut self, slot: Slot, label: SlotLabel, offset: u32, length: u32, route: Route) -> Event {
        self.check(slot.pool);
        slot.reference.end();
        self.shared.leak_checker().sealed(slot.index, 1, label.arrival_ns);
        let event = EventMaker::new(&self.shared, slot.index, 1).make(offset, length, route);
        self.shared.states[slot.index as usize].label(label);
        event
    }

    /// Opens a slot to be filled and published incrementally.
    #[inline]
    pub fn open(&mut self, slot: Slot, arrival_ns: Nanos, peer: Peer) -> OpenSlot {
        self.check(slot.pool);
        self.shared.states[slot.index as usize].stamp(arrival_ns, (peer, 0));
        // The owner holds one reference, so that the slot cannot be returned while it is open.
        self.shared.references[slot.index as usize].store(1, Ordering::Relaxed);
        self.shared.leak_checker().opened(slot.index, arrival_ns);
        OpenSlot { index: slot.index, pool: slot.pool, sealed: 0, reference: slot.reference }
    }

    /// Returns the unsealed part of an open slot, which no event points to yet.
    #[inline]
    pub fn spare_mut<'a>(&'a self, open: &'a mut OpenSlot) -> &'a mut [u8] {
        self.check(open.pool);
        let start = ((open.index as usize) << self.shared.slot_shift) + open.sealed as usize;
        // SAFETY: `EventMaker::make` checks that the slot's events end at or before `sealed`. The remaining bytes
        // belong to the unique `OpenSlot`, which is mutably borrowed.
        unsafe { self.shared.region.slice_mut(start, self.slot_bytes() - open.sealed as usize) }
    }

    /// Seals the next `bytes` bytes of an open slot, and returns an `EventMaker` for the given number of events in that
    /// range.
    #[inline]
    pub fn seal_part(&mut self, open: &mut OpenSlot, bytes: usize, events: u32) -> EventMaker<'_> {
        self.check(open.pool);
        assert!(bytes <= self.slot_bytes() - open.sealed as usize, "cannot seal past the end of the slot");
        let references = &self.shared.references[open.index as usize];
        // Relaxed: only this thread adds references, so the count is at most what it reads.
        assert!(events <= u32::MAX - references.load(Ordering::Relaxed), "too many events in one slot");
        open.sealed += bytes as u32;
        references.fetch_add(events, Ordering::Relaxed);
        self.shared.leak_checker().added(open.index, events);
        EventMaker::new_open(&self.shared, open.index, events, open.sealed)
    }

    /// Returns whether all events in the open slot have been released.
    #[inline]
    pub fn is_idle(&self, open: &OpenSlot) -> bool {
        self.check(open.pool);
        // Relaxed: this only checks whether the owner's reference is the last one. `close` and `reclaim` provide the
        // ordering.
        self.shared.references[open.index as usize].load(Ordering::Relaxed) == 1
    }

    /// Changes the timestamp of an open slot. Returns `false` if the slot has events in flight, which depend on it.
    pub fn set_arrival_ns(&mut self, open: &OpenSlot, arrival_ns: Nanos) -> bool {
        self.check(open.pool);
        let state = &self.shared.states[open.index as usize];
        // Acquire: pairs with the release of the slot's events, after which their holders no longer read the timestamp.
        let is_idle = self.shared.references[open.index as usize].load(Ordering::Acquire) == 1;
        if is_idle {
            state.stamp(arrival_ns, state.origin());
        }
        is_idle
    }

    /// Returns whether the slot is open or has events in flight. The result is meaningless while the owner holds the
    /// slot's token, and after [`seal_single`](Self::seal_single).
    #[inline]
    pub fn is_referenced(&self, index: u32) -> bool {
        // Relaxed: `reclaim` provides the ordering before the slot is reused.
        self.shared.references.get(index as usize).is_some_and(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// Closes an open slot by dropping the owner's reference.
    #[inline]
    pub fn close(&mut self, open: OpenSlot) {
        self.check(open.pool);
        open.reference.end();
        self.shared.leak_checker().closed(open.index);
        self.shared.release(&mut [open.index], &[1]);
    }

    /// Returns the arrival time of an open slot's first bytes.
    #[inline]
    pub fn arrival_ns(&self, open: &OpenSlot) -> Nanos {
        self.check(open.pool);
        self.shared.states[open.index as usize].arrival_ns()
    }

    /// Returns the arrival time recorded when the slot was last used.
    #[inline]
    pub fn former_arrival_ns(&self, slot: &Slot) -> Nanos {
        self.check(slot.pool);
        self.shared.states[slot.index as usize].arrival_ns()
    }

    /// Publishes the `free`, `kernel` and `in_flight` gauges. Call this between duty cycles.
    pub fn publish_gauges(&self) {
        let gauges = &self.shared.gauges;
        let (slots, free, kernel) = (self.slots() as u64, self.free.len() as u64, u64::from(self.kernel_count));
        gauges.slots.store(slots, Ordering::Relaxed);
        gauges.free.store(free, Ordering::Relaxed);
        gauges.kernel.store(kernel, Ordering::Relaxed);
        gauges.in_flight.store(u64::from(self.in_flight), Ordering::Relaxed);
        debug_assert_eq!(free + kernel + u64::from(self.in_flight), slots, "a slot is unaccounted for");
    }

    #[inline]
    fn check(&self, pool: PoolId) {
        assert!(pool == self.id, "pool {} was given a slot of another pool", self.shared.index);
    }
}

#[cfg(all(test, debug_assertions, not(loom_model)))]
mod leaks;
#[cfg(all(test, not(loom_model)))]
mod tests;
