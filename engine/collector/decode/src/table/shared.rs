//! Passes tables to the ingest agents, and the addresses that they lack to the resolver.
//!
//! - **Threads**: a thread off the data path publishes a table. Each agent switches to it at its next lookup.
//! - **Invariant**: an agent never waits, and never frees a table that has been replaced.

use std::net::IpAddr;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use eventstream_record::value::Address;

use super::Table;

const REQUEST_SLOTS: usize = 4096;
const FREE: u8 = 0;
const WRITING: u8 = 1;
const FULL: u8 = 2;

/// The current version of a table. It equals only itself, so new contents do not change an input's settings.
#[derive(Default)]
pub struct SharedTable {
    /// Relaxed, because the mutex orders the tables themselves.
    version: AtomicU64,
    versions: Mutex<Versions>,
    /// Each address has one slot, so repeated requests cost only a read.
    requests: Box<[Request]>,
}

#[derive(Default)]
struct Versions {
    current: Arc<Table>,
    /// Earlier versions that an agent may still use.
    replaced: Vec<Arc<Table>>,
}

#[derive(Default)]
struct Request {
    state: AtomicU8,
    address: [AtomicU64; 2],
}

impl std::fmt::Debug for SharedTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedTable").finish_non_exhaustive()
    }
}

impl PartialEq for SharedTable {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for SharedTable {}

impl SharedTable {
    /// Creates a table that is filled on request. Its key is an address, and each row has a name, followed by `true`
    /// if the row should be requested again.
    pub fn on_request() -> Self {
        Self { requests: (0..REQUEST_SLOTS).map(|_| Request::default()).collect(), ..Self::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Versions> {
        self.versions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the table.
    pub fn publish(&self, table: Table) {
        let mut versions = self.lock();
        let old = std::mem::replace(&mut versions.current, Arc::new(table));
        versions.replaced.push(old);
        self.version.fetch_add(1, Relaxed);
    }

    /// Frees the replaced tables that no agent uses any more. Call it regularly.
    pub fn free_replaced(&self) {
        let unused: Vec<_> = self.lock().replaced.extract_if(.., |table| Arc::strong_count(table) == 1).collect();
        drop(unused);
    }

    /// Removes the addresses that agents have requested.
    pub fn take_requests(&self) -> impl Iterator<Item = IpAddr> {
        // Acquire: pairs with the Release in `request`.
        self.requests.iter().filter(|slot| slot.state.load(Acquire) == FULL).map(|slot| {
            let [high, low] = slot.address.each_ref().map(|half| u128::from(half.load(Relaxed)));
            // Release: pairs with the Acquire in `request`.
            slot.state.store(FREE, Release);
            Address(high << 64 | low).ip()
        })
    }

    /// Requests a row, unless the address's slot is taken. The next record then requests it again.
    pub(crate) fn request(&self, Address(address): Address) {
        let halves = [(address >> 64) as u64, address as u64];
        let hash = (halves[0].rotate_left(29) ^ halves[1]).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let Some(slot) = self.requests.get((hash >> (64 - REQUEST_SLOTS.ilog2())) as usize) else { return };
        // Acquire: pairs with the Release in `take_requests`.
        if slot.state.load(Relaxed) == FREE && slot.state.compare_exchange(FREE, WRITING, Acquire, Relaxed).is_ok() {
            slot.address.iter().zip(halves).for_each(|(half, value)| half.store(value, Relaxed));
            // Release: pairs with the Acquire in `take_requests`.
            slot.state.store(FULL, Release);
        }
    }
}

/// One agent's reference to a [`SharedTable`].
pub(crate) struct TableReader {
    pub(crate) shared: Arc<SharedTable>,
    pub(crate) version: u64,
    pub(crate) table: Arc<Table>,
}

impl TableReader {
    pub(crate) fn new(shared: Arc<SharedTable>) -> Self {
        let (version, table) = (shared.version.load(Relaxed), shared.lock().current.clone());
        Self { shared, version, table }
    }

    /// Switches to the current table, unless another thread holds the lock.
    #[inline(always)]
    pub(crate) fn refresh(&mut self) {
        if self.shared.version.load(Relaxed) != self.version {
            std::hint::cold_path();
            if let Ok(versions) = self.shared.versions.try_lock() {
                self.version = self.shared.version.load(Relaxed);
                self.table.clone_from(&versions.current);
            }
        }
    }
}
