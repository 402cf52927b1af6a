//! Values that a consumer has taken together, and moves out of their cells in an order of its own.

use std::mem::MaybeUninit;

use super::cells::Taken;
use crate::sync::UnsafeCell;

/// Owns some values of a run of cells. Those that are not moved out are dropped with it.
pub struct Picks<'a, T> {
    cells: &'a [UnsafeCell<MaybeUninit<T>>],
    /// Bit `i`: the value in cell `i` is this one's.
    owned: u64,
}

impl<'a, T> Picks<'a, T> {
    pub const MAX: usize = u64::BITS as usize;

    /// # Safety
    /// There are at most [`MAX`](Self::MAX) cells, and each is as [`Taken::new`] asks.
    #[inline(always)]
    pub(super) unsafe fn new(cells: &'a [UnsafeCell<MaybeUninit<T>>]) -> Self {
        Self { cells, owned: !u64::MAX.unbounded_shl(cells.len() as u32) }
    }

    /// The index of the first value in its run.
    #[inline(always)]
    pub fn first_index(&self) -> Option<usize> {
        (self.owned != 0).then(|| self.owned.trailing_zeros() as usize)
    }

    /// The first value.
    #[inline(always)]
    pub fn first(&self) -> Option<&T> {
        self.cells[self.first_index()?].with(|value| {
            // SAFETY: the bit says that the value is ours, and it is moved out only through `&mut self`.
            let value = unsafe { &*value };
            // SAFETY: the bit also says that it is whole.
            Some(unsafe { value.assume_init_ref() })
        })
    }

    /// Gives away the values whose indices are bits of `indices`.
    #[inline(always)]
    pub fn split_off(&mut self, indices: u64) -> Self {
        let owned = self.owned & indices;
        self.owned ^= owned;
        Self { cells: self.cells, owned }
    }

    /// Moves out the first value, with its index, if it is wanted.
    #[inline(always)]
    pub fn next_if(&mut self, is_wanted: impl FnOnce(&T) -> bool) -> Option<(usize, T)> {
        let index = self.first_index()?;
        // SAFETY: `new` sets only the bits of cells that there are, and nothing else sets one.
        let cell = unsafe { self.cells.get_unchecked(index) };
        // SAFETY: the bit says that the value is whole and ours. Only one of both goes on owning it: the `Taken` is never dropped, and moves
        // the value out only after the bit is cleared.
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
