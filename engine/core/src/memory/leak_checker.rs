//! The leak checker of debug builds: for every slot, where it was acquired, its state, and how many references to it are left.
//!
//! A token or an event cannot be duplicated, but it can be lost: dropped, forgotten, or kept for ever. Each holds a [`SlotReference`],
//! which the call that releases it has to end. A reference that is dropped instead panics at once. A forgotten one is found when the pool
//! ends and no thread is left that could release it. Release builds use `leak_checker/off.rs` instead, whose types are empty.
//!
//! These notes are only read for reports, and order no other memory access.

use std::fmt;
use std::panic::Location;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::clock::Nanos;

/// The state of a slot, by its owner's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Free,
    Kernel,
    /// The owner has the token.
    Held,
    Open,
    /// The owner adds no more events; the slot returns with the release of the last one.
    Sealed,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    place: Place,
    acquired: Option<&'static Location<'static>>,
    arrival_ns: Nanos,
    /// Events made in the slot since it was acquired.
    events: u32,
    /// Set when the pool ends: the number of references left, and whether the slot is on the return stack.
    ended: Option<(u32, bool)>,
}

const UNUSED: Record = Record { place: Place::Free, acquired: None, arrival_ns: 0, events: 0, ended: None };

#[derive(Debug)]
struct TrackedSlot {
    index: u32,
    record: Mutex<Record>,
    /// The number of values that refer to the slot: a token, or events.
    holders: AtomicU32,
    pool: Arc<TrackedPool>,
}

#[derive(Debug)]
struct TrackedPool {
    name: Mutex<String>,
    /// The pool's owner asks for lost slots itself, so that the checker does not panic.
    checked_by_owner: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl TrackedPool {
    fn panics_on_leak(&self) -> bool {
        // During another panic lost slots are its consequence, and only that panic says why.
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

/// The leak checker of one pool; its owner and its gauges share it.
#[derive(Clone, Debug)]
pub(super) struct LeakChecker {
    slots: Arc<[Arc<TrackedSlot>]>,
    pool: Arc<TrackedPool>,
}

impl LeakChecker {
    /// The pool is named by its number until [`name`](Self::name) is called.
    pub(super) fn new(pool: u8, slots: u32) -> Self {
        let name = Mutex::new(pool.to_string());
        let pool = Arc::new(TrackedPool { name, checked_by_owner: AtomicBool::new(false) });
        let slot = |index| {
            let (record, holders) = (Mutex::new(UNUSED), AtomicU32::new(0));
            Arc::new(TrackedSlot { index, record, holders, pool: pool.clone() })
        };
        Self { slots: (0..slots).map(slot).collect(), pool }
    }

    pub(super) fn number(&self, pool: u8) {
        self.name(&pool.to_string());
    }

    pub(super) fn name(&self, name: &str) {
        name.clone_into(&mut lock(&self.pool.name));
    }

    pub(super) fn defer_leak_check(&self) {
        // Relaxed: threads that drop a reference afterwards are ordered by the shutdown request.
        self.pool.checked_by_owner.store(true, Ordering::Relaxed);
    }

    fn slot(&self, slot: u32) -> &TrackedSlot {
        &self.slots[slot as usize]
    }

    fn moved(&self, slot: u32, place: Place) {
        lock(&self.slot(slot).record).place = place;
    }

    /// Notes a new token, and the caller for reports.
    #[track_caller]
    pub(super) fn acquired(&self, slot: u32) -> SlotReference {
        *lock(&self.slot(slot).record) = Record { place: Place::Held, acquired: Some(Location::caller()), ..UNUSED };
        self.reference(slot)
    }

    /// Notes one more value that refers to the slot.
    pub(super) fn reference(&self, slot: u32) -> SlotReference {
        let slot = self.slots[slot as usize].clone();
        slot.holders.fetch_add(1, Ordering::Relaxed);
        SlotReference(Some(slot))
    }

    pub(super) fn freed(&self, slot: u32) {
        self.moved(slot, Place::Free);
    }

    pub(super) fn given_to_kernel(&self, slot: u32) {
        self.moved(slot, Place::Kernel);
    }

    pub(super) fn opened(&self, slot: u32, arrival_ns: Nanos) {
        let mut record = lock(&self.slot(slot).record);
        (record.place, record.arrival_ns) = (Place::Open, arrival_ns);
    }

    pub(super) fn added(&self, slot: u32, events: u32) {
        lock(&self.slot(slot).record).events += events;
    }

    pub(super) fn closed(&self, slot: u32) {
        self.moved(slot, Place::Sealed);
    }

    pub(super) fn sealed(&self, slot: u32, events: u32, arrival_ns: Nanos) {
        let mut record = lock(&self.slot(slot).record);
        (record.place, record.arrival_ns, record.events) = (Place::Sealed, arrival_ns, events);
    }

    pub(super) fn lost(&self) -> Vec<LostSlot> {
        self.slots.iter().map(|slot| slot.describe()).filter(LostSlot::is_lost).collect()
    }

    /// Called when no thread is left that could return a slot. `references` gives the number of references left to each slot, `returned` the
    /// slots on their way back to the owner.
    ///
    /// # Panics
    /// When a slot is lost, unless the owner checks for that itself.
    pub(super) fn end(&self, references: impl Fn(u32) -> u32, returned: impl Iterator<Item = u32>) {
        for slot in self.slots.iter() {
            lock(&slot.record).ended = Some((references(slot.index), false));
        }
        // A stack that runs in a circle is a defect too, and ends here.
        for slot in returned.take(self.slots.len()) {
            lock(&self.slot(slot).record).ended = Some((references(slot), true));
        }
        if self.pool.panics_on_leak() {
            let lost = self.lost();
            assert!(lost.is_empty(), "slots were never released:\n{}", Lines(&lost));
        }
    }
}

/// The part of a token or event that refers to its slot. Empty once that was released.
pub(super) struct SlotReference(Option<Arc<TrackedSlot>>);

impl SlotReference {
    /// Notes that the value was released.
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
        // A value that outlives its pool was reported when the pool ended.
        let is_over = lock(&slot.record).ended.is_some();
        assert!(is_over || !slot.pool.panics_on_leak(), "dropped without release: {}", slot.describe());
    }
}

/// A slot that is neither free, nor in the kernel, nor on the return stack.
#[derive(Clone, Debug)]
pub struct LostSlot {
    pool: String,
    slot: u32,
    record: Record,
    /// References by the pool's own count; while the pool is in use, the same as `holders`.
    references: u32,
    /// Whether it is on the return stack.
    returned: bool,
    /// Values that refer to it.
    holders: u32,
}

impl LostSlot {
    fn is_lost(&self) -> bool {
        match self.record.place {
            Place::Free | Place::Kernel => self.holders > 0,
            Place::Held => true,
            Place::Open | Place::Sealed => self.references > 0 || !self.returned,
        }
    }
}

impl fmt::Display for LostSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { pool, slot, record, references, holders, .. } = self;
        let Record { place, acquired, arrival_ns, events, .. } = record;
        write!(f, "pool {pool}, slot {slot}")?;
        if let Some(location) = acquired {
            write!(f, ", acquired at {location}")?;
        }
        let made = |f: &mut fmt::Formatter<'_>, how| write!(f, ", {how} with {events} events since {arrival_ns} ns");
        match place {
            Place::Free | Place::Kernel => write!(f, ", returned, but {holders} values refer to it"),
            Place::Held => write!(f, ", its token was neither given back nor used"),
            Place::Open => {
                made(f, "open")?;
                write!(f, ", {references} references left with the owner's, held by {holders} values")
            }
            Place::Sealed if *references == 0 => {
                made(f, "sealed")?;
                write!(f, ", all released, but the slot did not return")
            }
            Place::Sealed => {
                made(f, "sealed")?;
                write!(f, ", {references} references left, held by {holders} events")
            }
        }
    }
}

struct Lines<'a>(&'a [LostSlot]);

impl fmt::Display for Lines<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|lost| writeln!(f, "{lost}"))
    }
}
