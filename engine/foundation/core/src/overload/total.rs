//! Sums that the dispatchers keep together. Each adds only its changes, so the cost does not depend on their number.

use std::sync::atomic::{AtomicU64, Ordering};

/// A sum over all dispatchers. Every access is Relaxed, because it only guides shedding and publishes no other data.
#[derive(Debug, Default)]
pub struct Total(AtomicU64);

impl Total {
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds an amount, and returns the new sum. Adding nothing leaves the cache line shared.
    pub fn add(&self, amount: u64) -> u64 {
        match amount {
            0 => self.get(),
            _ => self.0.fetch_add(amount, Ordering::Relaxed).wrapping_add(amount),
        }
    }

    /// Changes the caller's part from `published` to `own`. Returns the sum of the other parts.
    pub fn replace(&self, published: &mut u64, own: u64) -> u64 {
        self.add(own.wrapping_sub(std::mem::replace(published, own))) - own
    }
}
