//! Remembers the end of each long flow's last report. Some routers, such as Juniper's, send only the new bytes in each
//! record, but keep the start of the whole flow.
//!
//! - **Threads**: an input's agents share one table without a lock. The reports of one flow reach one agent. If two
//!   flows take the same entry at once, one or both are forgotten.
//! - **Overload**: a new flow replaces the least recently reported one in its bucket, whose next record then has no
//!   `delta_start`. Its bytes still count once. Running totals have [their own table](super::totals).

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64};

use eventstream_record::prefetch::prefetch;
use eventstream_record::time::SECOND_NS;
use serde::{Deserialize, Serialize};

use super::cache::Cache;
use super::layout::{Slot, Spans};
use super::rates::combine;
use super::totals::{Delta, identity};
use super::{Exporters, Flow, be32};

/// Shorter records skip the table.
const LONG_SECONDS: u32 = 10;
/// The furthest that a time can move between reports, because headers have only whole seconds.
const JITTER_MS: i32 = 1000;
const BUCKET_ENTRIES: usize = 4;
/// Number of flows that pass to the next run, and the greatest age of their last report. They bound a restart's time.
const SAVED_MAX: usize = 32_768;
const SAVED_AGE_SECONDS: u32 = 3600;

/// Rules out most short records with one subtraction, without converting their times.
#[derive(Clone, Copy, Debug)]
pub(super) struct DurationTest {
    /// The positions of four bytes of the start and of the end.
    positions: [u16; 2],
    difference_min: u32,
}

impl DurationTest {
    /// `spans` has the positions that all records share.
    pub(super) fn new(spans: &Spans, has_duration: bool) -> Self {
        let [start, end] = [Slot::Start, Slot::End].map(|slot| spans.range(slot as usize));
        let is_readable = start.len() >= 4 && end.len() >= 4;
        let (positions, difference_min) = match spans.time_elements {
            [22, 21] | [152, 153] if is_readable => ([start.end - 4, end.end - 4], 1000 * LONG_SECONDS),
            [150, 151] if is_readable => ([start.end - 4, end.end - 4], LONG_SECONDS),
            [154 | 156, 155 | 157] if is_readable => ([start.start, end.start], LONG_SECONDS),
            // No record passes if it has a single time, and otherwise all do.
            [start, end] => ([0, 0], u32::from(start == end || start.min(end) == 0 && !has_duration)),
        };
        Self { positions: positions.map(|position| position as u16), difference_min }
    }

    #[inline(always)]
    pub(super) fn may_be_long(self, record: &[u8]) -> bool {
        let word = |at: usize| be32(record, self.positions[at].into());
        word(0).zip(word(1)).is_some_and(|(start, end)| end.wrapping_sub(start) >= self.difference_min)
    }
}

/// The last report of a long flow, in the form in which it passes to the next run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LongFlow {
    key: u64,
    /// The lower half of the Unix time.
    start_ms: u32,
    end_ns: i64,
    arrival_seconds: u32,
    #[serde(default)]
    bytes: f32,
    /// The time since the end of the report that it continues, or 0.
    #[serde(default)]
    delta_ms: u32,
}

impl LongFlow {
    /// Returns whether a report of `bytes` that ends `gap_ms` after this one covers the same time. Juniper's ingress and
    /// egress records can be equal in all other fields. The short rest of a flow has far fewer bytes.
    fn is_parallel(&self, gap_ms: i64, bytes: f32) -> bool {
        let covered_ms =
            if self.delta_ms > 0 { self.delta_ms } else { short_ms(self.end_ns).wrapping_sub(self.start_ms) };
        let is_close = gap_ms.abs() < i64::from(1000 * LONG_SECONDS) - i64::from(JITTER_MS);
        is_close && (gap_ms <= i64::from(JITTER_MS) || bytes * covered_ms as f32 > 3.0 * self.bytes * gap_ms as f32)
    }
}

#[derive(Debug, Default)]
struct Entry {
    key: AtomicU64,
    start_ms: AtomicU32,
    end_ns: AtomicI64,
    arrival_seconds: AtomicU32,
    bytes: AtomicU32,
    delta_ms: AtomicU32,
}

impl Entry {
    fn load(&self) -> LongFlow {
        LongFlow {
            key: self.key.load(Relaxed),
            start_ms: self.start_ms.load(Relaxed),
            end_ns: self.end_ns.load(Relaxed),
            arrival_seconds: self.arrival_seconds.load(Relaxed),
            bytes: f32::from_bits(self.bytes.load(Relaxed)),
            delta_ms: self.delta_ms.load(Relaxed),
        }
    }

    fn store(&self, flow: LongFlow) {
        self.key.store(flow.key, Relaxed);
        self.bytes.store(flow.bytes.to_bits(), Relaxed);
        self.delta_ms.store(flow.delta_ms, Relaxed);
        self.start_ms.store(flow.start_ms, Relaxed);
        self.end_ns.store(flow.end_ns, Relaxed);
        self.arrival_seconds.store(flow.arrival_seconds, Relaxed);
    }
}

#[derive(Debug, Default)]
#[repr(align(128))]
struct Bucket([Entry; BUCKET_ENTRIES]);

#[derive(Debug)]
pub(super) struct LongFlows(Box<[Bucket]>);

impl LongFlows {
    pub(super) fn new(capacity: usize, saved: &[LongFlow]) -> Arc<Self> {
        let table = Self((0..capacity.div_ceil(BUCKET_ENTRIES).max(1)).map(|_| Default::default()).collect());
        saved.iter().for_each(|flow| _ = table.report(*flow));
        Arc::new(table)
    }

    /// Returns the longest of the recent flows, because their rates would be furthest off.
    pub(super) fn save(&self) -> Vec<LongFlow> {
        let mut flows =
            Vec::from_iter(self.0.iter().flat_map(|it| &it.0).map(Entry::load).filter(|flow| flow.key != 0));
        let newest_seconds = flows.iter().map(|flow| flow.arrival_seconds).max().unwrap_or(0);
        flows.retain(|flow| newest_seconds - flow.arrival_seconds <= SAVED_AGE_SECONDS);
        flows.sort_unstable_by_key(|flow| Reverse(short_ms(flow.end_ns).wrapping_sub(flow.start_ms)));
        flows.truncate(SAVED_MAX);
        flows
    }

    #[inline(always)]
    fn bucket(&self, key: u64) -> &[Entry; BUCKET_ENTRIES] {
        &self.0[(((key >> 32) * self.0.len() as u64) >> 32) as usize].0
    }

    /// Records a report, and returns the end of the previous one with the same start.
    #[inline(always)]
    fn report(&self, new: LongFlow) -> Option<i64> {
        let bucket = self.bucket(new.key);
        let mut finished = None;
        for entry in bucket.iter().filter(|entry| entry.key.load(Relaxed) == new.key) {
            let old = entry.load();
            if (-JITTER_MS..=JITTER_MS).contains(&(new.start_ms.wrapping_sub(old.start_ms) as i32)) {
                let gap_ms = new.end_ns.saturating_sub(old.end_ns) / 1_000_000;
                if old.is_parallel(gap_ms, new.bytes) {
                    let start_ns = old.end_ns.saturating_sub(i64::from(old.delta_ms) * 1_000_000);
                    return (old.delta_ms > 0 && start_ns < new.end_ns).then_some(start_ns);
                }
                // An overtaken record continues nothing.
                entry.store(LongFlow { delta_ms: gap_ms.try_into().ok()?, ..new });
                return Some(old.end_ns);
            }
            // A router that renews the start in each record needs only one entry for a flow.
            if new.start_ms.wrapping_sub(short_ms(old.end_ns)) as i32 >= -JITTER_MS {
                finished = Some(entry);
            }
        }
        finished.or_else(|| bucket.iter().min_by_key(|entry| entry.arrival_seconds.load(Relaxed)))?.store(new);
        None
    }
}

fn short_ms(time_ns: i64) -> u32 {
    (time_ns / 1_000_000) as u32
}

/// A report, and the table that it is for.
#[derive(Clone, Copy)]
pub(super) struct PreparedReport<'a>(&'a LongFlows, LongFlow);

impl PreparedReport<'_> {
    #[inline(always)]
    pub(super) fn prefetch(&self) {
        self.0.bucket(self.1.key).iter().step_by(2).for_each(prefetch);
    }

    #[inline(never)]
    pub(super) fn submit(self) -> Option<Delta> {
        Some(Delta { start_ns: Some(self.0.report(self.1)?), ..Delta::default() })
    }
}

impl Cache {
    /// Returns the start of a record's own traffic, if it continues an earlier one of the exporter at this index.
    #[inline(never)]
    pub(super) fn continue_flow(&self, exporter: usize, flow: &Flow<'_>) -> Option<Delta> {
        self.prepare_report(exporter, flow)?.submit()
    }

    /// Returns `None` for a short flow.
    #[inline(never)]
    pub(super) fn prepare_report(&self, exporter: usize, flow: &Flow<'_>) -> Option<PreparedReport<'_>> {
        let start_ns = flow.time_ns(Slot::Start)?;
        let end_ns = flow.time_ns(Slot::End)?;
        if end_ns.saturating_sub(start_ns) < i64::from(LONG_SECONDS) * SECOND_NS {
            return None;
        }
        let table = self.long_flows.get_or_init(|| {
            self.shared.with_store(|store| {
                Some(store.long_flows.get_or_insert_with(|| LongFlows::new(store.limits.max_flows, &[])).clone())
            })
        });
        let key = identity(flow, false, self.exporters[exporter].seed(), mix);
        // Records for different outputs cover the same time, so neither continues the other.
        let key = combine(key, flow.view.number(Slot::OutIf).unwrap_or(0));
        let arrival_seconds = (flow.header.arrival_ns / SECOND_NS) as u32;
        let bytes = flow.view.number(Slot::Bytes).unwrap_or(0) as f32;
        let report = LongFlow {
            key: combine(key, 0),
            start_ms: short_ms(start_ns),
            end_ns,
            arrival_seconds,
            bytes,
            delta_ms: 0,
        };
        Some(PreparedReport(table.as_ref()?, report))
    }
}

/// Adds a field to a hash. Saved flows depend on the result.
#[inline(always)]
fn mix(field: &[u8], key: u64) -> u64 {
    match *field {
        [a] => combine(key, a.into()),
        [a, b] => combine(key, u16::from_le_bytes([a, b]).into()),
        [a, b, c, d] => combine(key, u32::from_le_bytes([a, b, c, d]).into()),
        _ => xxhash_rust::xxh3::xxh3_64_with_seed(field, key),
    }
}

impl Exporters {
    /// Returns the last reports of the longest flows.
    pub fn long_flows(&self) -> Vec<LongFlow> {
        let table = self.lock().long_flows.clone();
        table.map(|table| table.save()).unwrap_or_default()
    }

    /// Continues the long flows of the previous run. Call it before any agent starts.
    pub fn restore_long_flows(&self, saved: &[LongFlow]) {
        let mut store = self.lock();
        store.long_flows = (!saved.is_empty()).then(|| LongFlows::new(store.limits.max_flows, saved));
    }
}
