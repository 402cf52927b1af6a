//! A bounded multi-producer, single-consumer queue, built from one SPSC ring per producer.
//!
//! - **Threads**: one per producer, and one consumer.
//! - **Input**: a producer claims `n` cells in its ring and fills them in place. They become visible together once the
//!   claim is filled.
//! - **Output**: the consumer reads from one ring until it is empty or has used its turn, and then moves to the next.
//! - **Overload**: a claim that does not fit entirely in the producer's ring fails without blocking. A full ring does
//!   not affect other producers.
//! - **Invariant**: each producer's values arrive in order. There is no ordering between producers, even if they
//!   synchronize with each other.
//!
//! Producers never write to the same cache line, and need no atomic read-modify-write operations. A single shared queue
//! (Vyukov's, with batch claims) needs a compare-and-swap per claim, which waits for earlier stores. That is slower for
//! single values or multiple threads, and no faster for datagram-sized claims. The costs of this design are a full-size
//! ring per producer, a fixed number of producers, and a consumer that polls every ring.
//!
//! A producer that is descheduled in the middle of a claim only delays its own ring. The consumer continues with the
//! other rings, and sees the whole claim once the producer resumes.

pub use super::cells::Taken;
use super::spsc;

/// Maximum number of values taken from one ring before moving to the next. Equal to a worker's burst size.
const TURN: usize = 256;

/// Creates a queue with one ring of `capacity` values for each of `producers` producers.
///
/// # Panics
///
/// Panics if `capacity` is not a power of two or `producers` is zero. Configuration validation rules out both.
pub fn queue<T: Send>(capacity: usize, producers: usize) -> (Vec<Producer<T>>, Consumer<T>) {
    assert!(producers > 0, "a queue needs at least one producer");
    let (producers, rings) = (0..producers)
        .map(|_| {
            let (producer, ring) = spsc::ring(capacity);
            (Producer(producer), ring)
        })
        .unzip();
    (producers, Consumer { rings, at: 0, turn: TURN })
}

/// Lets another thread read the depth of one ring or of the whole queue. Used by gauges and the ledger.
pub struct Depth<T>(Vec<spsc::Depth<T>>);

impl<T> Depth<T> {
    /// Returns the number of values that have been published but not yet released.
    pub fn len(&self) -> u64 {
        self.0.iter().map(spsc::Depth::len).sum()
    }

    /// See [`spsc::Depth::item_count`].
    pub fn item_count(&self) -> u64 {
        self.0.iter().map(spsc::Depth::item_count).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn capacity(&self) -> u64 {
        self.0.iter().map(spsc::Depth::capacity).sum()
    }
}

/// A producer's handle to the queue.
pub struct Producer<T>(spsc::Producer<T>);

impl<T: Send> Producer<T> {
    /// Claims `count` consecutive cells, or returns `None` if they do not all fit.
    #[inline]
    pub fn claim(&mut self, count: usize) -> Option<Claim<'_, T>> {
        (self.0.room(count) == count).then(|| Claim { ring: &mut self.0, left: count })
    }

    /// Like [`claim`](Self::claim), for a batch of unknown size. See [`spsc::Producer::writer`].
    #[inline(always)]
    pub fn writer(&mut self, wanted: usize) -> spsc::Writer<'_, T> {
        self.0.writer(wanted)
    }

    /// See [`spsc::Producer::add_extra`].
    #[inline]
    pub fn add_extra(&self, count: u64) {
        self.0.add_extra(count);
    }

    /// [Rewinds](spsc::Producer::rewind) this producer's ring.
    #[inline]
    pub fn rewind(&mut self) {
        self.0.rewind();
    }

    /// Returns a handle for reading the depth of this producer's ring.
    pub fn depth(&self) -> Depth<T> {
        Depth(vec![self.0.depth()])
    }
}

/// A range of claimed cells, which must be filled in order. Dropping the claim publishes the filled cells.
pub struct Claim<'a, T: Send> {
    ring: &'a mut spsc::Producer<T>,
    left: usize,
}

impl<T: Send> Claim<'_, T> {
    /// Writes the next cell.
    ///
    /// # Panics
    ///
    /// Panics if the claim is already full.
    #[inline]
    pub fn write(&mut self, value: T) {
        assert!(self.left > 0, "wrote past the end of the claimed range");
        self.left -= 1;
        // `claim` has already checked the capacity, and nothing else can push in the meantime.
        self.ring.push_below(u64::MAX, || value, |_| {});
    }

    /// Fills the claim by calling `make` with each cell's index in the claim.
    #[inline]
    pub fn fill_with(mut self, make: impl FnMut(usize) -> T) {
        self.left -= self.ring.push_each(self.left, make);
    }

    /// Fills the claim with one value per element of `sources`, whose length must equal the size of the claim.
    #[inline(always)]
    pub fn fill_from<S>(mut self, sources: &[S], mut make: impl FnMut(&S) -> T) {
        let mut rest = &sources[..self.left];
        // This runs twice if the claim wraps around the end of the ring.
        while !rest.is_empty() {
            rest = &rest[self.ring.push_contiguous(u64::MAX, rest.iter().map(&mut make))..];
        }
        self.left = 0;
    }
}

impl<T: Send> Drop for Claim<'_, T> {
    fn drop(&mut self) {
        self.ring.publish();
        debug_assert!(self.left == 0 || std::thread::panicking(), "claim dropped before it was full");
    }
}

/// The consumer's handle to the queue.
pub struct Consumer<T> {
    rings: Vec<spsc::Consumer<T>>,
    /// Index of the ring that is being read. `turn` is the number of values that may still be taken from it.
    at: usize,
    turn: usize,
}

impl<T: Send> Consumer<T> {
    /// Removes and returns the next value.
    #[inline]
    pub fn take(&mut self) -> Option<T> {
        let mut value = None;
        self.take_each(1, |taken| value = Some(taken.take()));
        value
    }

    /// Passes up to `limit` published values from all rings to `each`. Returns the number of values taken.
    #[inline]
    pub fn take_each(&mut self, limit: usize, mut each: impl FnMut(Taken<'_, T>)) -> usize {
        self.take_turns(limit, |ring, available| ring.take_in_place(available, &mut each))
    }

    /// Calls `take` on each non-empty ring in turn, passing the maximum number of values to consume. Stops after
    /// `limit` values or when all rings are empty, and returns the number consumed.
    #[inline]
    pub fn take_turns(&mut self, limit: usize, mut take: impl FnMut(&mut spsc::Consumer<T>, usize)) -> usize {
        let (mut taken, mut empty) = (0, 0);
        while taken < limit && empty < self.rings.len() {
            let ring = &mut self.rings[self.at];
            let (first, available) = (ring.sequence(), ring.available(self.turn.min(limit - taken)));
            if available > 0 {
                take(ring, available);
            }
            let count = (ring.sequence() - first) as usize;
            taken += count;
            self.turn -= count;
            empty = if count == 0 { empty + 1 } else { 0 };
            if count == 0 || self.turn == 0 {
                self.at = if self.at + 1 < self.rings.len() { self.at + 1 } else { 0 };
                self.turn = TURN;
            }
        }
        taken
    }

    /// Returns the cells of all consumed values to the producers.
    #[inline]
    pub fn release(&mut self) {
        self.rings.iter_mut().for_each(spsc::Consumer::release);
    }

    /// Returns a handle for reading the total depth of all rings.
    pub fn depth(&self) -> Depth<T> {
        Depth(self.rings.iter().map(spsc::Consumer::depth).collect())
    }
}

#[cfg(all(test, not(loom_model)))]
mod tests {
    use super::*;

    fn fill(producer: &mut Producer<u64>, values: std::ops::Range<u64>) -> bool {
        let Some(claim) = producer.claim((values.end - values.start) as usize) else { return false };
        claim.fill_with(|index| values.start + index as u64);
        true
    }

    fn take(consumer: &mut Consumer<u64>, limit: usize) -> Vec<u64> {
        let mut values = Vec::new();
        let count = consumer.take_each(limit, |value| values.push(value.take()));
        assert_eq!(count, values.len());
        values
    }

    #[test]
    fn a_full_ring_does_not_affect_other_producers() {
        let (mut producers, mut consumer) = queue(4, 2);
        assert!(fill(&mut producers[0], 0..3));
        assert!(!fill(&mut producers[0], 3..5), "a claim must fit entirely");
        assert!(fill(&mut producers[0], 3..4));
        assert!(fill(&mut producers[1], 100..104));
        assert_eq!((producers[1].depth().len(), consumer.depth().len(), consumer.depth().capacity()), (4, 8, 8));
        assert_eq!(consumer.take(), Some(0));
        assert_eq!(take(&mut consumer, 10), [1, 2, 3, 100, 101, 102, 103]);
        assert!(!fill(&mut producers[0], 4..5), "not released yet");
        consumer.release();
        assert!(fill(&mut producers[0], 4..8));
        assert_eq!(consumer.depth().len(), 4);
    }

    #[test]
    fn a_writer_ends_at_the_unreleased_cells_or_the_end_of_the_buffer() {
        let (mut producers, mut consumer) = queue(4, 1);
        let mut writer = producers[0].writer(4);
        writer.write(0);
        writer.write_all([1, 2].into_iter());
        assert_eq!((writer.count(), consumer.take()), (3, None), "nothing is published yet");
        drop(writer);
        assert_eq!(take(&mut consumer, 2), [0, 1]);
        consumer.release();
        for (case, values) in [("the last cell", &[3][..]), ("the released cells", &[4, 5]), ("a full ring", &[])] {
            let mut writer = producers[0].writer(4);
            writer.write_all(values.iter().copied());
            assert!(!writer.fits(1), "{case}");
        }
        assert_eq!(take(&mut consumer, 8), [2, 3, 4, 5]);
    }

    #[test]
    fn an_unfinished_claim_only_delays_its_own_ring() {
        let (mut producers, mut consumer) = queue(8, 2);
        let [slow, quick] = &mut producers[..] else { unreachable!() };
        let mut claim = slow.claim(2).unwrap();
        claim.write(1);
        assert!(fill(quick, 3..4));
        assert_eq!(take(&mut consumer, 8), [3]);
        claim.write(2);
        drop(claim);
        assert_eq!(take(&mut consumer, 8), [1, 2]);
    }

    #[test]
    fn a_busy_ring_is_limited_to_one_turn() {
        let (mut producers, mut consumer) = queue(4 * TURN, 3);
        assert!(fill(&mut producers[0], 0..2 * TURN as u64));
        assert!(fill(&mut producers[2], 5000..5001));
        for value in 0..TURN as u64 {
            assert_eq!(consumer.take(), Some(value));
        }
        assert_eq!(consumer.take(), Some(5000));
        assert_eq!(consumer.take(), Some(TURN as u64));
    }

    #[test]
    fn a_reader_that_panics_loses_only_the_values_it_got() {
        let (mut producers, mut consumer) = queue(4, 1);
        assert!(fill(&mut producers[0], 0..2));
        let panicking = std::panic::AssertUnwindSafe(|| consumer.take_each(4, |_| panic!("on purpose")));
        assert!(std::panic::catch_unwind(panicking).is_err());
        assert_eq!((consumer.take(), consumer.take()), (Some(1), None));
    }

    #[test]
    fn a_writer_that_panics_leaves_its_written_values() {
        let (mut producers, mut consumer) = queue::<u64>(4, 1);
        let panicking = std::panic::AssertUnwindSafe(|| {
            producers[0]
                .claim(3)
                .unwrap()
                .fill_with(|index| if index < 2 { index as u64 } else { panic!("on purpose") });
        });
        assert!(std::panic::catch_unwind(panicking).is_err());
        assert_eq!(take(&mut consumer, 8), [0, 1]);
        assert!(fill(&mut producers[0], 2..4));
        assert_eq!(take(&mut consumer, 8), [2, 3]);
    }

    #[test]
    fn dropping_the_queue_drops_each_value_once() {
        let item = std::sync::Arc::new(());
        let (mut producers, mut consumer) = queue(4, 2);
        producers.iter_mut().for_each(|producer| producer.claim(2).unwrap().fill_with(|_| item.clone()));
        drop(consumer.take());
        assert_eq!(consumer.take_each(1, |looked_at| assert!(std::sync::Arc::ptr_eq(&looked_at, &item))), 1);
        assert_eq!(std::sync::Arc::strong_count(&item), 3, "values that are inspected but not taken are also dropped");
        drop((producers, consumer));
        assert_eq!(std::sync::Arc::strong_count(&item), 1);
    }
}
