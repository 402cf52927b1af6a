//! Limits the rate at which shed events become dead letters, for all dispatchers together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::clock::Nanos;
use crate::memory::Event;

const SECOND_NS: Nanos = 1_000_000_000;
/// All reserves together are one part in this many of the budget.
const RESERVES_DIVISOR: u64 = 16;
/// The size of the topic, keys and constants that a flow shares with its set, but not as a dead letter.
const SHARED_BYTES: u32 = 96;

/// A token bucket with a burst size of one second.
#[derive(Clone, Debug)]
struct Bucket {
    bytes_per_s: u64,
    /// The time at which the bucket is full again. Relaxed, because it publishes no other data.
    full_ns: Arc<AtomicU64>,
}

impl Bucket {
    fn new(bytes_per_s: u64) -> Self {
        Self { bytes_per_s, full_ns: Arc::default() }
    }

    /// Returns the new value of `full_ns` after taking `bytes`, if the bucket has them.
    fn after(&self, full_ns: Nanos, bytes: u32, now: Nanos) -> Option<Nanos> {
        let cost_ns = (u64::from(bytes) * SECOND_NS).checked_div(self.bytes_per_s)?;
        Some(full_ns.max(now) + cost_ns).filter(|full_ns| *full_ns <= now + SECOND_NS)
    }
}

/// A limit in bytes per second, made up of a common part and a small reserve. Clones share both.
#[derive(Clone, Debug)]
pub struct ShedBudget([Bucket; 2]);

impl ShedBudget {
    pub fn new(bytes_per_s: u64) -> Self {
        Self([bytes_per_s, 0].map(Bucket::new))
    }

    /// Creates `count` budgets with one common part. Each has its own reserve, unless it is the only one.
    pub fn shared(bytes_per_s: u64, count: u64) -> Vec<Self> {
        let reserve = if count > 1 { bytes_per_s / RESERVES_DIVISOR / count } else { 0 };
        let common = Bucket::new(bytes_per_s - count * reserve);
        (0..count).map(|_| Self([common.clone(), Bucket::new(reserve)])).collect()
    }

    /// Returns the bytes that shedding an event takes from the budget.
    pub fn cost_of(event: &Event) -> u32 {
        event.length() + SHARED_BYTES * event.extra_count()
    }

    /// Returns the highest cost of an event of `length` bytes, which may be a set of 32 flows.
    pub const fn cost_of_any(length: u32) -> u32 {
        length + SHARED_BYTES * 31
    }

    pub(crate) fn has(&self, bytes: u32, now: Nanos) -> bool {
        self.0.iter().any(|bucket| bucket.after(bucket.full_ns.load(Ordering::Relaxed), bytes, now).is_some())
    }

    pub(crate) fn take(&self, bytes: u32, now: Nanos) -> bool {
        self.0.iter().any(|bucket| {
            let after = |full_ns| bucket.after(full_ns, bytes, now);
            bucket.full_ns.try_update(Ordering::Relaxed, Ordering::Relaxed, after).is_ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_dispatcher_can_use_all_but_the_reserves_of_the_others() {
        let budgets = ShedBudget::shared(6400, 4);
        let take_all = |index: usize, now| (0..10_000).take_while(|_| budgets[index].take(1, now)).count();
        assert_eq!([0, 1, 2, 3].map(|index| take_all(index, 0)), [6100, 100, 100, 100]);
        assert_eq!([take_all(1, SECOND_NS / 2), take_all(2, 9 * SECOND_NS)], [3050, 6100]);
        assert!(budgets[3].has(100, 9 * SECOND_NS) && !budgets[3].has(101, 9 * SECOND_NS));
    }
}
