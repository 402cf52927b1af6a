//! One router's paths by their interfaces, for one agent. Its memory is cold when a datagram arrives, and unlike with a
//! `HashMap`, the slots of all its flows can be fetched together.
//!
//! While there are no egress records to compare them with, the bytes of ingress records are *deferred*: they add up in
//! their slots, and reach each path once a second. That saves most of the cache misses.

use std::hash::BuildHasher;
use std::sync::Arc;

use eventstream_record::prefetch::prefetch;
use eventstream_record::set::{ROWS_MAX, RowMask, rows_in};
use eventstream_record::time::SECOND_NS;
use foldhash::fast::RandomState;

use super::volumes::Path;

/// The input and the output interface.
pub(super) type Interfaces = (u32, u32);

/// The key of a free slot. A path's interfaces are equal only if both are unknown.
const FREE: Interfaces = (u32::MAX, u32::MAX);

#[derive(Clone)]
struct Slot {
    key: Interfaces,
    deferred_bytes: f64,
    /// `None` if the path was refused.
    path: Option<Arc<Path>>,
}

const FREE_SLOT: Slot = Slot { key: FREE, deferred_bytes: 0.0, path: None };

/// Probing is linear, and at most half of the slots are in use.
pub(super) struct PathTable {
    slots: Vec<Slot>,
    count: usize,
    hasher: RandomState,
    /// The arrival and the sampling rate of the first deferred record.
    deferred: Option<(i64, f64)>,
}

impl PathTable {
    pub(super) fn new() -> Self {
        Self { slots: vec![FREE_SLOT; 2], count: 0, hasher: RandomState::default(), deferred: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Fetches the first slot for a key, and returns its index.
    #[inline(always)]
    fn prefetch(&self, key: Interfaces) -> usize {
        let index = self.hasher.hash_one(key) as usize & (self.slots.len() - 1);
        prefetch(&self.slots[index]);
        index
    }

    /// Returns the index of the key's slot, or else of a free one. `first` is the result of [`prefetch`](Self::prefetch).
    #[inline(always)]
    fn probe(&self, mut first: usize, key: Interfaces) -> usize {
        while self.slots[first].key != key && self.slots[first].key != FREE {
            first = (first + 1) & (self.slots.len() - 1);
        }
        first
    }

    #[inline(always)]
    pub(super) fn get(&self, key: Interfaces) -> Option<Option<&Path>> {
        let slot = &self.slots[self.probe(self.prefetch(key), key)];
        (slot.key != FREE).then_some(slot.path.as_deref())
    }

    /// Returns the slot of each of `rows`, or `None` unless all have a path.
    #[inline(always)]
    pub(super) fn find_all(&self, rows: RowMask, key: impl Fn(usize) -> Interfaces) -> Option<[usize; ROWS_MAX]> {
        let mut slots = [0; ROWS_MAX];
        rows_in(rows).for_each(|row| slots[row] = self.prefetch(key(row)));
        for row in rows_in(rows) {
            slots[row] = self.probe(slots[row], key(row));
            self.path_in(slots[row])?;
        }
        Some(slots)
    }

    #[inline(always)]
    pub(super) fn path_in(&self, slot: usize) -> Option<&Path> {
        self.slots[slot].path.as_deref()
    }

    /// Adds the bytes of ingress records to their slots.
    #[inline(always)]
    pub(super) fn defer(&mut self, records: impl Iterator<Item = (usize, f64)>, rate: impl Fn() -> f64, now_ns: i64) {
        if self.deferred.is_some_and(|(since_ns, _)| now_ns.abs_diff(since_ns) >= SECOND_NS as u64) {
            self.pass_on_deferred();
        }
        self.deferred.get_or_insert_with(|| (now_ns, rate()));
        records.for_each(|(slot, bytes)| self.slots[slot].deferred_bytes += bytes);
    }

    #[inline(never)]
    pub(super) fn pass_on_deferred(&mut self) {
        let Some((since_ns, rate)) = self.deferred.take() else { return };
        let used = self.slots.iter().filter(|slot| slot.deferred_bytes > 0.0);
        used.flat_map(|slot| &slot.path).for_each(|path| path.prefetch());
        for slot in self.slots.iter_mut().filter(|slot| slot.deferred_bytes > 0.0) {
            let bytes = std::mem::take(&mut slot.deferred_bytes);
            slot.path.iter().for_each(|path| _ = path.observe(0, bytes, || rate, since_ns));
        }
    }

    /// Adds a key that has no slot.
    pub(super) fn insert(&mut self, key: Interfaces, path: Option<Arc<Path>>) {
        if 2 * (self.count + 1) > self.slots.len() {
            self.rebuild(2 * self.slots.len(), |_| true);
        }
        self.place(Slot { key, path, ..FREE_SLOT });
    }

    fn place(&mut self, slot: Slot) {
        let index = self.probe(self.prefetch(slot.key), slot.key);
        self.slots[index] = slot;
        self.count += 1;
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(Option<&Path>) -> bool) {
        self.rebuild(self.slots.len(), keeps);
    }

    fn rebuild(&mut self, length: usize, keeps: impl Fn(Option<&Path>) -> bool) {
        let old = std::mem::replace(&mut self.slots, vec![FREE_SLOT; length]);
        self.count = 0;
        old.into_iter()
            .filter(|slot| slot.key != FREE && keeps(slot.path.as_deref()))
            .for_each(|slot| self.place(slot));
    }
}
