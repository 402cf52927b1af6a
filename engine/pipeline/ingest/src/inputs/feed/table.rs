//! A fixed-size hash table. Ingest agents insert entries without locks, and the control thread evicts idle entries.
//!
//! Values consist of atomics and are valid in their default state, so claiming an entry publishes no data and `Relaxed`
//! ordering is sufficient.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// Maximum number of entries probed for one key. In a half-full table, one key in 16 million finds none free.
const PROBES: usize = 24;
const VACANT: u64 = 0;

#[derive(Debug, Default)]
struct Entry<T> {
    key: AtomicU64,
    /// Whether the entry was looked up since the last sweep.
    is_used: AtomicBool,
    value: T,
}

#[derive(Debug)]
pub(super) struct Table<T> {
    entries: Box<[Entry<T>]>,
    claimed_count: AtomicUsize,
}

impl<T: Default> Table<T> {
    /// Creates an empty table for `count` keys, which must be a power of two. Further ones fit less and less often.
    pub fn new(count: usize) -> Self {
        let capacity = Self::capacity(count);
        Self { entries: std::iter::repeat_with(Entry::default).take(capacity).collect(), claimed_count: 0.into() }
    }

    /// Returns the number of indexes in a table for `count` keys.
    pub const fn capacity(count: usize) -> usize {
        if count > 1 { 2 * count } else { count }
    }

    pub fn len(&self) -> usize {
        self.claimed_count.load(Relaxed)
    }

    pub fn at(&self, index: usize) -> Option<&T> {
        self.entries.get(index).map(|entry| &entry.value)
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        let used = if self.len() > 0 { &self.entries[..] } else { &[] };
        used.iter().filter(|entry| entry.key.load(Relaxed) != VACANT).map(|entry| &entry.value)
    }

    #[inline]
    fn candidates(&self, hash: u64) -> impl Iterator<Item = usize> {
        let stride = (hash >> 32) as usize | 1;
        (0..PROBES).map(move |probe| (hash as usize).wrapping_add(probe * stride) & (self.entries.len() - 1))
    }

    /// Finds or claims the entry for a hash, and returns its index and value. Returns `None` if all candidate entries
    /// are occupied.
    #[inline]
    pub fn entry(&self, hash: u64) -> Option<(usize, &T)> {
        let key = hash.max(VACANT + 1);
        let has_key = |index: &usize| self.entries[*index].key.load(Relaxed) == key;
        let claims = |index: &usize| {
            let held = &self.entries[*index].key;
            let is_claimed =
                held.load(Relaxed) == VACANT && held.compare_exchange(VACANT, key, Relaxed, Relaxed).is_ok();
            if is_claimed {
                self.claimed_count.fetch_add(1, Relaxed);
            }
            is_claimed || has_key(index)
        };
        let index = self.candidates(hash).find(has_key).or_else(|| self.candidates(hash).find(claims))?;
        let entry = &self.entries[index];
        if !entry.is_used.load(Relaxed) {
            entry.is_used.store(true, Relaxed);
        }
        Some((index, &entry.value))
    }

    /// Returns the index, key and copied value of each entry whose value is not the default.
    pub fn save<S: Default + PartialEq>(&self, copy: impl Fn(&T) -> S) -> Vec<(usize, u64, S)> {
        let all =
            self.entries.iter().enumerate().map(|(index, entry)| (index, entry.key.load(Relaxed), copy(&entry.value)));
        all.filter(|(.., value)| *value != S::default()).collect()
    }

    pub fn restore<S>(&self, saved: &[(usize, u64, S)], set: impl Fn(&T, &S)) {
        for (index, key, value) in saved {
            if *key != VACANT && self.candidates(*key).all(|own| own != *index) {
                // The table that saved it had another layout.
                self.entry(*key).inspect(|(_, own)| set(own, value));
                continue;
            }
            let Some(entry) = self.entries.get(*index) else { continue };
            entry.key.store(*key, Relaxed);
            self.claimed_count.fetch_add(usize::from(*key != VACANT), Relaxed);
            entry.is_used.store(true, Relaxed);
            set(&entry.value, value);
        }
    }

    /// Returns whether it has more keys than it was made for.
    pub fn is_crowded(&self) -> bool {
        self.len() > self.entries.len().div_ceil(2)
    }

    /// Resets the usage flags. If `evicts` is set, also clears and frees the entries that were unused since the last
    /// sweep.
    pub fn sweep(&self, evicts: bool, clear: impl Fn(&T)) {
        for entry in &self.entries {
            if !entry.is_used.swap(false, Relaxed) && evicts && entry.key.load(Relaxed) != VACANT {
                clear(&entry.value);
                entry.key.store(VACANT, Relaxed);
                self.claimed_count.fetch_sub(1, Relaxed);
            }
        }
    }
}
