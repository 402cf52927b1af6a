//! Remembers how much of each flow has been counted, for exporters that report the same bytes more than once.
//!
//! - **Threads**: an input's agents share one table without a lock. The reports of one flow come from one socket, so
//!   they reach one agent, and agents only compete for free entries.
//! - **Overload**: a new flow replaces a finished one, or else the least recently reported one in its bucket. If one
//!   sender has most of the bucket, that is one of its own. A report that may belong to a forgotten flow counts in full,
//!   is marked, and increments `FlowsRefused`.
//! - **Invariant**: a report is marked if a run that crashed may have counted more of its flow than the table shows.
//!
//! A flow is identified by its exporter, addresses, ports, protocol, direction and start time, and by its flow id or
//! else its interface, VLAN, VRF, type of service, prefixes, and segment id or top MPLS label. Without ports, its
//! application counts too. Its start may move by up to a second between reports. A new source port continues the flows
//! of an old one if it continues its sequence.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU16, AtomicU64};

use eventstream_record::prefetch::{prefetch, prefetch_start};
use eventstream_record::time::SECOND_NS;
use eventstream_record::vocabulary::Incomplete;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Flow;
use super::layout::{COUNTER_SLOTS, Slot};
use crate::counts::{Counter, Counts};

const BUCKET_ENTRIES: usize = 16;
/// The age that is assumed for a flow without a start time: the longest common active timeout.
const UNKNOWN_AGE_SECONDS: i64 = 1800;
/// The furthest that a flow's start can move between reports, and the same for flows without an end.
const JITTER_US: i64 = 1_000_000;
const ROUNDING_US: u64 = 10_000;
/// Starts share a bucket for 2^23 microseconds, or about 8 seconds.
const PERIOD_BITS: u32 = 23;
/// Set in an entry's stamp until the flow finishes, so that finished flows sort first.
const OPEN: u64 = 1 << 63;
/// The value of `firewallEvent` for a teardown.
const DELETED: u64 = 2;

/// The way in which a template's counters repeat earlier records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repetition {
    /// The marked counters run from the start of the flow.
    Totals([bool; 4]),
    /// Cisco ASA: updates have deltas, and the teardown has the total in the same elements.
    Teardown,
}

/// The new part of each counter that differs from the value as sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Delta {
    pub(super) counters: [Option<u64>; 4],
    /// The end of the previous report.
    pub(super) start_ns: Option<i64>,
    pub(super) incomplete: Option<Incomplete>,
}

impl Delta {
    /// A total that counts in full, although it may repeat an earlier one.
    const REPEATED: Self = Self { counters: [None; 4], start_ns: None, incomplete: Some(Incomplete::RepeatedTotal) };
}

/// An unfinished flow, in the form in which it passes to the next run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SavedFlow(u64, u64, [u64; 5]);

#[derive(Debug, Default)]
struct Bucket {
    keys: [AtomicU64; BUCKET_ENTRIES],
    /// [`OPEN`], the last report's arrival in units of two seconds, and its sequence number in the lower half.
    stamps: [AtomicU64; BUCKET_ENTRIES],
    /// The four counters, and the end of the last report.
    values: [[AtomicU64; 5]; BUCKET_ENTRIES],
    /// A hash of each flow's sender, or 0 until a restored flow is reported again.
    senders: [AtomicU16; BUCKET_ENTRIES],
    /// The highest stamp that was replaced.
    forgotten: AtomicU64,
}

impl Bucket {
    /// Fetches all but the values at once, instead of one cache line after the other.
    #[inline(always)]
    fn prefetch(&self) {
        for list in [&self.keys, &self.stamps] {
            prefetch_start(list, usize::MAX);
            prefetch(&list[BUCKET_ENTRIES - 1]);
        }
        prefetch(&self.senders);
        prefetch(&self.forgotten);
    }

    /// Returns the stamp and index of the entry that a new flow with this `stamp` replaces.
    fn victim(&self, stamp: u64) -> (u64, usize) {
        let stamps = self.stamps.iter().map(|stamp| stamp.load(Relaxed)).zip(0..);
        let oldest = stamps.clone().min().unwrap_or_default();
        if oldest.0 < (stamp | OPEN) - stamp_at(UNKNOWN_AGE_SECONDS) {
            return oldest;
        }
        let senders = self.senders.each_ref().map(|sender| sender.load(Relaxed));
        let has_most = |sender: &&u16| senders.iter().filter(|other| other == sender).count() > BUCKET_ENTRIES / 2;
        let largest = senders[..BUCKET_ENTRIES / 2].iter().find(has_most);
        stamps.filter(|(_, index)| Some(&senders[*index]) == largest).min().unwrap_or(oldest)
    }

    fn claim(&self, key: u64, stamp: u64) -> usize {
        loop {
            let (oldest, index) = self.victim(stamp);
            if self.stamps[index].compare_exchange(oldest, stamp, Relaxed, Relaxed).is_ok() {
                self.keys[index].store(key, Relaxed);
                self.forgotten.fetch_max(oldest, Relaxed);
                return index;
            }
        }
    }

    fn store(&self, index: usize, sender: u16, values: [u64; 5]) {
        self.senders[index].store(sender, Relaxed);
        self.values[index].iter().zip(values).for_each(|(word, value)| word.store(value, Relaxed));
    }

    fn load(&self, index: usize) -> [u64; 5] {
        self.values[index].each_ref().map(|word| word.load(Relaxed))
    }
}

#[derive(Debug)]
pub(super) struct FlowTable {
    buckets: Box<[Bucket]>,
    /// Reports until this time may have been counted by an earlier run, and be missing from the table.
    lost_ns: Option<i64>,
    /// The Unix time of the last report in seconds, or 0.
    pub(super) reported_seconds: AtomicI64,
}

impl FlowTable {
    pub(super) fn new(capacity: usize, saved: &[SavedFlow], lost_ns: Option<i64>) -> Self {
        let buckets = (0..capacity.div_ceil(BUCKET_ENTRIES).max(1)).map(|_| Bucket::default()).collect();
        let table = Self { buckets, lost_ns, reported_seconds: AtomicI64::new(0) };
        for &SavedFlow(key, stamp, values) in saved {
            let bucket = table.bucket(key);
            bucket.store(bucket.claim(key, stamp), 0, values);
        }
        table
    }

    pub(super) fn save(&self) -> Vec<SavedFlow> {
        let entries = self.buckets.iter().flat_map(|bucket| {
            (0..BUCKET_ENTRIES)
                .map(|at| SavedFlow(bucket.keys[at].load(Relaxed), bucket.stamps[at].load(Relaxed), bucket.load(at)))
        });
        entries.filter(|flow| flow.1 & OPEN != 0).collect()
    }

    fn bucket(&self, key: u64) -> &Bucket {
        &self.buckets[(((key >> 32) * self.buckets.len() as u64) >> 32) as usize]
    }

    /// Finds an earlier report of a flow whose start has moved, as it does if the exporter derives it from its uptime.
    fn find_similar(
        &self,
        identity: u64,
        start_us: i64,
        has_id: bool,
        stamp: u64,
        values: [u64; 5],
    ) -> Option<(&Bucket, usize)> {
        let continues = |old_stamp: u64, old: [u64; 5], shift_us| {
            // Flows that are reported together are different ones, and so are those that follow each other.
            let is_later = old_stamp & OPEN != 0 && (stamp | OPEN) >> 32 > (old_stamp >> 32) + 1;
            let overlaps = if old[4] == 0 { shift_us <= ROUNDING_US } else { start_us < old[4] as i64 / 1000 };
            // The id of a finished flow may be used again.
            let is_same = has_id && (old_stamp & OPEN != 0 || overlaps);
            is_same || is_later && overlaps && (0..5).all(|at| values[at] >= old[at])
        };
        let search = |period_us| {
            let key = timed_key(identity, period_us, start_us);
            let bucket = self.bucket(key);
            let shifts = bucket.keys.iter().map(|known| known.load(Relaxed).abs_diff(key)).zip(0..);
            let near = shifts.filter(|&(shift_us, at): &(u64, usize)| {
                shift_us <= JITTER_US as u64 && continues(bucket.stamps[at].load(Relaxed), bucket.load(at), shift_us)
            });
            near.min().map(|(_, at)| (bucket, at))
        };
        let (first_us, last_us) = (start_us - JITTER_US, start_us + JITTER_US);
        search(first_us)
            .or_else(|| (first_us >> PERIOD_BITS != last_us >> PERIOD_BITS).then_some(last_us).and_then(search))
    }

    /// Records a report, and returns its new part if the flow is known, and any doubt about that. `seed` identifies the exporter.
    #[inline(never)]
    pub(super) fn report(
        &self,
        flow: &Flow<'_>,
        repetition: Repetition,
        seed: u64,
        now_ns: i64,
        counts: &mut Counts,
    ) -> Option<Delta> {
        let (view, number) = (flow.view, flow.header.sequence);
        let sender = xxh3_64_with_seed(&flow.header.key.source.0.to_le_bytes(), 0) as u16 | 1;
        let now_seconds = now_ns / SECOND_NS;
        // Rare writes keep the cache line shared between agents.
        if self.reported_seconds.load(Relaxed) != now_seconds {
            self.reported_seconds.store(now_seconds, Relaxed);
        }
        let has_start = matches!(view.spans.time_element(Slot::Start), 22 | 150..=156);
        let is_identified = has_start || view.spans.has(Slot::FlowId);
        let is_teardown = view.number(Slot::FirewallEvent) == Some(DELETED);
        // Reason 2 is the active timeout.
        let is_last = is_teardown || matches!(view.number(Slot::EndReason), Some(1 | 3..=5));
        let stamp = stamp_at(now_seconds) | u64::from(number) | if is_last { 0 } else { OPEN };
        let sent = COUNTER_SLOTS.map(|slot| view.number(slot).unwrap_or(0));
        let end_ns = flow.time_ns(Slot::End).unwrap_or(0);
        let mut values = [sent[0], sent[1], sent[2], sent[3], end_ns as u64];

        let has_wall_start = has_start && view.spans.time_element(Slot::Start) != 22;
        let start_us = has_wall_start.then(|| flow.time_ns(Slot::Start)).flatten().map(|start_ns| start_ns / 1000);
        let identity = identity(flow, has_start && start_us.is_none(), seed, xxh3_64_with_seed);
        let key = start_us.map_or(identity, |start_us| timed_key(identity, start_us, start_us));
        let bucket = self.bucket(key);
        bucket.prefetch();
        let exact = bucket.keys.iter().position(|known| known.load(Relaxed) == key).map(|index| (bucket, index));
        let similar = || self.find_similar(identity, start_us?, view.number(Slot::FlowId) > Some(0), stamp, values);
        // The start on this host's clock.
        let start_seconds = || {
            let start_ns = flow.time_ns(Slot::Start).filter(|_| has_start);
            now_seconds - start_ns.map_or(UNKNOWN_AGE_SECONDS, |ns| flow.header.export_ms / 1000 - ns / SECOND_NS)
        };
        let has_total = repetition != Repetition::Teardown || is_teardown;
        let may_be_lost = || has_total && self.lost_ns.is_some_and(|lost_ns| start_seconds() <= lost_ns / SECOND_NS);
        let Some((bucket, index)) = exact.or_else(similar) else {
            let forgotten = bucket.forgotten.load(Relaxed);
            let doubt = match forgotten & OPEN != 0 && forgotten >= OPEN | stamp_at(start_seconds()) {
                true => Some(Counter::FlowsRefused),
                false => may_be_lost().then_some(Counter::FlowsBeforeCrash),
            };
            doubt.into_iter().for_each(|counter| counts.count(counter));
            if !is_last || bucket.stamps.iter().any(|stamp| stamp.load(Relaxed) & OPEN == 0) {
                bucket.store(bucket.claim(key, stamp), sender, values);
            }
            return (doubt.is_some() && has_total).then_some(Delta::REPEATED);
        };

        let (old_stamp, old) = (bucket.stamps[index].load(Relaxed), bucket.load(index));
        let (is_open, old_end_ns) = (old_stamp & OPEN != 0, old[4] as i64);
        let behind = (old_stamp as u32).wrapping_sub(number);
        let is_late = if end_ns == old_end_ns { (1..1 << 16).contains(&behind) } else { end_ns < old_end_ns };
        // A counter of four bytes wraps within a large transfer.
        let growth = |at: usize| {
            let wrapped = (sent[at] as u32).wrapping_sub(old[at] as u32);
            let is_short = view.spans.range(COUNTER_SLOTS[at] as usize).len() == 4;
            sent[at].checked_sub(old[at]).or((is_identified && is_short && wrapped < 1 << 31).then_some(wrapped.into()))
        };
        // A calculated start is too inexact for the key, but it shows a flow that began after the last report.
        let has_calculated_start = matches!(view.spans.time_element(Slot::Start), 0 | 158);
        let is_successor = || {
            let start_ns = flow.time_ns(Slot::Start).unwrap_or(0);
            old_end_ns > 0 && start_ns.saturating_sub(old_end_ns) > SECOND_NS
        };
        let each = |new: &dyn Fn(usize) -> u64| Some([0, 1, 2, 3].map(new));
        let (new, is_current) = match repetition {
            Repetition::Teardown if is_open && is_teardown => (each(&|at| growth(at).unwrap_or(0)), true),
            Repetition::Teardown if is_open => {
                (0..4).for_each(|at| values[at] = old[at].saturating_add(sent[at]));
                (Some(sent), true)
            }
            Repetition::Teardown if is_late || is_identified && behind == 0 => (Some([0; 4]), false),
            Repetition::Totals(_) if !is_identified && has_calculated_start && is_successor() => (None, true),
            Repetition::Totals(marks) if is_late && (0..4).all(|at| !marks[at] || sent[at] <= old[at]) => {
                (each(&|at| if marks[at] { 0 } else { sent[at] }), false)
            }
            Repetition::Totals(marks)
                if (is_open || has_start) && (0..4).all(|at| !marks[at] || growth(at).is_some()) =>
            {
                (each(&|at| growth(at).filter(|_| marks[at]).unwrap_or(sent[at])), true)
            }
            // Another flow has taken over the key.
            _ => (None, true),
        };
        let is_repeated = match repetition {
            // Later updates do not make up for a lost one.
            Repetition::Teardown => is_open && may_be_lost(),
            Repetition::Totals(_) => {
                self.lost_ns.is_some_and(|lost_ns| (old_stamp & !OPEN) >> 32 <= stamp_at(lost_ns / SECOND_NS) >> 32)
                    && bucket.senders[index].load(Relaxed) == 0
            }
        };
        counts.add(Counter::FlowsBeforeCrash, is_repeated.into());
        if is_current {
            bucket.stamps[index].store(stamp, Relaxed);
            bucket.store(index, sender, values);
        }
        let Some(new) = new else { return is_repeated.then_some(Delta::REPEATED) };
        Some(Delta {
            counters: std::array::from_fn(|at| (new[at] != sent[at]).then_some(new[at])),
            start_ns: (1..=end_ns).contains(&old_end_ns).then_some(old_end_ns),
            incomplete: is_repeated.then_some(Incomplete::RepeatedTotal),
        })
    }
}

fn stamp_at(seconds: i64) -> u64 {
    (seconds.max(0) as u64 / 2) << 32
}

/// Adds a start to a key. Within the period around `period_us`, keys are as far apart as their starts.
fn timed_key(identity: u64, period_us: i64, start_us: i64) -> u64 {
    xxh3_64_with_seed(&(period_us >> PERIOD_BITS).to_le_bytes(), identity).wrapping_add_signed(start_us)
}

/// Hashes the fields that identify a flow. Saved flows depend on the result.
#[inline(always)]
pub(super) fn identity(flow: &Flow<'_>, has_start: bool, seed: u64, mix: impl Fn(&[u8], u64) -> u64) -> u64 {
    use Slot::*;
    let view = flow.view;
    let mut key = seed;
    // Unlike a loop, this tests each absent slot with one comparison.
    macro_rules! add {
        ($($slot:expr),*) => {
            $(if view.spans.has($slot) {
                key = view.at($slot as usize).map_or(key, |field| mix(field, key));
            })*
        };
    }
    add!(Src4, Dst4, Src6, Dst6, SrcPort, DstPort, Protocol, Direction, Exporter, FlowId);
    if has_start {
        add!(Start);
    }
    if !view.spans.has(FlowId) {
        let interface = if view.number(Direction) == Some(1) { OutIf } else { InIf };
        add!(interface, Vlan, Vrf, Tos, Dscp, IcmpTypeCode, Icmp6TypeCode, IcmpType, Icmp6Type, Point, Meter);
        add!(SrcPrefix, DstPrefix, Segment);
    }
    if !view.spans.has(FlowId) && !view.spans.has(SrcPort) {
        add!(Application);
    }
    if !view.spans.has(Src4) && !view.spans.has(Src6) {
        add!(SrcMac, DstMac, SrcAs, DstAs, OutIf, NextHop4, NextHop6);
    }
    key.max(1)
}
