//! A per-thread handle that claims ids in the deduplication table, singly or in batches that overlap cache misses.
#![forbid(unsafe_code)]

use std::cell::Cell as NotSync;
use std::marker::PhantomData;
use std::sync::Arc;

use super::bucket::{Bucket, BucketSnapshot};
use super::id::EventId;
use super::layout::{Meta, Word};
use super::ring::Ring;
use super::scope::Scope;
use super::table::{BucketScan, DedupTable, SoleWriter};
use super::types::{ClaimState, ClaimToken, Outcome, PendingClaim, claim_state};
use crate::memory::prefetch;

/// Number of ids claimed per batch. Equal to a worker's maximum burst size.
const BATCH: usize = 256;
/// Bucket prefetch distance, in claims. This is roughly the number of cache misses that a core can have in flight, so
/// prefetching the whole batch at once would stall it. Distances of 8 and 40 are no faster.
const PREFETCH_DISTANCE: usize = 16;

/// The result of claiming an id.
#[derive(Debug)]
pub enum Claim {
    /// The id is new. Process the event, then use the token to record its outcome.
    Won(ClaimToken),
    /// Another event with this id is in flight. Poll [`DedupTable::settled`] for its outcome.
    Pending(PendingClaim),
    /// An event with this id has already been processed.
    Done,
    /// An event with this id is in the dead letter queue.
    DeadLettered,
}

impl Claim {
    /// Returns the result of claiming an id that is already in the table.
    fn existing(word: Word, meta: Meta) -> Self {
        match claim_state(meta) {
            ClaimState::Pending => Self::Pending(PendingClaim::new(word)),
            ClaimState::Done => Self::Done,
            ClaimState::DeadLettered => Self::DeadLettered,
        }
    }
}

/// An id in a batch, with its precomputed bucket index and probe.
#[derive(Clone, Copy, Default)]
struct HashedId {
    id: EventId,
    probe: u64,
    bucket: u32,
    /// A caller-supplied value that is passed back with the result.
    tag: u32,
}

/// Claims ids for one thread.
pub struct Claimer {
    table: Arc<DedupTable>,
    ring: Ring,
    scope: Scope,
    /// Set if this is the table's only claimer.
    sole: Option<SoleWriter>,
    batch: Box<[HashedId; BATCH]>,
    /// Batch indices of the ids that cannot be claimed without reading a cell. Those cells are prefetched while the
    /// rest of the batch is claimed.
    deferred: Vec<u16>,
    _not_sync: PhantomData<NotSync<()>>,
}

impl Claimer {
    pub(super) fn new(table: Arc<DedupTable>, index: u32, sole: Option<SoleWriter>) -> Self {
        let ring = Ring::new(index, &table);
        let batch = Box::new([HashedId::default(); BATCH]);
        let scope = Scope::Global;
        Self { table, ring, scope, sole, batch, deferred: Vec::with_capacity(BATCH), _not_sync: PhantomData }
    }

    /// Sets the scope in which client-supplied ids must be unique. The claimer does not apply the scope itself, so the
    /// caller must convert each id with [`Scope::key`].
    pub fn with_scope(self, scope: Scope) -> Self {
        Scope::prepare();
        Self { scope, ..self }
    }

    /// Returns the scope of client-supplied ids.
    pub const fn scope(&self) -> Scope {
        self.scope
    }

    pub fn table(&self) -> &Arc<DedupTable> {
        &self.table
    }

    /// Claims one id. `now_ns` may lag behind other claimers' clocks.
    #[inline]
    pub fn claim(&mut self, id: EventId, now_ns: u64) -> Claim {
        let Self { table, ring, sole, .. } = self;
        claim_one(table, ring, sole, locate(table, id, 0), now_ns)
    }

    /// Claims a batch of tagged ids, and calls `each` with every tag and its result.
    ///
    /// This is equivalent to claiming the ids one at a time, but overlaps the cache misses. Results may be reported
    /// slightly out of order. If an id occurs twice, exactly one occurrence wins, but not necessarily the first.
    #[inline]
    pub fn claim_each(
        &mut self,
        ids: impl IntoIterator<Item = (u32, EventId)>,
        now_ns: u64,
        mut each: impl FnMut(u32, Claim),
    ) {
        let mut ids = ids.into_iter();
        loop {
            let count = fill_batch(&self.table, &mut ids, &mut self.batch);
            self.claim_batch(count, now_ns, &mut each);
            if count < BATCH {
                return;
            }
        }
    }

    /// Claims the first `count` ids in the batch.
    #[inline(never)]
    fn claim_batch(&mut self, count: usize, now_ns: u64, each: &mut impl FnMut(u32, Claim)) {
        let Self { table, ring, sole, batch, deferred, .. } = self;
        let table = &**table;
        deferred.clear(); // already empty unless `each` panicked
        let mut ahead = batch[PREFETCH_DISTANCE.min(count)..count].iter();
        for (index, hashed) in batch[..count].iter().enumerate() {
            if let Some(ahead) = ahead.next() {
                prefetch(table.bucket(ahead.bucket));
            }
            let bucket = table.bucket(hashed.bucket);
            let answer = if let Some(sole) = sole {
                let scan = BucketScan::exclusive(bucket, hashed.probe, sole);
                if scan.needs_cells && table.fetch_cells(bucket, hashed.probe) {
                    deferred.push(index as u16);
                    continue;
                }
                insert_exclusive(table, ring, sole, bucket, scan.oldest, hashed, now_ns)
            } else {
                let view = bucket.collect(hashed.probe);
                if view.scan.needs_cells && table.fetch_cells(bucket, hashed.probe) {
                    deferred.push(index as u16);
                    continue;
                }
                let mut written = None;
                let inserted = insert_concurrent(table, ring, bucket, &view, hashed, &mut written, now_ns);
                inserted.unwrap_or_else(|| claim_concurrent(table, ring, bucket, hashed, written, now_ns))
            };
            each(hashed.tag, answer);
        }
        for hashed in deferred.drain(..).map(|index| batch[usize::from(index)]) {
            each(hashed.tag, claim_one(table, ring, sole, hashed, now_ns));
        }
    }

    /// Restores an id from the event log or the dead letter queue at startup.
    ///
    /// Insert records oldest first. Returns `false` if the id is already present. In that case, `Done` overrides
    /// `DeadLettered`.
    pub fn insert_at(&mut self, id: EventId, time_ns: u64, outcome: Outcome) -> bool {
        match self.claim(id, time_ns) {
            Claim::Won(token) => {
                match outcome {
                    Outcome::Done => self.finish(token),
                    Outcome::DeadLettered => self.dead_letter(token),
                }
                true
            }
            Claim::DeadLettered => {
                if outcome == Outcome::Done
                    && let Some(token) = self.table.retake_dead_lettered(id, time_ns)
                {
                    self.finish(token);
                }
                false
            }
            Claim::Pending(_) | Claim::Done => false,
        }
    }

    #[inline]
    pub fn finish(&self, token: ClaimToken) {
        self.table.finish(token);
    }

    pub fn dead_letter(&self, token: ClaimToken) {
        self.table.dead_letter(token);
    }

    pub fn release(&self, token: ClaimToken) {
        self.table.release(token);
    }

    /// Publishes this claimer's statistics.
    pub fn housekeep(&mut self, now_ns: u64) {
        self.ring.publish(&self.table, now_ns);
    }
}

#[inline(always)]
fn locate(table: &DedupTable, id: EventId, tag: u32) -> HashedId {
    let (bucket, probe) = table.locate(id);
    HashedId { id, probe, bucket, tag }
}

/// Fills the batch from `ids` and prefetches the first few buckets. Returns the number of ids in the batch.
#[inline(never)]
fn fill_batch(
    table: &DedupTable,
    ids: &mut impl Iterator<Item = (u32, EventId)>,
    batch: &mut [HashedId; BATCH],
) -> usize {
    for (count, hashed) in batch.iter_mut().enumerate() {
        let Some((tag, id)) = ids.next() else { return count };
        *hashed = locate(table, id, tag);
        if count < PREFETCH_DISTANCE {
            prefetch(table.bucket(hashed.bucket));
        }
    }
    BATCH
}

/// Claims an id that may already be in the table.
#[inline(never)]
fn claim_one(
    table: &DedupTable,
    ring: &mut Ring,
    sole: &mut Option<SoleWriter>,
    hashed: HashedId,
    now_ns: u64,
) -> Claim {
    let HashedId { id, probe, .. } = hashed;
    let bucket = table.bucket(hashed.bucket);
    let Some(sole) = sole else {
        return claim_concurrent(table, ring, bucket, &hashed, None, now_ns);
    };
    let view = bucket.collect(probe);
    if view.scan.needs_cells
        && let Some((word, meta)) = table.resolve(&view, id, probe, now_ns)
    {
        return Claim::existing(word, meta);
    }
    insert_exclusive(table, ring, sole, bucket, view.scan.oldest, &hashed, now_ns)
}

/// Inserts a new id into a table with a single claimer, where the bucket cannot change concurrently.
#[inline(always)]
fn insert_exclusive(
    table: &DedupTable,
    ring: &mut Ring,
    sole: &mut SoleWriter,
    bucket: &Bucket,
    oldest: usize,
    hashed: &HashedId,
    now_ns: u64,
) -> Claim {
    let replaced = bucket.word(oldest);
    let (next, unlinked) = table.overflow_link(replaced, now_ns);
    let Some((number, lap)) = ring.write(table, hashed.id, next, now_ns) else {
        return ring.admit_unremembered();
    };
    let word = Word::new(number, lap, hashed.probe).in_place_of(replaced, !next.is_empty());
    bucket.replace(oldest, word, sole);
    ring.count_unlinked(unlinked);
    Claim::Won(ClaimToken::new(number, lap))
}

/// The number and lap of a cell that has been written but not yet inserted into a bucket.
type UnlinkedCell = Option<(u32, u32)>;

/// Claims an id in a table with multiple claimers. If an earlier attempt lost a race, `written` is the cell that it had
/// already filled in.
#[inline(never)]
fn claim_concurrent(
    table: &DedupTable,
    ring: &mut Ring,
    bucket: &Bucket,
    hashed: &HashedId,
    mut written: UnlinkedCell,
    now_ns: u64,
) -> Claim {
    // The loop only repeats if another claimer's insertion succeeded.
    loop {
        let view = bucket.collect(hashed.probe);
        if view.scan.needs_cells
            && let Some((word, meta)) = table.resolve(&view, hashed.id, hashed.probe, now_ns)
        {
            if let Some((number, _)) = written {
                table.cell(number).abandon();
            }
            return Claim::existing(word, meta);
        }
        if let Some(claim) = insert_concurrent(table, ring, bucket, &view, hashed, &mut written, now_ns) {
            return claim;
        }
    }
}

/// Inserts an id that was not found in `view`. Returns `None` if the bucket has changed since `view` was read.
#[inline(always)]
fn insert_concurrent(
    table: &DedupTable,
    ring: &mut Ring,
    bucket: &Bucket,
    view: &BucketSnapshot,
    hashed: &HashedId,
    written: &mut UnlinkedCell,
    now_ns: u64,
) -> Option<Claim> {
    if !bucket.unchanged(view) {
        return None;
    }
    let replaced = view.oldest();
    let (next, unlinked) = table.overflow_link(replaced, now_ns);
    let relinked = written.inspect(|(number, _)| table.cell(*number).relink(next));
    let Some((number, lap)) = relinked.or_else(|| ring.write(table, hashed.id, next, now_ns)) else {
        return Some(ring.admit_unremembered());
    };
    let word = Word::new(number, lap, hashed.probe).in_place_of(replaced, !next.is_empty());
    if !bucket.insert(view, word) {
        *written = Some((number, lap));
        return None;
    }
    ring.count_unlinked(unlinked);
    Some(Claim::Won(ClaimToken::new(number, lap)))
}
