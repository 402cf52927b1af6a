//! A single-producer, single-consumer ring buffer.
//!
//! - **Threads**: one producer and one consumer. Each end is `Send` but not `Clone`.
//! - **Input**: values added with [`Producer::push`] become visible together on [`Producer::publish`].
//! - **Output**: cells emptied by [`Consumer::take`] become reusable together on [`Consumer::release`].
//! - **Overload**: `push` returns the value if the ring is full.
//! - **Invariant**: `consumer ≤ producer ≤ consumer + capacity`. Both are 64-bit counters that never wrap.
//!
//! Each end caches the other's index, and only reloads it when the ring appears full or empty (Rigtorp's ring). In
//! steady state, the two index cache lines therefore move between cores once per batch rather than once per value.
//!
//! Batch throughput is limited by transferring the cells' cache lines between cores. The ring does not prefetch: on the
//! consumer side that gains 4 to 6 % on an idle machine and nothing on a busy one, and workers read their events before
//! taking them anyway. On the producer side it slows down both ends. `CLDEMOTE` halves the read time but doubles the
//! write time.

mod extra;
mod writer;

use std::mem::MaybeUninit;
use std::ops::Range;

use crossbeam_utils::CachePadded;

pub use self::writer::Writer;
pub use super::cells::Taken;
use super::cells::{Cells, CellsView, Cursor};
use super::picks::Picks;
use crate::sync::{Arc, AtomicU64, Ordering, UnsafeCell};

struct Ring<T> {
    cells: Cells<UnsafeCell<MaybeUninit<T>>>,
    producer: CachePadded<Published>,
    /// Position of the next value to consume. Only the consumer writes it.
    consumer: CachePadded<AtomicU64>,
    /// See [`extra`]. It orders no other access, so the model checkers need not know it.
    extra: CachePadded<std::sync::atomic::AtomicU64>,
}

/// Shared state that only the producer writes.
struct Published {
    /// Position of the next value to publish.
    next: AtomicU64,
    /// The position that maps to the first cell. It only changes while the ring is empty; see [`Producer::rewind`].
    origin: AtomicU64,
}

/// Minimum number of cells to use between [rewinds](Producer::rewind). A rewind has to load the consumer's index, so it
/// is not worth doing more often.
const REWIND_AFTER: u64 = if cfg!(any(test, loom_model, shuttle_model)) { 1 } else { 64 };

// SAFETY: the producer only accesses cells with `consumer + capacity > index ≥ producer`, and the consumer only those
// with `consumer ≤ index < producer`. Release/Acquire pairs on the two indices order these accesses.
unsafe impl<T: Send> Sync for Ring<T> {}
// SAFETY: the ring owns its values, and `T: Send` allows moving them to another thread.
unsafe impl<T: Send> Send for Ring<T> {}

impl<T> Drop for Ring<T> {
    fn drop(&mut self) {
        // Both ends held an `Arc` and have been dropped, so the indices can no longer change.
        let end = self.producer.next.load(Ordering::Relaxed);
        let cells = self.cells.view(self.producer.origin.load(Ordering::Relaxed));
        for index in self.consumer.load(Ordering::Relaxed)..end {
            cells.at(index).with_mut(|cell| {
                // SAFETY: `&mut self` excludes every other access to the cell.
                let value = unsafe { &mut *cell };
                // SAFETY: the cells between the consumer and producer indices hold initialized values that have not
                // been taken.
                unsafe { value.assume_init_drop() };
            });
        }
    }
}

/// Creates a ring that holds `capacity` values.
///
/// # Panics
///
/// Panics if `capacity` is not a power of two. Configuration validation rules this out.
pub fn ring<T: Send>(capacity: usize) -> (Producer<T>, Consumer<T>) {
    let ring = Arc::new(Ring {
        cells: Cells::new(capacity),
        producer: CachePadded::new(Published { next: AtomicU64::new(0), origin: AtomicU64::new(0) }),
        consumer: CachePadded::new(AtomicU64::new(0)),
        extra: CachePadded::default(),
    });
    let producer = Producer {
        ring: ring.clone(),
        next: 0,
        origin: 0,
        published: 0,
        cached_consumer: 0,
        capacity: capacity as u64,
    };
    (producer, Consumer { ring, next: 0, origin: 0, released: 0, cached_producer: 0 })
}

/// Lets another thread read the ring's depth. Used by gauges and the ledger.
pub struct Depth<T>(Arc<Ring<T>>);

impl<T> Depth<T> {
    /// Returns the number of values that have been published but not yet released.
    pub fn len(&self) -> u64 {
        // Load the consumer index first, or progress between the loads could make the depth negative. Acquire (both
        // loads): pairs with `publish` and `release`, so counters flushed before those calls are also visible.
        let consumer = self.0.consumer.load(Ordering::Acquire);
        self.0.producer.next.load(Ordering::Acquire).saturating_sub(consumer)
    }

    pub fn capacity(&self) -> u64 {
        self.0.cells.count()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The producer's end of the ring.
pub struct Producer<T> {
    ring: Arc<Ring<T>>,
    next: u64,
    origin: u64,
    published: u64,
    cached_consumer: u64,
    capacity: u64,
}

impl<T: Send> Producer<T> {
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Pushes a value, which is not visible until [`publish`](Self::publish) is called. Returns the value as an error
    /// if the ring is full.
    #[inline]
    pub fn push(&mut self, value: T) -> Result<(), T> {
        if self.is_full() {
            return Err(value);
        }
        self.push_with(|| value, |_| {});
        Ok(())
    }

    /// Pushes the result of `make`, then lets `change` modify it in place. Returns `false` without calling either if
    /// the ring is full.
    ///
    /// Modifying the value after the move avoids a store-forwarding stall. If a field were changed first, the move's
    /// wider loads would read it while it is still in the store buffer, which costs more than the rest of the push.
    #[inline]
    pub fn push_with(&mut self, make: impl FnOnce() -> T, change: impl FnOnce(&mut T)) -> bool {
        if self.is_full() {
            return false;
        }
        self.push_below(u64::MAX, make, change)
    }

    /// Like [`push_with`](Self::push_with), but fails if the ring holds `limit` or more values according to the cached
    /// consumer index. The caller should call [`refresh`](Self::refresh) once per batch.
    #[inline]
    pub fn push_below(&mut self, limit: u64, make: impl FnOnce() -> T, change: impl FnOnce(&mut T)) -> bool {
        if self.occupied() >= limit || self.occupied() >= self.capacity {
            return false;
        }
        self.ring.cells.view(self.origin).at(self.next).with_mut(|cell| {
            // SAFETY: `next < consumer + capacity`, so the consumer has released this cell (Acquire in `refresh`) and
            // will not read it before `publish`. This is the only producer.
            let slot = unsafe { &mut *cell };
            change(slot.write(make()));
        });
        self.next += 1;
        true
    }

    /// Pushes up to `count` values by calling `make` with each index, and returns the number pushed.
    ///
    /// Checks the capacity once and writes at most two contiguous slices. A single value skips that setup.
    #[inline]
    pub fn push_each(&mut self, count: usize, mut make: impl FnMut(usize) -> T) -> usize {
        if count == 1 {
            return usize::from(self.push_with(|| make(0), |_| {}));
        }
        let count = self.room(count);
        let mut cursor = Cursor::new(&mut self.next);
        let start = cursor.at;
        for run in self.ring.cells.view(self.origin).runs(start, count) {
            for cell in run {
                let value = make((cursor.at - start) as usize);
                cell.with_mut(|cell| {
                    // SAFETY: the cell is within the free capacity checked above; see `push_below`.
                    let slot = unsafe { &mut *cell };
                    slot.write(value);
                });
                cursor.advance();
            }
        }
        count
    }

    /// Pushes values from an iterator, and returns the number pushed. Stops at the end of the ring's buffer, or when
    /// the ring contains `limit` values according to the cached consumer index. Every value taken from the iterator is
    /// stored.
    #[inline(always)]
    pub fn push_contiguous(&mut self, limit: u64, values: impl Iterator<Item = T>) -> usize {
        let room = limit.min(self.capacity).saturating_sub(self.occupied());
        let run = self.ring.cells.view(self.origin).run(self.next, room as usize);
        let (start, mut cursor) = (self.next, Cursor::new(&mut self.next));
        for (cell, value) in run.iter().zip(values) {
            cell.with_mut(|cell| {
                // SAFETY: the position is below `consumer + capacity`; see `push_below`.
                let slot = unsafe { &mut *cell };
                slot.write(value);
            });
            cursor.advance();
        }
        (cursor.at - start) as usize
    }

    /// Returns the free capacity, up to `limit`. Only reloads the consumer's index if the cached capacity is below
    /// `limit`.
    #[inline]
    pub fn room(&mut self, limit: usize) -> usize {
        let mut room = self.capacity - self.occupied();
        if room < limit as u64 {
            room = self.capacity - (self.next - self.refresh());
        }
        room.min(limit as u64) as usize
    }

    #[inline]
    fn is_full(&mut self) -> bool {
        self.occupied() >= self.capacity && self.next - self.refresh() >= self.capacity
    }

    /// Makes all pushed values visible to the consumer, and returns the number of newly published values.
    #[inline]
    pub fn publish(&mut self) -> u64 {
        let count = self.next - self.published;
        if count > 0 {
            self.published = self.next;
            // Release: pairs with the Acquire in `Consumer::available`, and publishes the values.
            self.ring.producer.next.store(self.next, Ordering::Release);
        }
        count
    }

    /// Restarts at the first cell if the ring is empty. A ring that is often empty then reuses a few cached cells
    /// instead of cycling through all of them. This only helps if both ends are on the same thread, and is slower
    /// across cores.
    #[inline]
    pub fn rewind(&mut self) {
        if self.next - self.origin >= REWIND_AFTER && self.refresh() == self.next {
            self.origin = self.next;
            // Relaxed: the Release in `publish` makes this visible, and the consumer has no values to read until then.
            self.ring.producer.origin.store(self.origin, Ordering::Relaxed);
        }
    }

    /// Returns the total number of values pushed, which is the sequence number of the next value.
    #[inline]
    pub fn sequence(&self) -> u64 {
        self.next
    }

    /// Reloads and returns the sequence number up to which the consumer has released values.
    #[inline]
    pub fn refresh(&mut self) -> u64 {
        // Acquire: pairs with the Release in `Consumer::release`, so the consumer has finished reading those cells.
        self.cached_consumer = self.ring.consumer.load(Ordering::Acquire);
        self.cached_consumer
    }

    /// Returns the number of values pushed but not yet released, according to the cached consumer index.
    #[inline]
    pub fn occupied(&self) -> u64 {
        self.next - self.cached_consumer
    }

    pub fn depth(&self) -> Depth<T> {
        Depth(self.ring.clone())
    }
}

/// The consumer's end of the ring.
pub struct Consumer<T> {
    ring: Arc<Ring<T>>,
    next: u64,
    origin: u64,
    released: u64,
    cached_producer: u64,
}

impl<T: Send> Consumer<T> {
    /// Returns the number of available values, up to `limit`. Only reloads the producer's index if the cached count is
    /// below `limit`.
    #[inline]
    pub fn available(&mut self, limit: usize) -> usize {
        let mut count = self.cached_producer - self.next;
        if count < limit as u64 {
            // Acquire: paired with the Release in `Producer::publish`.
            self.cached_producer = self.ring.producer.next.load(Ordering::Acquire);
            // Relaxed: the Acquire above makes the origin of the published values visible, and it cannot change until
            // they are released.
            self.origin = self.ring.producer.origin.load(Ordering::Relaxed);
            count = self.cached_producer - self.next;
        }
        count.min(limit as u64) as usize
    }

    /// Iterates over the values at `indices`, relative to the next value, without consuming them.
    ///
    /// # Panics
    ///
    /// Panics if the range extends past the values that [`available`](Self::available) last found.
    #[inline]
    pub fn peek(&self, indices: Range<usize>) -> Peek<'_, T> {
        let (start, end) = (self.next + indices.start as u64, self.next + indices.end as u64);
        assert!(end <= self.cached_producer, "peeked past the available items");
        Peek { cells: self.ring.cells.view(self.origin), next: start, end }
    }

    /// Returns the sequence number of the next value.
    #[inline]
    pub fn sequence(&self) -> u64 {
        self.next
    }

    /// Removes and returns the next value.
    #[inline]
    pub fn take(&mut self) -> Option<T> {
        let mut value = None;
        if self.available(1) == 1 {
            self.take_in_place(1, |taken| value = Some(taken.take()));
        }
        value
    }

    /// Passes the next `count` values to `each`, up to the number last reported by [`available`](Self::available).
    /// Reads at most two contiguous slices, which only pays off for larger batches.
    #[inline]
    pub fn take_each(&mut self, count: usize, mut each: impl FnMut(T)) {
        let count = (self.cached_producer - self.next).min(count as u64) as usize;
        let mut cursor = Cursor::new(&mut self.next);
        for run in self.ring.cells.view(self.origin).runs(cursor.at, count) {
            for cell in run {
                cursor.advance();
                // SAFETY: as in `take_in_place`.
                let value = unsafe { Taken::new(cell) };
                each(value.take());
            }
        }
    }

    /// Returns an iterator that consumes up to `count` [contiguous](Peek::contiguous) values. Values that it does not
    /// yield stay in the ring.
    #[inline(always)]
    pub fn take_contiguous(&mut self, count: usize) -> impl ExactSizeIterator<Item = T> {
        let run =
            self.ring.cells.view(self.origin).run(self.next, count.min((self.cached_producer - self.next) as usize));
        let mut cursor = Cursor::new(&mut self.next);
        run.iter().map(move |cell| {
            cursor.advance();
            // SAFETY: as in `take_in_place`.
            unsafe { Taken::new(cell) }.take()
        })
    }

    /// Takes up to `count` [contiguous](Peek::contiguous) values, and at most [`Picks::MAX`], to be moved out in any
    /// order.
    #[inline(always)]
    pub fn take_picks(&mut self, count: usize) -> Picks<'_, T> {
        let count = count.min((self.cached_producer - self.next) as usize).min(Picks::<T>::MAX);
        let run = self.ring.cells.view(self.origin).run(self.next, count);
        self.next += run.len() as u64;
        // SAFETY: as in `take_in_place`, for each cell of the run.
        unsafe { Picks::new(run) }
    }

    /// Passes the next `count` values to `each` in place, looking up each cell by its position.
    #[inline]
    pub(crate) fn take_in_place(&mut self, count: usize, mut each: impl FnMut(Taken<'_, T>)) {
        let cells = self.ring.cells.view(self.origin);
        let end = self.cached_producer.min(self.next + count as u64);
        let mut cursor = Cursor::new(&mut self.next);
        while cursor.at < end {
            let cell = cells.at(cursor.at);
            cursor.advance();
            // SAFETY: the value is published, because it is before `cached_producer`, which `available` loads with
            // Acquire. The cursor has moved past it, so it is only handed out once. The producer cannot reuse the cell
            // until `release`, which needs the consumer that is borrowed here.
            each(unsafe { Taken::new(cell) });
        }
    }

    /// Returns the cells of all consumed values to the producer.
    #[inline]
    pub fn release(&mut self) {
        if self.released != self.next {
            self.released = self.next;
            // Release: pairs with the Acquire in `Producer::refresh`, and orders the reads of the cells before their
            // reuse.
            self.ring.consumer.store(self.next, Ordering::Release);
        }
    }

    pub fn depth(&self) -> Depth<T> {
        Depth(self.ring.clone())
    }
}

/// An iterator over queued values that does not consume them.
pub struct Peek<'a, T> {
    cells: CellsView<'a, UnsafeCell<MaybeUninit<T>>>,
    next: u64,
    end: u64,
}

impl<'a, T> Peek<'a, T> {
    /// Returns the number of remaining values.
    #[inline(always)]
    pub fn count_left(&self) -> u64 {
        self.end - self.next
    }

    /// Returns the value `ahead` positions after the next one.
    #[inline]
    pub fn ahead(&self, ahead: u64) -> Option<&'a T> {
        let next = self.next.saturating_add(ahead);
        Peek { cells: self.cells, next, end: self.end }.next()
    }

    /// Iterates over the next values, stopping where the ring wraps around. This avoids index arithmetic in the loop.
    #[inline(always)]
    pub fn contiguous(&self) -> impl ExactSizeIterator<Item = &'a T> + Clone + use<'a, T> {
        let run = self.cells.run(self.next, self.count_left() as usize);
        // SAFETY: the slice does not extend past `end`.
        run.iter().map(|cell| unsafe { Self::value_in(cell) })
    }

    /// # Safety
    ///
    /// The cell must be within the range of a `Peek<'a, T>`.
    #[inline(always)]
    unsafe fn value_in(cell: &'a UnsafeCell<MaybeUninit<T>>) -> &'a T {
        cell.with(|cell| {
            // SAFETY: the cell is before `end`, so it has been published (Acquire in `available`). Neither end modifies
            // it until the value is taken, which needs the consumer that is borrowed for `'a`.
            let value = unsafe { &*cell };
            // SAFETY: as above, published cells are initialised.
            unsafe { value.assume_init_ref() }
        })
    }
}

impl<'a, T> Iterator for Peek<'a, T> {
    type Item = &'a T;

    #[inline(always)]
    fn next(&mut self) -> Option<&'a T> {
        if self.next >= self.end {
            return None;
        }
        let cell = self.cells.at(self.next);
        self.next += 1;
        // SAFETY: the cell's position is before `end`.
        Some(unsafe { Self::value_in(cell) })
    }

    /// Reads whole slices, so that the loop has no index arithmetic.
    #[inline]
    fn fold<B, F: FnMut(B, &'a T) -> B>(mut self, mut folded: B, mut each: F) -> B {
        while self.next < self.end {
            let values = self.contiguous();
            self.next += values.len() as u64;
            folded = values.fold(folded, &mut each);
        }
        folded
    }
}

impl<T> Drop for Consumer<T> {
    fn drop(&mut self) {
        // Publish the index so that the ring does not drop consumed values again. Release: as in `release`, which may
        // not have been called.
        self.ring.consumer.store(self.next, Ordering::Release);
    }
}

impl<T> Drop for Producer<T> {
    fn drop(&mut self) {
        // Publish any remaining values so that they are not leaked. Release: as in `publish`.
        self.ring.producer.next.store(self.next, Ordering::Release);
    }
}

#[cfg(all(test, not(loom_model)))]
mod tests;
