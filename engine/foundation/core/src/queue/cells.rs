//! Queue storage, indexed by monotonically increasing positions, and a guard for a value that is being dequeued.

use std::mem::MaybeUninit;

use crate::memory::Slab;
use crate::sync::UnsafeCell;

/// An array of queue cells whose length is a power of two.
pub(super) struct Cells<C>(Slab<C>);

impl<T> Cells<UnsafeCell<MaybeUninit<T>>> {
    /// # Panics
    ///
    /// Panics if `count` is not a power of two. Configuration validation rules this out.
    pub(super) fn new(count: usize) -> Self {
        assert!(count.is_power_of_two(), "queue capacity {count} is not a power of two");
        Self(Slab::empty_cells(count))
    }
}

impl<C> Cells<C> {
    #[inline(always)]
    pub(super) fn count(&self) -> u64 {
        self.0.len() as u64
    }

    /// Returns a view in which position `origin` maps to the first cell. A loop should hold its own view, so that its
    /// writes do not force the compiler to reload the slice pointer.
    #[inline(always)]
    pub(super) fn view(&self, origin: u64) -> CellsView<'_, C> {
        CellsView { cells: &self.0, origin }
    }
}

/// A borrowed view of a queue's cells.
pub(super) struct CellsView<'a, C> {
    cells: &'a [C],
    origin: u64,
}

impl<C> Clone for CellsView<'_, C> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<C> Copy for CellsView<'_, C> {}

impl<'a, C> CellsView<'a, C> {
    #[inline(always)]
    fn index(&self, position: u64) -> usize {
        position.wrapping_sub(self.origin) as usize & (self.cells.len() - 1)
    }

    /// Returns the cells for `count` positions starting at `position`, as two slices. The second is empty unless the
    /// range wraps around. `count` is clamped to the number of cells.
    #[inline(always)]
    pub(super) fn runs(&self, position: u64, count: usize) -> [&'a [C]; 2] {
        let (before, after) = self.cells.split_at(self.index(position));
        match after.get(..count) {
            Some(run) => [run, &[]],
            None => [after, &before[..(count - after.len()).min(before.len())]],
        }
    }

    /// Returns the first of the two slices from [`runs`](Self::runs).
    #[inline(always)]
    pub(super) fn run(&self, position: u64, count: usize) -> &'a [C] {
        let after = &self.cells[self.index(position)..];
        &after[..count.min(after.len())]
    }

    /// Returns the cell for `position`, modulo the number of cells.
    #[inline(always)]
    pub(super) fn at(&self, position: u64) -> &'a C {
        let index = self.index(position);
        // SAFETY: `Cells::new` asserts that the length is a power of two, views only come from `Cells`, and the length
        // never changes. The masked index is therefore in bounds.
        unsafe { self.cells.get_unchecked(index) }
    }
}

/// A local copy of a queue position for use in a loop. It is written back on drop, so progress is kept even if the loop
/// panics.
pub(super) struct Cursor<'a> {
    pub(super) at: u64,
    home: &'a mut u64,
}

impl<'a> Cursor<'a> {
    #[inline(always)]
    pub(super) fn new(home: &'a mut u64) -> Self {
        Self { at: *home, home }
    }

    /// Advances by one position.
    ///
    /// Calling a method makes a closure capture the whole cursor. A closure that used `at += 1` would increment only a
    /// copy of the field.
    #[inline(always)]
    pub(super) fn advance(&mut self) {
        self.at += 1;
    }
}

impl Drop for Cursor<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        *self.home = self.at;
    }
}

/// A value that is being dequeued but is still in its cell.
///
/// The code that creates a `Taken` guarantees that the value is initialized and has no other `Taken`. Nothing else may
/// access the cell while it exists.
pub struct Taken<'a, T>(&'a UnsafeCell<MaybeUninit<T>>);

impl<'a, T> Taken<'a, T> {
    /// # Safety
    ///
    /// The cell must hold a published value and must not be reused during `'a`. No other `Taken` may have been created
    /// for that value.
    #[inline(always)]
    pub(super) unsafe fn new(cell: &'a UnsafeCell<MaybeUninit<T>>) -> Self {
        Self(cell)
    }

    /// Moves the value out.
    #[inline(always)]
    pub fn take(self) -> T {
        let cell = std::mem::ManuallyDrop::new(self).0;
        cell.with(|value| {
            // SAFETY: nothing writes to the cell during `'a`; see `new`.
            let value = unsafe { &*value };
            // SAFETY: the cell is initialized, and this call consumes the value's only `Taken`.
            unsafe { value.assume_init_read() }
        })
    }
}

impl<T> std::ops::Deref for Taken<'_, T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        self.0.with(|value| {
            // SAFETY: as in `take`.
            let value = unsafe { &*value };
            // SAFETY: the cell is initialized, and the value cannot be moved out while `self` is borrowed.
            unsafe { value.assume_init_ref() }
        })
    }
}

impl<T> Drop for Taken<'_, T> {
    fn drop(&mut self) {
        self.0.with_mut(|value| {
            // SAFETY: as in `take`, and nothing else reads the cell.
            let value = unsafe { &mut *value };
            // SAFETY: this `Taken` owns the value, and `take` has not moved it out.
            unsafe { value.assume_init_drop() };
        });
    }
}
