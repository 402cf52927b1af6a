//! The shared deduplication table: buckets, cells, and all cross-thread access to them.
//!
//! # Entries
//!
//! An entry is a cell that is reachable from a bucket. A claimer writes the entry to a cell in its own arena, and then
//! inserts a word that points to it with one compare-and-swap, or with a plain store if it is the only claimer. A
//! bucket is a ring of `SLOTS` words in one cache line. Slots are filled in strict rotation, so concurrent claimers
//! compete for the same slot, and the loser must reread the bucket. An id can therefore never be inserted twice.
//!
//! If a replaced word's entry is still live, the word is stored in the new cell's `next` field, and the new word has
//! `OVERFLOW` set. This is rare. With 20 bytes of bucket words per cell, 3.2 entries share 8 slots on average, so a
//! typical claim touches only the bucket's cache line and its own cell.
//!
//! # Expiry
//!
//! An id expires after `window`, but its entry stays until the cell is reused. Each arena publishes a floor, before
//! which all of its entries have been overwritten. A claimer can therefore tell that an entry is gone from the word
//! alone, without reading the cell. Entries chained through `next` are older, so they go with the entry that links to
//! them. A pending entry never moves. The arena's owner skips its cell, and also skips any cell that links to it until
//! a new word in that slot points to it directly.
//!
//! # Memory
//!
//! Each id of capacity takes 52 bytes: 32 for the cell and 20 for bucket words. `new` allocates and touches all of it.

mod scan;

use std::sync::Arc;

use crossbeam_utils::CachePadded;

pub(super) use scan::{BucketScan, SoleWriter};

use super::arenas::Arenas;
use super::bucket::{Bucket, BucketSnapshot};
use super::cell::Cell;
use super::claimer::Claimer;
use super::id::{EventId, Seed};
use super::layout::{CELL_BITS, Liveness, Meta, SLOTS, State, Word, ticks_ceil};
use super::types::{ClaimState, ClaimToken, DedupConfig, DedupError, DedupStats, PendingClaim, Settled, claim_state};
use crate::memory::{Slab, prefetch};
use crate::sync::{AtomicU64, Ordering};

/// Maximum length of an overflow chain to traverse, so that a pathological bucket cannot stall a thread. With a keyed
/// hash, even a chain of eight is not expected in a table's lifetime.
const CHAIN_MAX: u32 = 256;

/// The statistics that one claimer publishes. Only that claimer writes them.
pub(super) struct ClaimerGauges {
    pub(super) now_ns: AtomicU64,
    pub(super) evicted_early: AtomicU64,
    pub(super) unremembered: AtomicU64,
    pub(super) pending_passed_over: AtomicU64,
    pub(super) effective_window_ns: AtomicU64,
}

/// The deduplication table, shared by its claimers and by threads that look up ids.
pub struct DedupTable {
    buckets: Slab<Bucket>,
    cells: Slab<Cell>,
    pub(super) arenas: Arenas,
    pub(super) gauges: Box<[CachePadded<ClaimerGauges>]>,
    seed: Seed,
    window_ns: u64,
    window_ticks: u64,
}

impl DedupTable {
    /// Allocates the table and creates one claimer for each claiming thread.
    pub fn new(config: DedupConfig) -> Result<(Arc<Self>, Vec<Claimer>), DedupError> {
        let DedupConfig { capacity, window_ns, claimers } = config;
        if capacity == 0 || window_ns == 0 || claimers == 0 {
            return Err(DedupError::Zero);
        }
        let cells = capacity.max(claimers);
        if cells > 1 << CELL_BITS {
            return Err(DedupError::TooLarge);
        }
        // The loom models use a single bucket to force contention.
        let buckets = if cfg!(loom_model) { 1 } else { Self::bucket_count(cells) };
        let gauges = || ClaimerGauges {
            now_ns: AtomicU64::new(0),
            evicted_early: AtomicU64::new(0),
            unremembered: AtomicU64::new(0),
            pending_passed_over: AtomicU64::new(0),
            effective_window_ns: AtomicU64::new(window_ns),
        };
        let table = Arc::new(Self {
            // SAFETY: a bucket consists of atomic integers, and derives `Default`.
            buckets: unsafe { Slab::zeroed(buckets) },
            // SAFETY: so does a cell.
            cells: unsafe { Slab::zeroed(cells) },
            arenas: Arenas::new(cells, claimers),
            gauges: (0..claimers).map(|_| CachePadded::new(gauges())).collect(),
            seed: Seed::random(),
            window_ns,
            window_ticks: ticks_ceil(window_ns),
        });
        let sole = || (claimers == 1).then(SoleWriter::new);
        let claimers = (0..claimers as u32).map(|index| Claimer::new(Arc::clone(&table), index, sole())).collect();
        Ok((table, claimers))
    }

    /// Returns the number of buckets needed to provide 2.5 bucket words per cell.
    ///
    /// Fewer words cause more overflow chains, and a claim must read the cells in those chains. In a full table, 44 %
    /// of claims meet a chain at 1.5 words per cell, 17 % at 2, and 7 % at 2.5. The floor rules out enough
    /// chains to lower that 7 % to 3 %.
    const fn bucket_count(cells: usize) -> usize {
        (cells * 5).div_ceil(2 * SLOTS)
    }

    /// Returns the size of a table for `capacity` ids, in bytes.
    pub const fn bytes(capacity: usize) -> usize {
        Slab::<Bucket>::bytes(Self::bucket_count(capacity)) + Slab::<Cell>::bytes(capacity)
    }

    pub fn window_ns(&self) -> u64 {
        self.window_ns
    }

    /// Returns the state of an id, or `None` if it is not in the table. Wait-free.
    pub fn lookup(&self, id: EventId, now_ns: u64) -> Option<ClaimState> {
        self.find(id, now_ns).map(|(_, meta)| claim_state(meta))
    }

    /// Returns the outcome of a previously pending claim, or `None` if it is still pending. This works even after the
    /// id has expired.
    pub fn settled(&self, claim: PendingClaim) -> Option<Settled> {
        let word = claim.word();
        let Some(entry) = self.cell_of(word).read(word.lap()) else { return Some(Settled::Forgotten) };
        match entry.meta.state() {
            State::Pending => None,
            State::Done => Some(Settled::Done),
            State::DeadLettered => Some(Settled::DeadLettered),
            State::Released => Some(Settled::Released),
            State::Free => Some(Settled::Forgotten),
        }
    }

    /// Marks a claim as done. Call this once the event is durable or, if its class is not logged, once it has been
    /// handled.
    pub fn finish(&self, token: ClaimToken) {
        self.settle(token, State::Done);
    }

    /// Marks a batch of claims as done.
    #[inline(never)]
    pub fn finish_all(&self, tokens: impl Iterator<Item = ClaimToken>) {
        tokens.for_each(|token| self.settle(token, State::Done));
    }

    /// Marks a claim as dead-lettered.
    pub fn dead_letter(&self, token: ClaimToken) {
        self.settle(token, State::DeadLettered);
    }

    /// Releases the claim of a lost event, so that a resend is treated as new.
    pub fn release(&self, token: ClaimToken) {
        self.settle(token, State::Released);
    }

    /// Reacquires a dead-lettered claim for a replay. If several threads race, exactly one gets the token.
    pub fn retake_dead_lettered(&self, id: EventId, now_ns: u64) -> Option<ClaimToken> {
        let (word, meta) = self.find(id, now_ns)?;
        let retaken = meta.state() == State::DeadLettered && self.cell_of(word).transition(meta, State::Pending);
        retaken.then(|| ClaimToken::new(word.cell(), word.lap()))
    }

    /// Releases the claim of a purged or evicted dead letter, so that a resend is treated as new. Returns `false` if
    /// the claim is not dead-lettered.
    pub fn release_dead_lettered(&self, id: EventId, now_ns: u64) -> bool {
        self.find(id, now_ns).is_some_and(|(word, meta)| {
            meta.state() == State::DeadLettered && self.cell_of(word).transition(meta, State::Released)
        })
    }

    /// Calls `show` with every id that is live at `now_ns`, its state and its claim time. An id that is claimed or
    /// completed concurrently may be reported in either state, or not at all.
    pub fn visit(&self, now_ns: u64, mut show: impl FnMut(EventId, ClaimState, u64)) {
        for cell in self.cells.iter() {
            let Some(entry) = cell.read(cell.meta().lap()) else {
                continue;
            };
            // A cell may be in the middle of an insertion or may have lost a race, so confirm it through its bucket.
            if self.remembers(entry.meta, now_ns) && self.find(entry.id, now_ns).is_some_and(|(_, m)| m == entry.meta) {
                show(entry.id, claim_state(entry.meta), entry.meta.time_ns(now_ns));
            }
        }
    }

    pub fn stats(&self) -> DedupStats {
        let mut stats = DedupStats {
            capacity: self.cells.len() as u64,
            effective_window_ns: self.window_ns,
            memory_bytes: (size_of_val(&*self.cells) + size_of_val(&*self.buckets)) as u64,
            ..DedupStats::default()
        };
        let mut now_ns = 0;
        for gauges in &self.gauges {
            // Relaxed: these are independent statistics.
            now_ns = now_ns.max(gauges.now_ns.load(Ordering::Relaxed));
            stats.evicted_early += gauges.evicted_early.load(Ordering::Relaxed);
            stats.unremembered += gauges.unremembered.load(Ordering::Relaxed);
            stats.pending_passed_over += gauges.pending_passed_over.load(Ordering::Relaxed);
            let effective = gauges.effective_window_ns.load(Ordering::Relaxed);
            stats.effective_window_ns = stats.effective_window_ns.min(effective);
        }
        DedupStats { occupied: (0..self.arenas.count()).map(|arena| self.occupied(arena, now_ns)).sum(), ..stats }
    }

    /// Returns the number of unexpired entries in an arena. The cells of its current lap and those of the last one are
    /// each in time order, apart from a few that were skipped.
    fn occupied(&self, arena: u32, now_ns: u64) -> u64 {
        // Most arenas are uniform, which saves the cache misses of a search.
        let prefix_len = |cells: &[Cell], belongs: &dyn Fn(Meta) -> bool| match cells {
            [first, ..] if !belongs(first.meta()) => 0,
            [.., last] if belongs(last.meta()) => cells.len(),
            _ => cells.partition_point(|cell| belongs(cell.meta())),
        };
        let (numbers, lap) = (self.arenas.cells(arena), self.arenas.floor(arena).next_lap());
        let cells = &self.cells[numbers.start as usize..numbers.end as usize];
        let (newer, older) = cells.split_at(prefix_len(cells, &|meta| meta.lap() == lap));
        let is_gone = |meta: Meta| meta == Meta(0) || meta.state() != State::Free && self.expired(meta, now_ns);
        (cells.len() - prefix_len(newer, &is_gone) - prefix_len(older, &is_gone)) as u64
    }

    /// Returns an id's bucket index and its fingerprint probe.
    #[inline]
    pub(super) fn locate(&self, id: EventId) -> (u32, u64) {
        let hash = self.seed.hash(id);
        // Scale the high bits of the hash to the bucket count. The low bits form the fingerprint.
        let bucket = (u128::from(hash) * self.buckets.len() as u128) >> 64;
        (bucket as u32, Word::probe(hash))
    }

    #[inline]
    pub(super) fn bucket(&self, number: u32) -> &Bucket {
        &self.buckets[number as usize]
    }

    /// Prefetches the cells that a claim must read, and returns whether there are any. Entries behind the floor
    /// are skipped, along with their overflow chains.
    #[inline(never)]
    pub(super) fn fetch_cells(&self, bucket: &Bucket, probe: u64) -> bool {
        let mut any = false;
        for word in &bucket.collect(probe).words {
            if (word.matches(probe) || word.has_overflow()) && self.arenas.liveness(*word) != Liveness::Dead {
                prefetch(self.cell_of(*word));
                any = true;
            }
        }
        any
    }

    /// Returns a cell by its table-wide number. Cells are numbered consecutively, one arena after another.
    #[inline]
    pub(super) fn cell(&self, number: u32) -> &Cell {
        &self.cells[number as usize]
    }

    #[inline]
    pub(super) fn cell_of(&self, word: Word) -> &Cell {
        self.cell(word.cell())
    }

    /// Returns whether the entry may still be live. If this returns `false`, all entries in its overflow chain are
    /// gone too.
    #[inline]
    pub(super) fn may_be_live(&self, word: Word) -> bool {
        if word.is_empty() {
            return false;
        }
        match self.arenas.liveness(word) {
            Liveness::Live => true,
            Liveness::Dead => false,
            Liveness::Unknown => self.cell_of(word).meta().lap() == word.lap(),
        }
    }

    /// Returns whether an entry with this metadata is still in effect, so that another event with the same id counts as
    /// a duplicate.
    #[inline]
    fn remembers(&self, meta: Meta, now_ns: u64) -> bool {
        match meta.state() {
            // Pending entries never expire, because two copies must not be in flight at once.
            State::Pending => true,
            State::Done | State::DeadLettered => !self.expired(meta, now_ns),
            State::Free | State::Released => false,
        }
    }

    /// Returns whether the entry has expired at `now_ns`.
    #[inline]
    pub(super) fn expired(&self, meta: Meta, now_ns: u64) -> bool {
        meta.is_older(now_ns, self.window_ticks)
    }

    fn find(&self, id: EventId, now_ns: u64) -> Option<(Word, Meta)> {
        let (bucket, probe) = self.locate(id);
        self.resolve(&self.bucket(bucket).collect(probe), id, probe, now_ns)
    }

    /// Finds the live entry for `id` among those reachable from `view`. Entries never move between slots' chains, so
    /// reading each slot once finds every entry that was already present.
    pub(super) fn resolve(&self, view: &BucketSnapshot, id: EventId, probe: u64, now_ns: u64) -> Option<(Word, Meta)> {
        let check = |word: Word| {
            let entry = self.cell_of(word).read(word.lap())?;
            (entry.id == id && self.remembers(entry.meta, now_ns)).then_some((word, entry.meta))
        };
        for word in &view.words {
            if word.matches(probe)
                && let Some(found) = check(*word)
            {
                return Some(found);
            }
        }
        for word in view.words.iter().filter(|word| word.has_overflow()) {
            let found = self.chain(*word).filter(|word| word.matches(probe)).find_map(check);
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// Iterates over the overflow chain of `word`, newest first, and stops at the first entry that is gone.
    fn chain(&self, mut word: Word) -> impl Iterator<Item = Word> {
        let mut left = CHAIN_MAX;
        std::iter::from_fn(move || {
            if left == 0 || !word.has_overflow() || !self.may_be_live(word) {
                return None;
            }
            left -= 1;
            word = self.cell_of(word).read(word.lap())?.next;
            self.may_be_live(word).then_some(word)
        })
    }

    /// Walks the chain that starts at `next`. Returns whether any entry is pending, and the number of live entries.
    pub(super) fn behind(&self, next: Word, now_ns: u64) -> (bool, u64) {
        let (mut pending, mut remembered) = (false, 0);
        if !self.may_be_live(next) {
            return (false, 0);
        }
        for word in std::iter::once(next).chain(self.chain(next)) {
            if let Some(entry) = self.cell_of(word).read(word.lap()) {
                pending |= entry.meta.state() == State::Pending;
                remembered += u64::from(self.remembers(entry.meta, now_ns));
            }
        }
        (pending, remembered)
    }

    /// Returns the overflow link for a new entry that overwrites `replaced`. The link points to the first entry in the
    /// old chain that may still be live. Also returns the number of unexpired entries that were skipped.
    ///
    /// Entries behind the floor are skipped unless they are pending, even if their cells have not been reused. A cell
    /// that links to a pending entry is not reused, so the chain would otherwise grow by one such cell on every lap.
    #[inline]
    pub(super) fn overflow_link(&self, replaced: Word, now_ns: u64) -> (Word, u64) {
        if replaced.is_empty() {
            return (Word::EMPTY, 0);
        }
        match self.arenas.liveness(replaced) {
            Liveness::Live => (replaced, 0),
            Liveness::Dead => (Word::EMPTY, 0),
            Liveness::Unknown => self.overflow_link_slow(replaced, now_ns),
        }
    }

    #[cold]
    fn overflow_link_slow(&self, replaced: Word, now_ns: u64) -> (Word, u64) {
        let mut unlinked = 0;
        for word in std::iter::once(replaced).chain(self.chain(replaced)) {
            let Some(entry) = self.cell_of(word).read(word.lap()) else {
                break;
            };
            if entry.meta.state() == State::Pending || self.arenas.liveness(word) == Liveness::Live {
                return (word, unlinked);
            }
            unlinked += u64::from(self.remembers(entry.meta, now_ns));
        }
        (Word::EMPTY, unlinked)
    }

    /// Returns whether a cell's entry is still reachable from its bucket. Only the cell's owner calls this.
    ///
    /// An unreachable entry never becomes reachable again, because a new word only links to entries that the replaced
    /// word linked to. Returns `true` if the bucket changes during the traversal.
    #[cold]
    pub(super) fn reachable(&self, cell: u32, entry: &Cell) -> bool {
        let lap = entry.meta().lap();
        let Some(id) = entry.read(lap).map(|entry| entry.id) else {
            return false;
        };
        let (bucket, probe) = self.locate(id);
        let bucket = self.bucket(bucket);
        let view = bucket.collect(probe);
        let leads_here = |word: Word| !word.is_empty() && word.cell() == cell && word.lap() == lap;
        view.words.iter().any(|word| leads_here(*word) || self.chain(*word).any(leads_here)) || !bucket.unchanged(&view)
    }

    #[inline]
    fn settle(&self, token: ClaimToken, state: State) {
        if token.is_remembered() {
            let word = token.word();
            self.cell_of(word).settle(word.lap(), state);
        }
    }
}
