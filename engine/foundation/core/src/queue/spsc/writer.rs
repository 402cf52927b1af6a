//! Writes a batch whose size is not known in advance, with one check of the ring's capacity and one publication.

use std::mem::MaybeUninit;

use super::Producer;
use crate::sync::{AtomicU64, Ordering, UnsafeCell};

/// Consecutive free cells of a ring. Dropping the writer publishes those that it has filled.
///
/// A loop can keep the writer in registers, whereas [`Producer::push`] loads the ring's fields for every value.
pub struct Writer<'a, T> {
    cells: &'a [UnsafeCell<MaybeUninit<T>>],
    count: usize,
    next: &'a mut u64,
    published: &'a mut u64,
    shared_next: &'a AtomicU64,
}

impl<T: Send> Producer<T> {
    /// Returns a writer for the free cells up to the end of the ring's buffer. Reloads the consumer's index only if
    /// fewer than `wanted` cells are known to be free.
    #[inline(always)]
    pub fn writer(&mut self, wanted: usize) -> Writer<'_, T> {
        self.room(wanted);
        let free_count = (self.capacity - self.occupied()) as usize;
        Writer {
            cells: self.ring.cells.view(self.origin).run(self.next, free_count),
            count: 0,
            next: &mut self.next,
            published: &mut self.published,
            shared_next: &self.ring.producer.next,
        }
    }
}

impl<T> Writer<'_, T> {
    /// Returns the number of values written.
    #[inline(always)]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns whether `count` more values fit.
    #[inline(always)]
    pub fn fits(&self, count: usize) -> bool {
        self.count + count <= self.cells.len()
    }

    /// # Panics
    ///
    /// Panics unless one more value [fits](Self::fits).
    #[inline(always)]
    pub fn write(&mut self, value: T) {
        store(&self.cells[self.count], value);
        self.count += 1;
    }

    /// Writes all of `values`.
    ///
    /// # Panics
    ///
    /// Panics unless they [fit](Self::fits).
    #[inline(always)]
    pub fn write_all(&mut self, values: impl ExactSizeIterator<Item = T>) {
        for (cell, value) in self.cells[self.count..][..values.len()].iter().zip(values) {
            store(cell, value);
            self.count += 1;
        }
    }
}

#[inline(always)]
fn store<T>(cell: &UnsafeCell<MaybeUninit<T>>, value: T) {
    cell.with_mut(|cell| {
        // SAFETY: a writer's cells are below `consumer + capacity`, so the consumer has released them (Acquire in
        // `refresh`), and does not read them before they are published. The writer borrows the only producer.
        let cell = unsafe { &mut *cell };
        cell.write(value);
    });
}

impl<T> Drop for Writer<'_, T> {
    #[inline(always)]
    fn drop(&mut self) {
        if self.count > 0 {
            *self.next += self.count as u64;
            *self.published = *self.next;
            // Release: pairs with the Acquire in `Consumer::available`, and publishes the values.
            self.shared_next.store(*self.next, Ordering::Release);
        }
    }
}
