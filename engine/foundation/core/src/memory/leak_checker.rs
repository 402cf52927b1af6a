//! Slot leak detection for debug builds. Tracks each slot's state, where it was acquired, and its reference count.
//!
//! Slot tokens and events cannot be duplicated, but they can be dropped, forgotten or held forever. Each contains a
//! [`SlotReference`], which must be consumed when the value is released. Dropping a reference panics immediately. A
//! forgotten reference is detected once the pool has been dropped and no thread can release the reference. Release
//! builds use the zero-sized types in `leak_checker/off.rs` instead.
//!
//! This state is only used for reports, and does not synchronize any other memory access.

use std::fmt;
use std::panic::Location;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use crate::clock::Nanos;
use crate::lock::lock;

/// The state of a slot, as tracked from the pool owner's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ownership {
    Free,
    Kernel,
    /// The owner holds the slot's token.
    Held,
    Open,
    /// The owner has finished adding events. The slot is returned when the last event is released.
    Sealed,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    ownership: Ownership,
    acquired: Option<&'static Location<'static>>,
    arrival_ns: Nanos,
    /// Number of events created in the slot since it was acquired.
    events: u32,
    /// The remaining reference count, and whether the slot is in the return ring. Set when the pool is dropped.
    ended: Option<(u32, bool)>,
}

const UNUSED: Record = Record { ownership: Ownership::Free, acquired: None, arrival_ns: 0, events: 0, ended: None };

#[derive(Debug)]
struct TrackedSlot {
    index: u32,
    record: Mutex<Record>,
    /// Number of tokens and events that refer to the slot.
    holders: AtomicU32,
    pool: Arc<TrackedPool>,
}

#[derive(Debug)]
struct TrackedPool {
    name: Mutex<String>,
    /// Whether the pool's owner checks for leaks itself, in which case the checker does not panic.
    checked_by_owner: AtomicBool,
}

impl TrackedPool {
    fn panics_on_leak(&self) -> bool {
        // Leaks during unwinding are caused by the original panic, so do not mask it.
        !self.checked_by_owner.load(Ordering::Relaxed) && !std::thread::panicking()
    }
}

impl TrackedSlot {
    fn describe(&self) -> LostSlot {
        let record = *lock(&self.record);
        let holders = self.holders.load(Ordering::Relaxed);
        let (references, returned) = record.ended.unwrap_or((holders, true));
        LostSlot { pool: lock(&self.pool.name).clone(), slot: self.index, record, references, returned, holders }
    }
}

/// The leak checker of one pool, shared by the pool's owner and its gauges.
#[derive(Clone, Debug)]
pub(super) struct LeakChecker {
    slots: Arc<[Arc<TrackedSlot>]>,
    pool: Arc<TrackedPool>,
}

impl LeakChecker {
    /// Creates a checker. Reports identify the pool by its number until [`name`](Self::name) is called.
    pub(super) fn new(pool: u8, slots: u32) -> Self {
        let name = Mutex::new(pool.to_string());
        let pool = Arc::new(TrackedPool { name, checked_by_owner: AtomicBool::new(false) });
        let slot = |index| {
            let (record, holders) = (Mutex::new(UNUSED), AtomicU32::new(0));
            Arc::new(TrackedSlot { index, record, holders, pool: pool.clone() })
        };
        Self { slots: (0..slots).map(slot).collect(), pool }
    }

    pub(super) fn name(&self, name: &str) {
        name.clone_into(&mut lock(&self.pool.name));
    }

    pub(super) fn defer_leak_check(&self) {
        // Relaxed: the shutdown request orders this store before any reference that other threads drop later.
        self.pool.checked_by_owner.store(true, Ordering::Relaxed);
    }

    fn slot(&self, slot: u32) -> &TrackedSlot {
        &self.slots[slot as usize]
    }

    fn moved(&self, slot: u32, ownership: Ownership) {
        lock(&self.slot(slot).record).ownership = ownership;
    }

    /// Records a new token, along with the caller's location.
    #[track_caller]
    pub(super) fn acquired(&self, slot: u32) -> SlotReference {
        *lock(&self.slot(slot).record) =
            Record { ownership: Ownership::Held, acquired: Some(Location::caller()), ..UNUSED };
        self.reference(slot)
    }

    /// Records another reference to the slot.
    pub(super) fn reference(&self, slot: u32) -> SlotReference {
        let slot = self.slots[slot as usize].clone();
        slot.holders.fetch_add(1, Ordering::Relaxed);
        SlotReference(Some(slot))
    }

    pub(super) fn freed(&self, slot: u32) {
        self.moved(slot, Ownership::Free);
    }

    pub(super) fn given_to_kernel(&self, slot: u32) {
        self.moved(slot, Ownership::Kernel);
    }

    pub(super) fn opened(&self, slot: u32, arrival_ns: Nanos) {
        let mut record = lock(&self.slot(slot).record);
        (record.ownership, record.arrival_ns) = (Ownership::Open, arrival_ns);
    }

    pub(super) fn added(&self, slot: u32, events: u32) {
        lock(&self.slot(slot).record).events += events;
    }

    pub(super) fn closed(&self, slot: u32) {
        self.moved(slot, Ownership::Sealed);
    }

    pub(super) fn sealed(&self, slot: u32, events: u32, arrival_ns: Nanos) {
        let mut record = lock(&self.slot(slot).record);
        (record.ownership, record.arrival_ns, record.events) = (Ownership::Sealed, arrival_ns, events);
    }

    pub(super) fn lost(&self) -> Vec<LostSlot> {
        self.slots.iter().map(|slot| slot.describe()).filter(LostSlot::is_lost).collect()
    }

    /// Runs the final leak check, once no thread can return a slot. `references` returns a slot's remaining reference
    /// count, and `returned` yields the slots in the return ring.
    ///
    /// # Panics
    ///
    /// Panics if a slot has leaked, unless the owner checks for leaks itself.
    pub(super) fn end(&self, references: impl Fn(u32) -> u32, returned: impl Iterator<Item = u32>) {
        for slot in self.slots.iter() {
            lock(&slot.record).ended = Some((references(slot.index), false));
        }
        for slot in returned {
            lock(&self.slot(slot).record).ended = Some((references(slot), true));
        }
        if self.pool.panics_on_leak() {
            let lost: String = self.lost().iter().map(|slot| format!("{slot}\n")).collect();
            assert!(lost.is_empty(), "slots were never released:\n{lost}");
        }
    }
}

/// Tracks one token's or event's reference to its slot. Empty once the value has been released.
pub(super) struct SlotReference(Option<Arc<TrackedSlot>>);

impl SlotReference {
    /// Marks the value as released.
    pub(super) fn end(mut self) {
        if let Some(slot) = self.0.take() {
            slot.holders.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl fmt::Debug for SlotReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slot = self.0.as_ref();
        f.debug_tuple("SlotReference").field(&slot.map(|slot| slot.index)).finish()
    }
}

impl Drop for SlotReference {
    fn drop(&mut self) {
        let Some(slot) = &self.0 else { return };
        // A value that outlives its pool was already reported when the pool was dropped.
        let is_over = lock(&slot.record).ended.is_some();
        assert!(is_over || !slot.pool.panics_on_leak(), "dropped without release: {}", slot.describe());
    }
}

/// A leaked slot. A slot has leaked if it is neither free, nor owned by the kernel, nor in the return ring.
#[derive(Clone, Debug)]
pub struct LostSlot {
    pool: String,
    slot: u32,
    record: Record,
    /// The slot's reference count according to the pool. It equals `holders` while the pool is in use.
    references: u32,
    /// Whether the slot is in the return ring.
    returned: bool,
    /// Number of tokens and events that refer to the slot.
    holders: u32,
}

impl LostSlot {
    fn is_lost(&self) -> bool {
        match self.record.ownership {
            Ownership::Free | Ownership::Kernel => self.holders > 0,
            Ownership::Held => true,
            Ownership::Open | Ownership::Sealed => self.references > 0 || !self.returned,
        }
    }
}

impl fmt::Display for LostSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { pool, slot, record, references, holders, .. } = self;
        let Record { ownership, acquired, arrival_ns, events, .. } = record;
        write!(f, "pool {pool}, slot {slot}")?;
        if let Some(location) = acquired {
            write!(f, ", acquired at {location}")?;
        }
        let made = |f: &mut fmt::Formatter<'_>, how| write!(f, ", {how} with {events} events since {arrival_ns} ns");
        match ownership {
            Ownership::Free | Ownership::Kernel => {
                write!(f, ", returned to the pool, but {holders} values still refer to it")
            }
            Ownership::Held => write!(f, ", its token was neither returned nor used"),
            Ownership::Open => {
                made(f, "open")?;
                write!(f, ", {references} references left including the owner's, held by {holders} values")
            }
            Ownership::Sealed if *references == 0 => {
                made(f, "sealed")?;
                write!(f, ", all released, but the slot did not return")
            }
            Ownership::Sealed => {
                made(f, "sealed")?;
                write!(f, ", {references} references left, held by {holders} events")
            }
        }
    }
}
