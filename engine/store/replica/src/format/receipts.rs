//! Receipts, which record the forwarded events without ids that the log contains.
//!
//! A forwarding node numbers these events consecutively within each of its runs. The leader appends a receipt with
//! their numbers directly before the entry that contains them. The receipt takes effect only together with that entry.
//! If a new leader replaces the entry, the first entry of its term cancels the receipt.
//!
//! A receipt is the payload of an [empty](Kind::Empty) entry.
//!
//! - **Invariant**: the table may forget an event, which can cause a duplicate. It never contains an event that is
//!   neither logged nor acknowledged, which would cause a loss.

use std::ops::Range;

use super::Kind;
use super::fields::{Fields, put_u32, put_u64, seal, unseal};
use crate::safeguard::{Safeguard, is_enabled};

const VERSION: u8 = 1;
/// Number of runs remembered per node. Only the latest one resends, but batches of earlier ones may be in transit.
const RUNS_PER_NODE: usize = 4;
/// Limits for the whole table, which keep it below 36 KiB, so that it fits in a snapshot. A run needs more than one
/// range only if the handler rejects or retries events.
const RUNS_MAX: usize = 64;
const RANGES_MAX: usize = 2048;

/// Consecutively numbered events from one run of a forwarding node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sequence {
    pub node: u64,
    /// A random number that the node chooses when its process starts.
    pub run: u64,
    pub first: u64,
    pub count: u32,
    /// The node has received responses for all events below this number, and will not resend them.
    pub acknowledged: u64,
}

impl Sequence {
    /// Returns the sequence that consists of only the event at `index`.
    pub fn event(self, index: u32) -> Self {
        Self { first: self.first.saturating_add(index.into()), count: 1, ..self }
    }

    fn end(&self) -> u64 {
        self.first.saturating_add(self.count.into())
    }
}

/// The numbered events in one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Receipt(Vec<Sequence>);

impl FromIterator<Sequence> for Receipt {
    fn from_iter<I: IntoIterator<Item = Sequence>>(sequences: I) -> Self {
        let mut merged: Vec<Sequence> = Vec::new();
        for next in sequences {
            match merged.last_mut() {
                Some(last) if (last.node, last.run, last.end()) == (next.node, next.run, next.first) => {
                    last.count += next.count;
                    last.acknowledged = last.acknowledged.max(next.acknowledged);
                }
                _ => merged.push(next),
            }
        }
        Self(merged)
    }
}

impl Receipt {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Encodes the receipt with its own checksum, because an entry that is marked as lost is still applied.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        for Sequence { node, run, first, count, acknowledged } in &self.0 {
            [node, run, first, acknowledged].into_iter().for_each(|number| put_u64(&mut bytes, *number));
            put_u32(&mut bytes, *count);
        }
        seal(bytes)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut fields, mut sequences) = (unseal(bytes)?, Vec::new());
        fields.u8().filter(|version| *version == VERSION)?;
        while !fields.0.is_empty() {
            let [node, run, first, acknowledged] = [fields.u64()?, fields.u64()?, fields.u64()?, fields.u64()?];
            sequences.push(Sequence { node, run, first, count: fields.u32()?, acknowledged });
        }
        Some(Self(sequences))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Run {
    node: u64,
    id: u64,
    /// The numbers that must not be logged again, as ascending ranges that do not touch.
    ranges: Vec<Range<u64>>,
}

impl Run {
    fn insert(&mut self, new: Range<u64>) {
        if new.is_empty() {
            return;
        }
        let from = self.ranges.partition_point(|range| range.end < new.start);
        let until = self.ranges.partition_point(|range| range.start <= new.end);
        let merged =
            self.ranges.drain(from..until).fold(new, |all, one| all.start.min(one.start)..all.end.max(one.end));
        self.ranges.insert(from, merged);
    }
}

/// The table that results from all receipts up to some entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Receipts {
    /// Whether the log has ever contained a receipt.
    pub are_enabled: bool,
    /// The runs, with the most recently active one last.
    runs: Vec<Run>,
    /// The receipt in the last entry, and that entry's index. A version before 0.5.0 stored the table without
    /// updating it, so the index may be out of date.
    pending: Option<(u64, Receipt)>,
}

impl Receipts {
    pub(super) fn apply(&mut self, index: u64, kind: Kind, payload: &[u8]) {
        if let Some((_, receipt)) = self.pending.take().filter(|(at, _)| at + 1 == index)
            && (kind.has_events() || !is_enabled(Safeguard::ReceiptsNeedTheirEvents))
        {
            self.add(&receipt);
        }
        if kind == Kind::Empty {
            self.pending = Receipt::decode(payload).map(|receipt| (index, receipt));
            self.are_enabled |= self.pending.is_some();
        }
    }

    /// Returns whether the table contains any of these events.
    pub fn contain(&self, events: &Sequence) -> bool {
        let run = self.runs.iter().rfind(|run| (run.node, run.id) == (events.node, events.run));
        let next = run.and_then(|run| run.ranges.get(run.ranges.partition_point(|range| range.end <= events.first)));
        next.is_some_and(|range| range.start < events.end()) && is_enabled(Safeguard::ReceiptsAreChecked)
    }

    /// Returns whether a receipt lists an event twice, or one that is already in the table.
    pub fn conflict_with(&self, receipt: &Receipt) -> bool {
        let mut own = Self::default();
        receipt.0.iter().any(|events| {
            let is_repeated = self.contain(events) || own.contain(events);
            own.insert(&Sequence { acknowledged: 0, ..*events });
            is_repeated
        })
    }

    pub fn add(&mut self, receipt: &Receipt) {
        self.are_enabled = true;
        receipt.0.iter().for_each(|events| self.insert(events));
    }

    fn insert(&mut self, events: &Sequence) {
        let (node, id) = (events.node, events.run);
        let known = self.runs.iter().rposition(|run| (run.node, run.id) == (node, id));
        let mut run = known.map_or(Run { node, id, ranges: Vec::new() }, |at| self.runs.remove(at));
        run.insert(0..events.acknowledged);
        run.insert(events.first..events.end());
        self.runs.push(run);
        let surplus = (0..self.runs.len()).rev().filter(|at| self.runs[*at].node == node).nth(RUNS_PER_NODE);
        if let Some(at) = surplus.or((self.runs.len() > RUNS_MAX).then_some(0)) {
            self.runs.remove(at);
        }
        while self.runs.iter().map(|run| run.ranges.len()).sum::<usize>() > RANGES_MAX
            && let Some(largest) = self.runs.iter_mut().max_by_key(|run| run.ranges.len())
        {
            // Keep the first range, which covers all acknowledged events.
            largest.ranges.remove(1);
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        put_u32(&mut bytes, self.runs.len() as u32);
        for run in &self.runs {
            let bounds = run.ranges.iter().flat_map(|range| [range.start, range.end]);
            let numbers = [run.node, run.id, run.ranges.len() as u64].into_iter().chain(bounds);
            numbers.for_each(|number| put_u64(&mut bytes, number));
        }
        if let Some((index, receipt)) = &self.pending {
            put_u64(&mut bytes, *index);
            bytes.extend_from_slice(&receipt.encode());
        }
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut fields, mut runs) = (Fields(bytes), Vec::new());
        fields.u8().filter(|version| *version == VERSION)?;
        for _ in 0..fields.u32()? {
            let (node, id) = (fields.u64()?, fields.u64()?);
            let ranges = (0..fields.u64()?).map(|_| Some(fields.u64()?..fields.u64()?)).collect::<Option<_>>()?;
            runs.push(Run { node, id, ranges });
        }
        Some(Self { are_enabled: true, runs, pending: fields.u64().zip(Receipt::decode(fields.0)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(first: u64) -> Sequence {
        Sequence { node: 1, run: 7, first, count: 1, acknowledged: 0 }
    }

    fn receipt(numbers: &[u64]) -> Receipt {
        numbers.iter().copied().map(event).collect()
    }

    #[test]
    fn a_receipt_counts_only_if_its_events_follow_directly() {
        for (index, kind, counts) in [(6, Kind::Events, true), (6, Kind::Empty, false), (9, Kind::Events, false)] {
            let mut table = Receipts::default();
            table.apply(5, Kind::Empty, &receipt(&[3, 0, 1]).encode());
            let mut table = Receipts::decode(&table.encode()).unwrap();
            table.apply(index, kind, &[]);
            let found = [0, 1, 2, 3, 4].map(|number| table.contain(&event(number)));
            assert_eq!(found, [counts, counts, false, counts, false]);
            assert!(!table.contain(&Sequence { run: 8, ..event(0) }));
            assert_eq!(table.conflict_with(&receipt(&[2, 3, 4])), counts);
            assert!(table.conflict_with(&receipt(&[8, 9, 8])));
        }
    }

    #[test]
    fn the_table_is_bounded_and_a_restarting_node_evicts_no_other() {
        let mut table = Receipts::default();
        (0..5000).for_each(|number| table.insert(&event(2 * number)));
        (0..100).for_each(|run| table.insert(&Sequence { node: 2, run, ..event(0) }));
        assert!(table.contain(&event(9998)) && (0..5000).all(|number| !table.contain(&event(2 * number + 1))));
        assert!(table.encode().len() < 36 << 10);
        table.insert(&Sequence { acknowledged: 10_000, ..event(10_000) });
        assert!(table.encode().len() < 256);
        (3..200).for_each(|node| table.insert(&Sequence { node, ..event(0) }));
        assert_eq!(table.runs.len(), RUNS_MAX);
    }
}
