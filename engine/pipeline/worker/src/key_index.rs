//! A map from topic keys to item numbers in `0..capacity`.
//!
//! This is a chained hash table over preallocated arrays. Keys are topic numbers, which are dense for configured topics
//! and come from a seeded hash otherwise. Their low bits are therefore used directly as the bucket index.

/// Sentinel for a missing item number.
pub(super) const NONE: u32 = u32::MAX;

/// A one-to-one map from keys to item numbers.
pub(super) struct KeyIndex {
    /// The first item number in each bucket.
    buckets: Box<[u32]>,
    /// The next item in the bucket and this item's key, indexed by item number.
    chained: Box<[(u32, u32)]>,
    len: usize,
}

impl KeyIndex {
    /// Creates an index for item numbers below `capacity`.
    pub(super) fn new(capacity: usize) -> Self {
        let buckets = vec![NONE; capacity.next_power_of_two()].into();
        Self { buckets, chained: vec![(NONE, 0); capacity].into(), len: 0 }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn bucket(&self, key: u32) -> usize {
        key as usize & (self.buckets.len() - 1)
    }

    pub(super) fn find(&self, key: u32) -> Option<u32> {
        let mut number = self.buckets[self.bucket(key)];
        while number != NONE {
            let (next, its_key) = self.chained[number as usize];
            if its_key == key {
                return Some(number);
            }
            number = next;
        }
        None
    }

    /// Inserts a key. An existing entry for the key must be [removed](Self::remove) first.
    pub(super) fn insert(&mut self, key: u32, number: u32) {
        debug_assert!(self.find(key).is_none(), "duplicate key {key}");
        let first = self.bucket(key);
        self.chained[number as usize] = (std::mem::replace(&mut self.buckets[first], number), key);
        self.len += 1;
    }

    /// Removes an item, which must be in the index.
    pub(super) fn remove(&mut self, number: u32) {
        let (next, key) = self.chained[number as usize];
        let first = self.bucket(key);
        let mut at = self.buckets[first];
        if at == number {
            self.buckets[first] = next;
        } else {
            while self.chained[at as usize].0 != number {
                at = self.chained[at as usize].0;
            }
            self.chained[at as usize].0 = next;
        }
        self.len -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::collections::hash_map::Entry;

    use super::*;

    proptest::proptest! {
        #[test]
        fn lookups_match_a_hash_map(steps in proptest::collection::vec((0_u32..40, 0_u32..16), 0..200)) {
            let mut index = KeyIndex::new(16);
            let mut model: HashMap<u32, u32> = HashMap::new();
            for (key, number) in steps {
                if model.values().any(|used| *used == number) {
                    index.remove(number);
                    model.retain(|_, used| *used != number);
                } else if let Entry::Vacant(free) = model.entry(key) {
                    index.insert(key, number);
                    free.insert(number);
                }
                for key in 0..40 {
                    proptest::prop_assert_eq!(index.find(key), model.get(&key).copied());
                }
                proptest::prop_assert_eq!(index.is_empty(), model.is_empty());
            }
        }
    }
}
