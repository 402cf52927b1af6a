//! A fixed-size hash table. Ingest agents insert entries without locks, and the control thread evicts idle entries.
//!
//! Values consist of atomics and are valid in their default state, so claiming an entry publishes no data and `Relaxed`
//! ordering is sufficient.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Maximum number of entries probed for one key.
const PROBES: usize = 16;
const VACANT: u64 = 0;

#[derive(Debug, Default)]
struct Entry<T> {
    key: AtomicU64,
    /// Whether the entry was looked up since the last sweep.
    is_used: AtomicBool,
    value: T,
}

#[derive(Debug)]
pub(super) struct Table<T>(Box<[Entry<T>]>);

impl<T: Default> Table<T> {
    /// Creates an empty table. `capacity` must be a power of two.
    pub fn new(capacity: usize) -> Self {
        Self(std::iter::repeat_with(Entry::default).take(capacity).collect())
    }

    /// Finds or claims the entry for a hash, and returns its index and value. Returns `None` if all candidate entries
    /// are occupied.
    #[inline]
    pub fn entry(&self, hash: u64) -> Option<(usize, &T)> {
        let key = hash.max(VACANT + 1);
        let mut candidates = (0..PROBES).map(|probe| (hash as usize).wrapping_add(probe) & (self.0.len() - 1));
        let has_key = |index: &usize| self.0[*index].key.load(Relaxed) == key;
        let claims = |index: &usize| {
            let held = &self.0[*index].key;
            (held.load(Relaxed) == VACANT && held.compare_exchange(VACANT, key, Relaxed, Relaxed).is_ok())
                || has_key(index)
        };
        let index = candidates.clone().find(has_key).or_else(|| candidates.find(claims))?;
        let entry = &self.0[index];
        if !entry.is_used.load(Relaxed) {
            entry.is_used.store(true, Relaxed);
        }
        Some((index, &entry.value))
    }

    /// Returns the index, key and copied value of each entry whose value is not the default.
    pub fn save<S: Default + PartialEq>(&self, copy: impl Fn(&T) -> S) -> Vec<(usize, u64, S)> {
        let all = self.0.iter().enumerate().map(|(index, entry)| (index, entry.key.load(Relaxed), copy(&entry.value)));
        all.filter(|(.., value)| *value != S::default()).collect()
    }

    pub fn restore<S>(&self, saved: &[(usize, u64, S)], set: impl Fn(&T, &S)) {
        for (index, key, value) in saved {
            let Some(entry) = self.0.get(*index) else { continue };
            entry.key.store(*key, Relaxed);
            entry.is_used.store(true, Relaxed);
            set(&entry.value, value);
        }
    }

    pub fn is_half_full(&self) -> bool {
        self.0.iter().filter(|entry| entry.key.load(Relaxed) != VACANT).count() > self.0.len() / 2
    }

    /// Resets the usage flags. If `evicts` is set, also clears and frees the entries that were unused since the last
    /// sweep.
    pub fn sweep(&self, evicts: bool, clear: impl Fn(&T)) {
        for entry in &self.0 {
            if !entry.is_used.swap(false, Relaxed) && evicts && entry.key.load(Relaxed) != VACANT {
                clear(&entry.value);
                entry.key.store(VACANT, Relaxed);
            }
        }
    }
}
