//! Loads the entries of a batch of ids into the cache together. One after another, their cache misses would take several
//! times as long as all other work on them.

use std::ptr::from_ref;

use super::key::IdKey;
use super::stripe::{COUNTER_END, Stripe};
use super::table::IdTable;
use crate::memory::prefetch_lines;

/// Number of producers below which a batch has too little to overlap.
const GROUPS_MIN: usize = 3;
/// Number of addresses that are collected before they are prefetched.
const ADDRESSES_MAX: usize = 64;

impl IdTable {
    /// Prefetches the lock of a producer's stripe, and the fields that an id needs.
    #[inline]
    pub(super) fn prefetch_stripe(&self, producer_hash: u64, is_single: bool) {
        prefetch_lines(from_ref(&self.stripes[self.stripe_index(producer_hash)]).cast(), if is_single { 4 } else { 2 });
    }

    /// Prefetches the entries of these ids. The second step follows the pointers that the first has loaded.
    #[inline]
    pub(super) fn prefetch_entries(&self, keys: &[IdKey]) {
        if keys.chunk_by(IdKey::is_beside).nth(GROUPS_MIN - 1).is_none() {
            return;
        }
        self.prefetch_each(keys, u64::MAX, 2, |stripe, key| match key.number {
            ..COUNTER_END => Some(stripe.counters.address_of(&key.of_producer())),
            _ => Some(stripe.singles.address_of(&key.single())),
        });
        self.prefetch_each(keys, COUNTER_END, if self.config.tracks_gaps() { 3 } else { 2 }, |stripe, key| {
            stripe.counters.get(&key.of_producer()).map(|counter| from_ref(&**counter).cast())
        });
    }

    /// Prefetches an address for the first of each producer's consecutive ids, if its number is below `end`.
    #[inline(always)]
    fn prefetch_each(
        &self,
        keys: &[IdKey],
        end: u64,
        line_count: usize,
        address_of: impl Fn(&Stripe, &IdKey) -> Option<*const u8>,
    ) {
        let firsts = keys.chunk_by(IdKey::is_beside).map(|group| &group[0]).filter(|key| key.number < end);
        let mut found = firsts.filter_map(|key| address_of(&self.stripe_of(key), key));
        let mut addresses = [std::ptr::null(); ADDRESSES_MAX];
        // A lock waits for the page walk of an earlier prefetch, so the walks overlap only in a loop without locks.
        while let count @ 1.. = fill(&mut addresses, &mut found) {
            addresses[..count].iter().for_each(|address| prefetch_lines(*address, line_count));
        }
    }
}

/// Moves items to the start of `places`, and returns their number.
#[inline(always)]
fn fill<T>(places: &mut [T], items: impl Iterator<Item = T>) -> usize {
    places.iter_mut().zip(items).fold(0, |count, (place, item)| {
        *place = item;
        count + 1
    })
}
