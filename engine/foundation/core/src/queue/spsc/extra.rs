//! Counts the items in a ring whose values can stand for several, as the descriptor of a flow set does. The *extra*
//! count is the number of items beyond one for each value.
//!
//! - **Invariant**: the producer adds to the count before it publishes the value. A consumer that sees the value
//!   therefore sees the count too, so all accesses are relaxed, and it need not examine any value while the count is 0.
#![doc(hidden)]

use std::sync::atomic::Ordering::Relaxed;

use super::{Consumer, Depth, Producer};

impl<T: Send> Producer<T> {
    /// Adds the extra items of values that are not published yet.
    #[inline]
    pub fn add_extra(&self, count: u64) {
        if count > 0 {
            self.ring.extra.fetch_add(count, Relaxed);
        }
    }

    pub fn extra(&self) -> u64 {
        self.ring.extra.load(Relaxed)
    }
}

impl<T: Send> Consumer<T> {
    /// Removes the extra items of the next `count` values, which the caller is about to take, and returns their number.
    #[inline(always)]
    pub fn take_extra(&self, count: usize, extra_of: impl Fn(&T) -> u32) -> u64 {
        if self.ring.extra.load(Relaxed) == 0 {
            return 0;
        }
        std::hint::cold_path();
        let extra = self.peek(0..count).map(|value| u64::from(extra_of(value))).sum();
        self.ring.extra.fetch_sub(extra, Relaxed);
        extra
    }
}

impl<T> Depth<T> {
    /// Returns the number of values plus their extra items.
    pub fn item_count(&self) -> u64 {
        self.len() + self.0.extra.load(Relaxed)
    }
}
