//! Generates the ids that a thread claims: sequential ids with occasional duplicates.

use eventstream_core::dedup::EventId;
use fastrand::Rng;

/// Number of ids claimed at once. Matches a worker's burst size.
pub const BATCH: usize = 256;
/// One in this many ids is a duplicate.
const DUPLICATES: u64 = 10;
/// Duplicates are drawn from the newest `1 / DRAWN_FROM` of the ids in the table. These ids cannot have expired, even
/// if some threads run ahead or ids are added during a round.
const DRAWN_FROM: u64 = 2;

/// Parameters shared by all threads of a case.
#[derive(Clone, Copy)]
pub struct Plan {
    pub threads: u64,
    /// Total number of ids in the table, across all threads.
    pub remembered: u64,
    pub window_ns: u64,
}

impl Plan {
    pub fn remembered_each(self) -> u64 {
        self.remembered / self.threads
    }

    /// Returns the simulated time at which a thread claims id number `sequence`. The times are spaced so that the
    /// threads together fill the table in exactly one deduplication window.
    fn time_ns(self, sequence: u64) -> u64 {
        // Add an offset, because the engine's clock is never zero.
        let spread = u128::from(sequence) * u128::from(self.window_ns) / u128::from(self.remembered_each());
        1_000_000_000 + spread as u64
    }
}

pub struct Batch {
    pub ids: Vec<EventId>,
    pub now_ns: u64,
}

/// One thread's sequence of ids, which is identical for every candidate.
pub struct Stream {
    plan: Plan,
    thread: u64,
    next: u64,
    random: Rng,
}

impl Stream {
    pub fn new(plan: Plan, thread: u64) -> Self {
        Self { plan, thread, next: 0, random: Rng::with_seed(thread) }
    }

    /// Returns the number of new ids generated so far.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Returns a batch without duplicates, for filling a table.
    pub fn fresh(&mut self) -> Batch {
        let now_ns = self.plan.time_ns(self.next);
        let first = self.next;
        self.next += BATCH as u64;
        Batch { ids: (first..self.next).map(|sequence| id(self.thread, sequence)).collect(), now_ns }
    }

    /// Returns batches in which 10% of the ids are duplicates, along with the number of new ids. Duplicates are drawn
    /// from sequence numbers below `common`, which every thread has already claimed.
    pub fn mixed(&mut self, count: usize, common: u64) -> (Vec<Batch>, u64) {
        let before = self.next;
        let drawn_from = self.plan.remembered_each() / DRAWN_FROM;
        let mut batches = Vec::with_capacity(count / BATCH);
        for _ in 0..count / BATCH {
            let now_ns = self.plan.time_ns(self.next);
            let mut ids = Vec::with_capacity(BATCH);
            for _ in 0..BATCH {
                if self.random.u64(..DUPLICATES) == 0 {
                    let thread = self.random.u64(..self.plan.threads);
                    ids.push(id(thread, common - 1 - self.random.u64(..drawn_from)));
                } else {
                    ids.push(id(self.thread, self.next));
                    self.next += 1;
                }
            }
            batches.push(Batch { ids, now_ns });
        }
        (batches, self.next - before)
    }
}

fn id(thread: u64, sequence: u64) -> EventId {
    EventId::from_parts(thread + 1, sequence)
}
