//! A map keyed by ordinal (sequence number), for items that are inserted in order and removed in roughly the same
//! order.
//!
//! Items are stored in a ring, so insertion and removal take nanoseconds. An item that outlives many later items would
//! make the ring grow, so it is moved to a `BTreeMap`.
//!
//! Invariant: the ring's length is at most twice the number of items, plus [`SLACK`].

use std::collections::{BTreeMap, VecDeque};

/// Number of extra empty slots allowed in the ring before items are moved to the map.
const SLACK: usize = 1024;

#[derive(Debug)]
pub(crate) struct ByOrdinal<T> {
    /// Items starting at ordinal `first`. A removed item leaves a `None`.
    ring: VecDeque<Option<T>>,
    first: u64,
    overtaken: BTreeMap<u64, T>,
    count: usize,
}

impl<T> Default for ByOrdinal<T> {
    fn default() -> Self {
        Self { ring: VecDeque::new(), first: 0, overtaken: BTreeMap::new(), count: 0 }
    }
}

impl<T> ByOrdinal<T> {
    pub fn len(&self) -> usize {
        self.count
    }

    #[cfg(test)]
    pub fn slot_count(&self) -> usize {
        self.ring.len() + self.overtaken.len()
    }

    /// Adds an item with the next ordinal.
    pub fn push(&mut self, item: T) {
        self.ring.push_back(Some(item));
        self.count += 1;
        while self.ring.len() > 2 * self.count + SLACK {
            self.overtaken.extend(self.ring.pop_front().flatten().map(|item| (self.first, item)));
            self.first += 1;
        }
    }

    /// Removes and returns the item with this ordinal, if it exists and satisfies the predicate.
    pub fn take_if(&mut self, ordinal: u64, predicate: impl FnOnce(&T) -> bool) -> Option<T> {
        let taken = match ordinal.checked_sub(self.first) {
            Some(index) => self.ring.get_mut(usize::try_from(index).ok()?)?.take_if(|item| predicate(item))?,
            None => {
                self.overtaken.get(&ordinal).filter(|item| predicate(item))?;
                self.overtaken.remove(&ordinal)?
            }
        };
        self.count -= 1;
        while self.ring.pop_front_if(|first| first.is_none()).is_some() {
            self.first += 1;
        }
        Some(taken)
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        let in_ring = (self.first..).zip(&self.ring).filter_map(|(ordinal, item)| Some((ordinal, item.as_ref()?)));
        self.overtaken.iter().map(|(ordinal, item)| (*ordinal, item)).chain(in_ring)
    }

    /// Removes and returns all items in order, and resets the next ordinal to 0.
    pub fn take_all(&mut self) -> impl Iterator<Item = T> + use<T> {
        let Self { ring, overtaken, .. } = std::mem::take(self);
        overtaken.into_values().chain(ring.into_iter().flatten())
    }
}
