//! A thread's end of the table: it claims ids, one by one or in batches whose cache misses overlap.
#![forbid(unsafe_code)]

use std::cell::Cell as NotSync;
use std::marker::PhantomData;
use std::sync::Arc;

use super::bucket::{Bucket, View};
use super::id::EventId;
use super::layout::{Meta, State, Word};
use super::ring::Ring;
use super::scope::Scope;
use super::table::{DedupTable, Glance, Sole};
use super::types::{ClaimState, ClaimToken, Outcome, PendingClaim, claim_state};
use crate::memory::prefetch;

/// Ids taken together; the largest burst of a worker.
const BATCH: usize = 256;
/// How many claims ahead a bucket is fetched: about the lines that a core can have on their way. Asked for a whole batch at once, it
/// waits instead of claiming meanwhile. 8 and 40 are no faster.
const FETCHED_AHEAD: usize = 16;

/// The answer to a claim.
#[derive(Debug)]
pub enum Claim {
    /// The first copy: process it, then report the outcome with the token.
    Won(ClaimToken),
    /// Another copy is under way; what it comes to [`DedupTable::settled`] will tell.
    Pending(PendingClaim),
    /// Another copy has been processed.
    Done,
    /// Another copy is in the dead letter queue.
    DeadLettered,
}

impl Claim {
    /// Of an id that was there.
    fn met(word: Word, meta: Meta) -> Self {
        match claim_state(meta) {
            ClaimState::Pending => Self::Pending(PendingClaim::new(word)),
            ClaimState::Done => Self::Done,
            ClaimState::DeadLettered => Self::DeadLettered,
        }
    }
}

/// An id of a batch, and where it belongs.
#[derive(Clone, Copy, Default)]
struct Aimed {
    id: EventId,
    probe: u64,
    bucket: u32,
    /// What the caller knows it by.
    tag: u32,
}

/// Claims ids for one thread.
pub struct Claimer {
    table: Arc<DedupTable>,
    ring: Ring,
    scope: Scope,
    /// In a table that has this claimer alone.
    sole: Option<Sole>,
    batch: Box<[Aimed; BATCH]>,
    /// Ids of the batch whose bucket led to cells, which are fetched while the rest goes on.
    deferred: Vec<u16>,
    _not_sync: PhantomData<NotSync<()>>,
}

impl Claimer {
    pub(super) fn new(table: Arc<DedupTable>, arena: u32, sole: Option<Sole>) -> Self {
        let ring = Ring::new(arena, &table);
        let batch = Box::new([Aimed::default(); BATCH]);
        let scope = Scope::Global;
        Self { table, ring, scope, sole, batch, deferred: Vec::with_capacity(BATCH), _not_sync: PhantomData }
    }

    /// Sets the scope of clients' ids. The caller applies it, with [`Scope::key`].
    pub fn with_scope(self, scope: Scope) -> Self {
        Scope::prepare();
        Self { scope, ..self }
    }

    /// Returns the scope of clients' ids.
    pub const fn scope(&self) -> Scope {
        self.scope
    }

    pub fn table(&self) -> &Arc<DedupTable> {
        &self.table
    }

    /// Claims one id. `now_ns` may be behind other claimers' by up to 1/64 of the window.
    #[inline]
    pub fn claim(&mut self, id: EventId, now_ns: u64) -> Claim {
        let Self { table, ring, sole, .. } = self;
        claim_one(table, ring, sole, aim(table, id, 0), now_ns)
    }

    /// Claims ids, each with a tag, and calls `each` with tag and answer. The result is that of one claim after another, but the cache
    /// misses overlap. Answers may come in a slightly different order. If an id occurs twice, one of the two wins, not always the first.
    #[inline]
    pub fn claim_each(
        &mut self,
        ids: impl IntoIterator<Item = (u32, EventId)>,
        now_ns: u64,
        mut each: impl FnMut(u32, Claim),
    ) {
        let mut ids = ids.into_iter();
        loop {
            let count = aim_batch(&self.table, &mut ids, &mut self.batch);
            self.claim_aimed(count, now_ns, &mut each);
            if count < BATCH {
                return;
            }
        }
    }

    /// Claims the first `count` of the batch.
    #[inline(never)]
    fn claim_aimed(&mut self, count: usize, now_ns: u64, each: &mut impl FnMut(u32, Claim)) {
        let Self { table, ring, sole, batch, deferred, .. } = self;
        let table = &**table;
        deferred.clear(); // not empty only if `each` has panicked
        let mut ahead = batch[FETCHED_AHEAD.min(count)..count].iter();
        for (index, aimed) in batch[..count].iter().enumerate() {
            if let Some(ahead) = ahead.next() {
                prefetch(table.bucket(ahead.bucket));
            }
            let bucket = table.bucket(aimed.bucket);
            let answer = if let Some(sole) = sole {
                let glance = Glance::alone(bucket, aimed.probe, sole);
                if glance.needs_cells && table.fetch_cells(bucket, aimed.probe) {
                    deferred.push(index as u16);
                    continue;
                }
                insert_alone(table, ring, sole, bucket, glance.oldest, aimed, now_ns)
            } else {
                let view = bucket.collect(aimed.probe);
                if view.glance.needs_cells && table.fetch_cells(bucket, aimed.probe) {
                    deferred.push(index as u16);
                    continue;
                }
                let mut written = None;
                let inserted = insert_among(table, ring, bucket, &view, aimed, &mut written, now_ns);
                inserted.unwrap_or_else(|| claim_among(table, ring, bucket, aimed, written, now_ns))
            };
            each(aimed.tag, answer);
        }
        for aimed in deferred.drain(..).map(|index| batch[usize::from(index)]) {
            each(aimed.tag, claim_one(table, ring, sole, aimed, now_ns));
        }
    }

    /// Enters an id at start, from a record of the log or of the dead letter queue. With several claimers, enter
    /// through each in turn, oldest record first: a claimer holds its share of the capacity.
    /// False if the id is known already; done then prevails over dead-lettered.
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

    pub fn lookup(&self, id: EventId, now_ns: u64) -> Option<ClaimState> {
        self.table.lookup(id, now_ns)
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

    /// Moves the floor and publishes the numbers. Claims do it as they go; a worker calls it when it has been idle.
    pub fn housekeep(&mut self, now_ns: u64) {
        self.ring.housekeep(&self.table, now_ns);
    }
}

#[inline(always)]
fn aim(table: &DedupTable, id: EventId, tag: u32) -> Aimed {
    let (bucket, probe) = table.aim(id);
    Aimed { id, probe, bucket, tag }
}

/// Fills the batch with the next ids, and asks the cache for the first ones' buckets. Returns their number.
#[inline(never)]
fn aim_batch(table: &DedupTable, ids: &mut impl Iterator<Item = (u32, EventId)>, batch: &mut [Aimed; BATCH]) -> usize {
    for (count, aimed) in batch.iter_mut().enumerate() {
        let Some((tag, id)) = ids.next() else { return count };
        *aimed = aim(table, id, tag);
        if count < FETCHED_AHEAD {
            prefetch(table.bucket(aimed.bucket));
        }
    }
    BATCH
}

/// Claims an id that may be there.
#[inline(never)]
fn claim_one(table: &DedupTable, ring: &mut Ring, sole: &mut Option<Sole>, aimed: Aimed, now_ns: u64) -> Claim {
    let Aimed { id, probe, .. } = aimed;
    let bucket = table.bucket(aimed.bucket);
    let Some(sole) = sole else {
        return claim_among(table, ring, bucket, &aimed, None, now_ns);
    };
    let view = bucket.collect(probe);
    if view.glance.needs_cells
        && let Some((word, meta)) = table.resolve(&view, id, probe, now_ns)
    {
        return Claim::met(word, meta);
    }
    insert_alone(table, ring, sole, bucket, view.glance.oldest, &aimed, now_ns)
}

/// Inserts an id that is not there, for the only claimer of the table: what it has seen of the bucket stays so.
#[inline(always)]
fn insert_alone(
    table: &DedupTable,
    ring: &mut Ring,
    sole: &mut Sole,
    bucket: &Bucket,
    oldest: usize,
    aimed: &Aimed,
    now_ns: u64,
) -> Claim {
    let replaced = bucket.word(oldest);
    let (next, left_out) = table.keep(replaced, now_ns);
    let Some((position, cell)) = ring.take_cell(table, now_ns) else {
        return ring.admit_unremembered();
    };
    let meta = Meta::new(State::Pending, position.short_lap(), now_ns);
    cell.write(aimed.id, meta, next);
    let number = ring.cell_number(position.index);
    let word = Word::new(number, meta.lap(), aimed.probe).in_place_of(replaced, !next.is_empty());
    bucket.replace(oldest, word, sole);
    ring.inserted(table, left_out, now_ns);
    Claim::Won(ClaimToken::new(number, meta.lap()))
}

/// An entry in a cell that no bucket leads to yet: the cell's index in its arena, and what it says.
type Written = Option<(u32, Meta)>;

/// Claims an id against other claimers. The entry may have been written for an insertion that another claimer's came before.
#[inline(never)]
fn claim_among(
    table: &DedupTable,
    ring: &mut Ring,
    bucket: &Bucket,
    aimed: &Aimed,
    mut written: Written,
    now_ns: u64,
) -> Claim {
    // Each turn after the first means that another claimer's insertion succeeded.
    loop {
        let view = bucket.collect(aimed.probe);
        if view.glance.needs_cells
            && let Some((word, meta)) = table.resolve(&view, aimed.id, aimed.probe, now_ns)
        {
            if let Some((index, _)) = written {
                ring.cell(table, index).abandon();
            }
            return Claim::met(word, meta);
        }
        if let Some(claim) = insert_among(table, ring, bucket, &view, aimed, &mut written, now_ns) {
            return claim;
        }
    }
}

/// Inserts an id that a first reading of its bucket does not lead to. `None`: the bucket has changed since.
#[inline(always)]
fn insert_among(
    table: &DedupTable,
    ring: &mut Ring,
    bucket: &Bucket,
    view: &View,
    aimed: &Aimed,
    written: &mut Written,
    now_ns: u64,
) -> Option<Claim> {
    if !bucket.unchanged(view) {
        return None;
    }
    let replaced = view.oldest();
    let (next, left_out) = table.keep(replaced, now_ns);
    let (index, meta) = match *written {
        Some((index, meta)) => {
            ring.cell(table, index).relink(next);
            (index, meta)
        }
        None => {
            let Some((position, cell)) = ring.take_cell(table, now_ns) else {
                return Some(ring.admit_unremembered());
            };
            let meta = Meta::new(State::Pending, position.short_lap(), now_ns);
            cell.write(aimed.id, meta, next);
            (position.index, meta)
        }
    };
    let number = ring.cell_number(index);
    let word = Word::new(number, meta.lap(), aimed.probe).in_place_of(replaced, !next.is_empty());
    if !bucket.insert(view, word) {
        *written = Some((index, meta));
        return None;
    }
    ring.inserted(table, left_out, now_ns);
    Some(Claim::Won(ClaimToken::new(number, meta.lap())))
}
