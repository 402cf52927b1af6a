//! A batch of dequeued values that the consumer can move out of their cells in any order.

use std::mem::MaybeUninit;

use super::cells::Taken;
use crate::sync::UnsafeCell;

/// Owns a subset of the values in a slice of cells. Values that have not been moved out are dropped with it.
pub struct Picks<'a, T> {
    cells: &'a [UnsafeCell<MaybeUninit<T>>],
    /// Bit `i` is set if this `Picks` owns the value in cell `i`.
    owned: u64,
}

impl<'a, T> Picks<'a, T> {
    pub const MAX: usize = u64::BITS as usize;

    /// # Safety
    ///
    /// There must be at most [`MAX`](Self::MAX) cells, and each must meet the requirements of [`Taken::new`].
    #[inline(always)]
    pub(super) unsafe fn new(cells: &'a [UnsafeCell<MaybeUninit<T>>]) -> Self {
        Self { cells, owned: !u64::MAX.unbounded_shl(cells.len() as u32) }
    }

    /// Returns the cell index of the first remaining value.
    #[inline(always)]
    pub fn first_index(&self) -> Option<usize> {
        (self.owned != 0).then(|| self.owned.trailing_zeros() as usize)
    }

    /// Returns a reference to the first remaining value.
    #[inline(always)]
    pub fn first(&self) -> Option<&T> {
        self.cells[self.first_index()?].with(|value| {
            // SAFETY: the bit is set, so `self` owns the value, and moving it out requires `&mut self`.
            let value = unsafe { &*value };
            // SAFETY: an owned cell is always initialized.
            Some(unsafe { value.assume_init_ref() })
        })
    }

    /// Moves the values selected by the bitmask `indices` into a new `Picks`.
    #[inline(always)]
    pub fn split_off(&mut self, indices: u64) -> Self {
        let owned = self.owned & indices;
        self.owned ^= owned;
        Self { cells: self.cells, owned }
    }

    /// Removes and returns the first value and its index, if `is_wanted` accepts it.
    #[inline(always)]
    pub fn next_if(&mut self, is_wanted: impl FnOnce(&T) -> bool) -> Option<(usize, T)> {
        let index = self.first_index()?;
        // SAFETY: only `new` sets bits, and it only sets those that correspond to cells.
        let cell = unsafe { self.cells.get_unchecked(index) };
        // SAFETY: the bit is set, so the value is initialized and owned by `self`. There is no double drop, because the
        // `Taken` is never dropped, and only moves the value out after the bit is cleared.
        let value = std::mem::ManuallyDrop::new(unsafe { Taken::new(cell) });
        if !is_wanted(&value) {
            return None;
        }
        self.owned &= self.owned - 1;
        Some((index, std::mem::ManuallyDrop::into_inner(value).take()))
    }
}

impl<T> Iterator for Picks<'_, T> {
    type Item = (usize, T);

    #[inline(always)]
    fn next(&mut self) -> Option<(usize, T)> {
        self.next_if(|_| true)
    }
}

impl<T> Drop for Picks<'_, T> {
    #[inline(always)]
    fn drop(&mut self) {
        if std::mem::needs_drop::<T>() {
            self.for_each(drop);
        }
    }
}

#[cfg(all(test, not(any(loom_model, shuttle_model))))]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use crate::queue::spsc;

    proptest! {
        #[test]
        fn each_value_is_moved_out_or_dropped_once(steps: Vec<(u8, u8, u64)>) {
            let ((mut producer, mut consumer), alive) = (spsc::ring(128), Arc::new(()));
            for (limit, count, indices) in steps {
                let (first, before) = (producer.refresh(), producer.occupied());
                let next = producer.sequence();
                let pushed = producer.push_contiguous(limit.into(), (next..).map(|sequence| (sequence, alive.clone())));
                prop_assert_eq!(pushed as u64, u64::from(limit.min(128)).saturating_sub(before).min(128 - next % 128));
                producer.publish();
                let available = consumer.available(count.into());
                let shown: Vec<u64> = consumer.peek(0..available).contiguous().map(|value| value.0).collect();
                prop_assert!(shown.iter().copied().eq((first..(first + 1).next_multiple_of(128)).take(available)));

                let mut picks = consumer.take_picks(count.into());
                prop_assert!(picks.next_if(|_| false).is_none());
                prop_assert_eq!(picks.first().map(|value| value.0), shown.first().copied());
                let expected = shown.into_iter().enumerate().take(64).filter(|(index, _)| indices >> index & 1 == 1);
                prop_assert!(picks.split_off(indices).map(|(index, value)| (index, value.0)).eq(expected));
                prop_assert_eq!(picks.split_off(indices).count(), 0);
                drop(picks);
                consumer.release();
                prop_assert_eq!(Arc::strong_count(&alive) as u64 - 1, producer.sequence() - consumer.sequence());
            }
        }
    }
}
