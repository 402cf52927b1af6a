//! One router's paths by their interfaces, for one agent. Its memory is cold when a datagram arrives, and unlike with a
//! `HashMap`, the slots of all its flows can be fetched together.

use std::hash::BuildHasher;
use std::sync::Arc;

use eventstream_record::prefetch::prefetch;
use foldhash::fast::RandomState;

use super::volumes::Path;

/// The input and the output interface.
pub(super) type Interfaces = (u32, u32);

/// The key of a free slot. A path's interfaces are equal only if both are unknown.
const FREE: Interfaces = (u32::MAX, u32::MAX);

/// Probing is linear, and at most half of the slots are in use. A refused path is `None`.
pub(super) struct PathTable {
    slots: Vec<(Interfaces, Option<Arc<Path>>)>,
    count: usize,
    hasher: RandomState,
}

impl PathTable {
    pub(super) fn new() -> Self {
        Self { slots: vec![(FREE, None); 2], count: 0, hasher: RandomState::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Fetches the first slot for a key, and returns its index.
    #[inline(always)]
    pub(super) fn prefetch(&self, key: Interfaces) -> usize {
        let index = self.hasher.hash_one(key) as usize & (self.slots.len() - 1);
        prefetch(&self.slots[index]);
        index
    }

    /// Returns the index of the key's slot, or else of a free one. `first` is the result of [`prefetch`](Self::prefetch).
    #[inline(always)]
    fn probe(&self, mut first: usize, key: Interfaces) -> usize {
        while self.slots[first].0 != key && self.slots[first].0 != FREE {
            first = (first + 1) & (self.slots.len() - 1);
        }
        first
    }

    #[inline(always)]
    pub(super) fn get_from(&self, first: usize, key: Interfaces) -> Option<Option<&Path>> {
        let (found, path) = &self.slots[self.probe(first, key)];
        (*found != FREE).then_some(path.as_deref())
    }

    #[inline(always)]
    pub(super) fn get(&self, key: Interfaces) -> Option<Option<&Path>> {
        self.get_from(self.prefetch(key), key)
    }

    /// Adds a key that has no slot.
    pub(super) fn insert(&mut self, key: Interfaces, path: Option<Arc<Path>>) {
        if 2 * (self.count + 1) > self.slots.len() {
            self.rebuild(2 * self.slots.len(), |_| true);
        }
        let index = self.probe(self.prefetch(key), key);
        self.slots[index] = (key, path);
        self.count += 1;
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(Option<&Path>) -> bool) {
        self.rebuild(self.slots.len(), keeps);
    }

    fn rebuild(&mut self, length: usize, keeps: impl Fn(Option<&Path>) -> bool) {
        let old = std::mem::replace(&mut self.slots, vec![(FREE, None); length]);
        self.count = 0;
        for (key, path) in old.into_iter().filter(|(key, path)| *key != FREE && keeps(path.as_deref())) {
            self.insert(key, path);
        }
    }
}
