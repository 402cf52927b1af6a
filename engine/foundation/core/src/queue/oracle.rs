//! Property tests that compare both queues against a reference model of a bounded queue.

use std::collections::VecDeque;

use proptest::collection::vec;
use proptest::prelude::*;

use super::{mpsc, spsc};

const CAPACITY: usize = 8;

/// Reference model of a queue. Cells are kept in claim order, and a cell is visible once it and all earlier cells are
/// published.
#[derive(Default)]
struct Oracle {
    cells: VecDeque<(u64, bool)>,
    /// Number of values consumed but not yet released.
    taken: usize,
    /// Total number of cells claimed, which is also the next value.
    next: u64,
}

impl Oracle {
    fn room(&self) -> usize {
        CAPACITY - self.cells.len() - self.taken
    }

    fn add(&mut self) -> u64 {
        self.cells.push_back((self.next, false));
        self.next += 1;
        self.next - 1
    }

    fn publish(&mut self, value: u64) {
        self.cells.iter_mut().filter(|cell| cell.0 == value).for_each(|cell| cell.1 = true);
    }

    fn shown(&self) -> usize {
        self.cells.iter().take_while(|cell| cell.1).count()
    }

    fn take(&mut self) -> Option<u64> {
        let value = self.cells.pop_front_if(|cell| cell.1)?.0;
        self.taken += 1;
        Some(value)
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// One producer writes a batch: (producer, count).
    Write(usize, usize),
    /// Both producers claim the given numbers of cells, then fill them in the given order.
    Overlap([usize; 2], Vec<bool>),
    Publish,
    Look(usize),
    Take,
    TakeEach(usize),
    Release,
    Rewind,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0usize..2, 1usize..5).prop_map(|(producer, count)| Step::Write(producer, count)),
        1 => ([0usize..4, 0..4], vec(any::<bool>(), 8)).prop_map(|(counts, order)| Step::Overlap(counts, order)),
        2 => Just(Step::Publish),
        1 => (1usize..12).prop_map(Step::Look),
        4 => Just(Step::Take),
        2 => (1usize..8).prop_map(Step::TakeEach),
        2 => Just(Step::Release),
        2 => Just(Step::Rewind),
    ];
    vec(step, 0..400)
}

proptest! {
    #[test]
    fn spsc_matches_the_oracle(steps in steps()) {
        let (mut producer, mut consumer) = spsc::ring::<u64>(CAPACITY);
        let mut oracle = Oracle::default();
        for step in steps {
            match step {
                // Producer 1 pushes a batch, and producer 0 pushes one value at a time.
                Step::Write(1, count) => {
                    let (room, first) = (oracle.room(), oracle.next);
                    prop_assert_eq!(producer.push_each(count, |index| first + index as u64), count.min(room));
                    for _ in 0..count.min(room) {
                        oracle.add();
                    }
                }
                Step::Write(_, count) => for _ in 0..count {
                    let room = oracle.room();
                    let pushed = producer.push(oracle.next).is_ok();
                    prop_assert_eq!(pushed, room > 0);
                    if pushed {
                        oracle.add();
                    }
                }
                Step::Publish | Step::Overlap(..) => {
                    let hidden: Vec<u64> = oracle.cells.iter().filter(|cell| !cell.1).map(|cell| cell.0).collect();
                    prop_assert_eq!(producer.publish() as usize, hidden.len());
                    hidden.into_iter().for_each(|value| oracle.publish(value));
                }
                Step::Look(limit) => {
                    let available = consumer.available(limit);
                    prop_assert_eq!(available, oracle.shown().min(limit));
                    prop_assert!(consumer.peek(0..available).eq(oracle.cells.iter().map(|cell| &cell.0).take(available)));
                    let mut folded = Vec::new();
                    consumer.peek(0..available).for_each(|value| folded.push(value));
                    prop_assert!(consumer.peek(0..available).eq(folded));
                }
                Step::Take => prop_assert_eq!(consumer.take(), oracle.take()),
                Step::TakeEach(count) => {
                    let count = consumer.available(count);
                    let before = oracle.taken;
                    // Consume only half of the iterator. The remaining values must stay in the ring.
                    let offered = consumer.take_contiguous(count);
                    offered.take(count / 2).for_each(|value| assert_eq!(Some(value), oracle.take()));
                    consumer.take_each(count + before - oracle.taken, |value| assert_eq!(Some(value), oracle.take()));
                    prop_assert_eq!(oracle.taken, before + count);
                }
                Step::Release => {
                    consumer.release();
                    oracle.taken = 0;
                }
                Step::Rewind => producer.rewind(),
            }
            prop_assert_eq!(producer.sequence(), oracle.next);
            prop_assert_eq!(consumer.depth().len() as usize, oracle.shown() + oracle.taken);
        }
    }

    /// Each producer's ring behaves as an independent FIFO queue.
    #[test]
    fn mpsc_matches_the_oracle(steps in steps()) {
        let (mut producers, mut consumer) = mpsc::queue::<(usize, u64)>(CAPACITY, 2);
        let mut oracles = [Oracle::default(), Oracle::default()];
        for step in steps {
            match step {
                Step::Write(ring, count) => {
                    let (room, oracle) = (oracles[ring].room(), &mut oracles[ring]);
                    let claim = producers[ring].claim(count);
                    prop_assert_eq!(claim.is_some(), count <= room);
                    if let Some(claim) = claim {
                        if ring == 0 {
                            claim.fill_with(|_| (ring, oracle.add()));
                        } else {
                            claim.fill_from(&(0..count).map(|_| oracle.add()).collect::<Vec<_>>(), |value| (ring, *value));
                        }
                        (oracle.next - count as u64..oracle.next).for_each(|value| oracle.publish(value));
                    }
                }
                Step::Overlap(counts, order) => {
                    let mut claims = producers.iter_mut().zip(counts).map(|(producer, count)| Some((producer.claim(count)?, count)));
                    let mut claims = [claims.next().unwrap(), claims.next().unwrap()];
                    for ring in order.into_iter().map(usize::from).chain([0; 4]).chain([1; 4]) {
                        if let Some((claim, left)) = &mut claims[ring] && *left > 0 {
                            *left -= 1;
                            claim.write((ring, oracles[ring].add()));
                        }
                    }
                    drop(claims);
                    oracles.iter_mut().for_each(|oracle| (0..oracle.next).for_each(|value| oracle.publish(value)));
                }
                Step::Publish | Step::Look(_) => {}
                Step::Rewind => producers.iter_mut().for_each(mpsc::Producer::rewind),
                Step::Take => {
                    let shown = oracles.iter().any(|oracle| oracle.shown() > 0);
                    let taken = consumer.take();
                    prop_assert_eq!(taken.is_some(), shown);
                    if let Some((ring, value)) = taken {
                        prop_assert_eq!(Some(value), oracles[ring].take());
                    }
                }
                Step::TakeEach(limit) => {
                    let shown: usize = oracles.iter().map(Oracle::shown).sum();
                    // Take only every other value. Values that are inspected but not taken must still be removed.
                    let count = consumer.take_each(limit, |taken| {
                        let (ring, value) = *taken;
                        assert_eq!(Some(value), oracles[ring].take());
                        if value % 2 == 0 {
                            assert_eq!(taken.take(), (ring, value));
                        }
                    });
                    prop_assert_eq!(count, shown.min(limit));
                }
                Step::Release => {
                    consumer.release();
                    oracles.iter_mut().for_each(|oracle| oracle.taken = 0);
                }
            }
            let depth: usize = oracles.iter().map(|oracle| oracle.cells.len() + oracle.taken).sum();
            prop_assert_eq!(consumer.depth().len() as usize, depth);
        }
    }
}
