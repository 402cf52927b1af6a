//! Benchmarks id insertion (claims) in a deduplication table that holds 10 million ids. One in ten claims repeats an id
//! from the newer half of the table.
//!
//! In the cases with expiry, every table is full, and one id expires for each new id. Our table expires ids based on
//! the timestamp passed to each claim. It must also mark each successful claim as finished, which the baseline map does
//! not need to do.
//!
//! In the cases without expiry, the tables start at the same size and grow with each round. Memory use is the heap size
//! after the table has been filled.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use eventstream_core::dedup::{Claim, ClaimToken, DedupConfig, DedupTable, Delivery, EventId, IdKey};

use crate::case::{Case, Comparison, Fact, Made, Round, Scale};
use crate::ids::{BATCH, Batch, Plan, Stream};
use crate::machine;
use crate::maps::MapClaims;
use crate::transfer::wait_until;

/// Combined memory use per id of all candidates in a case, with a margin.
const BYTES_PER_ID: u64 = 500;
/// Deduplication window. With 10 million ids, it corresponds to about 170,000 events per second.
const WINDOW_NS: u64 = 60_000_000_000;
const UPKEEP_INTERVAL_NS: u64 = 100_000_000;
const NAMES: &[&str] = &["ours", "scc", "ours, one by one"];
const NAMES_NO_EXPIRY: &[&str] = &["ours without expiry", "scc", "ours with expiry"];
/// Position of the baseline map in the lists of candidate names. `LAST` is the position of the second variant of our
/// table.
const MAP: usize = 1;
const LAST: usize = 2;

/// A per-thread handle to a deduplication table.
pub trait Claims: Send {
    /// Claims up to [`BATCH`] ids and returns the number of successful claims.
    fn claim(&mut self, ids: &[EventId], now_ns: u64) -> u64;
    /// Checks the table's invariants between rounds.
    fn check(&self) {}
}

struct Ours {
    table: Arc<DedupTable>,
    keys: Vec<IdKey>,
    tokens: Vec<ClaimToken>,
    single: bool,
    /// The time of the next upkeep, which the first thread does as part of its work.
    upkeep_ns: u64,
}

impl Ours {
    /// Creates a table, and returns one handle per thread.
    fn handles(plan: Plan, window_ns: u64, single: bool) -> Vec<Self> {
        let table = DedupTable::new(DedupConfig::unlimited(window_ns));
        let upkeep_times = (0..plan.threads).map(|thread| if thread == 0 { 0 } else { u64::MAX });
        upkeep_times
            .map(|upkeep_ns| Self {
                table: table.clone(),
                keys: Vec::new(),
                tokens: Vec::with_capacity(BATCH),
                single,
                upkeep_ns,
            })
            .collect()
    }
}

impl Claims for Ours {
    #[inline]
    fn claim(&mut self, ids: &[EventId], now_ns: u64) -> u64 {
        let Self { table, keys, tokens, .. } = self;
        if now_ns >= self.upkeep_ns {
            self.upkeep_ns = now_ns + UPKEEP_INTERVAL_NS;
            table.maintain(now_ns);
        }
        keys.clear();
        keys.extend(ids.iter().map(|id| IdKey::global(id.0)));
        let mut keep = |claim| {
            if let Claim::Won(token) = claim {
                tokens.push(token);
            }
        };
        if self.single {
            keys.iter().for_each(|key| keep(table.claim(*key, Delivery::Other, now_ns)));
        } else {
            table.claim_each(keys, |_| Delivery::Other, now_ns, |_, claim| keep(claim));
        }
        let won = tokens.len() as u64;
        tokens.drain(..).for_each(|token| table.finish(token));
        won
    }

    fn check(&self) {
        let stats = self.table.ids().stats();
        assert_eq!((stats.evicted_early, stats.unremembered), (0, 0), "ids were evicted before the window expired");
    }
}

/// One candidate's table handles, each paired with the ids that its thread will claim.
struct DedupBench<C> {
    handles: Vec<(C, Stream)>,
    each: usize,
}

impl<C: Claims> DedupBench<C> {
    /// Builds a table with `make` and fills it. Also returns the heap usage, in bytes.
    fn filled(plan: Plan, each: usize, make: impl FnOnce() -> Vec<C>) -> (Self, u64) {
        let before = machine::heap_bytes();
        let streams = (0..plan.threads).map(|thread| Stream::new(plan, thread));
        let mut handles: Vec<_> = make().into_iter().zip(streams).collect();
        thread::scope(|scope| {
            for (index, (claims, stream)) in handles.iter_mut().enumerate() {
                scope.spawn(move || {
                    machine::pin_producer(index);
                    while stream.next() < plan.remembered_each() {
                        let batch = stream.fresh();
                        let won = claims.claim(&batch.ids, batch.now_ns);
                        assert_eq!(won, BATCH as u64, "a new id was reported as a duplicate");
                    }
                });
            }
        });
        let bytes = machine::heap_bytes().saturating_sub(before);
        (Self { handles, each }, bytes)
    }

    fn round(&mut self) -> Round {
        let each = self.each;
        let common = self.handles.iter().map(|(_, stream)| stream.next()).min().unwrap_or_default();
        let work = self.handles.iter_mut().map(|(claims, stream)| {
            let (batches, fresh) = stream.mixed(each, common);
            (claims, batches, fresh)
        });
        let mut work: Vec<_> = work.collect();
        let operations = (work.len() * (each / BATCH * BATCH)) as u64;
        let mut here = work.pop();
        let others = work.len();
        let ready = AtomicUsize::new(0);
        machine::pin_consumer();
        let time = thread::scope(|scope| {
            let ready = &ready;
            let spawned: Vec<_> = (work.into_iter().enumerate())
                .map(|(index, (claims, batches, fresh))| {
                    scope.spawn(move || {
                        machine::pin_producer(index);
                        ready.fetch_add(1, Ordering::Relaxed);
                        wait_until(|| ready.load(Ordering::Relaxed) == others + 1);
                        claim_all(claims, &batches, fresh)
                    })
                })
                .collect();
            wait_until(|| ready.load(Ordering::Relaxed) == others);
            let started = Instant::now();
            ready.fetch_add(1, Ordering::Relaxed);
            let ended = here.as_mut().map(|(claims, batches, fresh)| claim_all(*claims, batches, *fresh));
            let handles = spawned.into_iter().map(|thread| thread.join().expect("a claiming thread panicked"));
            handles.chain(ended).max().unwrap_or(started) - started
        });
        self.handles.iter().for_each(|(claims, _)| claims.check());
        Round { operations, time }
    }
}

#[inline(never)]
fn claim_all<C: Claims>(claims: &mut C, batches: &[Batch], fresh: u64) -> Instant {
    let won: u64 = batches.iter().map(|batch| claims.claim(&batch.ids, batch.now_ns)).sum();
    let ended = Instant::now();
    assert_eq!(won, fresh, "exactly the new ids should be claimed successfully");
    ended
}

fn candidate<C: Claims + 'static>(plan: Plan, each: usize, make: impl FnOnce() -> Vec<C>) -> Made {
    let (mut bench, bytes) = DedupBench::filled(plan, each, make);
    let memory = Fact { metric: "memory", unit: "B/id", value: bytes as f64 / plan.remembered as f64 };
    Made { run: Box::new(move || bench.round()), facts: vec![memory] }
}

/// Returns the memory required by the largest case, in bytes.
pub fn bytes_needed(scale: Scale) -> u64 {
    remembered(scale) * BYTES_PER_ID
}

fn remembered(scale: Scale) -> u64 {
    scale.pick(10_000_000, 1_000_000, 20_000)
}

pub fn cases(scale: Scale) -> Vec<Case> {
    let one = Plan { threads: 1, remembered: remembered(scale), window_ns: WINDOW_NS };
    let two = Plan { threads: 2, ..one };
    let claims = scale.pick(512, 512, 20) * BATCH;
    // Criterion takes one extra sample to warm up, and possibly a few more in a quick run.
    let growth = ((scale.samples() + 6) * claims) as u64;
    vec![
        expiring(one, claims, ["dedup_1t_10pct_dup", "dedup_1t_10pct_dup_single"]),
        expiring(two, claims / 2, ["dedup_2t_10pct_dup", "dedup_2t_10pct_dup_single"]),
        growing(one, claims, growth, ["dedup_1t_10pct_dup_no_expiry", "dedup_1t_expiry_cost"]),
        growing(two, claims / 2, growth, ["dedup_2t_10pct_dup_no_expiry", "dedup_2t_expiry_cost"]),
    ]
}

fn expiring(plan: Plan, each: usize, names: [&'static str; 2]) -> Case {
    let make = move || {
        let ours = |single| candidate(plan, each, || Ours::handles(plan, plan.window_ns, single));
        // Report memory only for the batched variant.
        let single = Made { facts: Vec::new(), ..ours(true) };
        let window = Some(plan.window_ns);
        vec![ours(false), map(plan, each, plan.remembered, window), single]
    };
    Case::new(names[0], NAMES, make).with_comparisons(vec![
        Comparison { case: names[0], ours: 0, baselines: vec![MAP] },
        Comparison { case: names[1], ours: LAST, baselines: vec![MAP] },
    ])
}

fn growing(plan: Plan, each: usize, growth: u64, names: [&'static str; 2]) -> Case {
    let make = move || {
        let ours = |window_ns| candidate(plan, each, || Ours::handles(plan, window_ns, false));
        let made = [ours(100 * plan.window_ns), map(plan, each, plan.remembered + growth, None), ours(plan.window_ns)];
        // Omit memory use, which is not meaningful for tables with spare capacity.
        made.into_iter().map(|made| Made { facts: Vec::new(), ..made }).collect()
    };
    Case::new(names[0], NAMES_NO_EXPIRY, make).with_comparisons(vec![
        Comparison { case: names[0], ours: 0, baselines: vec![MAP] },
        Comparison { case: names[1], ours: LAST, baselines: vec![0] },
    ])
}

fn map(plan: Plan, each: usize, remembered: u64, window_ns: Option<u64>) -> Made {
    candidate(plan, each, || MapClaims::new(plan.threads as usize, remembered as usize, window_ns))
}
