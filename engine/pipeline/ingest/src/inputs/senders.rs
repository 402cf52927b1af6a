//! Connects the inputs with their [senders](eventstream_collect::senders): counts datagrams, and carries the lists to
//! the next run.

use eventstream_collect::decoding::{InputIdentity, unix_now_ns};
use eventstream_collect::senders::{Loss, SavedList, SenderRun, SenderTable};
use eventstream_core::memory::Peer;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{SenderCounts, filled};
use serde::{Deserialize, Serialize};

use super::{Destination, InputCell, InputEntry, InputReader, InputTable};

/// The senders of one input, in the form in which they pass to the next run.
#[derive(Serialize, Deserialize)]
pub struct CarriedSenders {
    input: InputIdentity,
    list: SavedList,
}

impl InputEntry {
    pub fn sender_counts(&self) -> SenderCounts {
        let largest = self.totals.decoding.get().map(|state| state.largest_senders()).unwrap_or_default();
        filled!(SenderCounts {
            input: self.input.name.to_string(),
            largest,
            ..self.totals.senders.list().counts().clone()
        })
    }

    pub(crate) fn sender_table(&self) -> &SenderTable {
        &self.totals.senders.table
    }
}

impl InputTable {
    pub fn carry_senders_out(&self) -> Vec<CarriedSenders> {
        let carry = |entry: &InputEntry| CarriedSenders {
            input: InputIdentity::of(&entry.input),
            list: entry.totals.senders.list().save(),
        };
        self.configured().iter().map(carry).collect()
    }

    #[inline(never)]
    fn count_run(&self, cell: &InputCell, run: SenderRun) {
        if let Some(entry) = self.entries.get(run.input as usize) {
            entry.sender_table().count_run(run, cell.decoding.unix_ns(run.last_ns));
        }
    }
}

impl InputCell {
    /// Restores the senders of the inputs that have none yet. Call this before the ingest agents start.
    pub fn carry_senders_in(&self, mut carried: Vec<CarriedSenders>) {
        let table = self.load();
        let old: Vec<_> = carried.iter().map(|carried| carried.input.clone()).collect();
        let new: Vec<_> = table.configured().iter().map(|entry| InputIdentity::of(&entry.input)).collect();
        for (entry, before) in table.configured().iter().zip(InputIdentity::predecessors(&old, &new)) {
            let mut list = entry.totals.senders.list();
            if let Some(before) = before.filter(|_| list.version == 0) {
                list.restore(std::mem::take(&mut carried[before].list), entry.sender_table(), unix_now_ns());
            }
        }
    }

    /// Counts events that a dispatcher has shed.
    pub fn count_shed(&self, SenderRun { address, count, input, .. }: SenderRun) {
        if let Some(entry) = self.current.load().entries.get(input as usize) {
            entry.sender_table().lose(&address.to_le_bytes(), Loss::Shed, count.into());
        }
    }
}

impl InputReader {
    /// Counts a message of an input without a decoder. `address` is a little-endian integer.
    #[inline(always)]
    pub(crate) fn count_sender(&mut self, index: usize, address: u128, now: Nanos) {
        self.recent.count(index, address, 1, now, |run| self.table.count_run(&self.cell, run));
    }

    #[cold]
    pub(crate) fn count_invalid(&self, index: usize, peer: &Peer, now: Nanos) {
        self.table.entries[index].sender_table().count_invalid(&peer.address, self.cell.decoding.unix_ns(now));
    }

    pub(crate) fn count_rate_limited(&mut self, to: Destination<'_>, peer: &Peer, count: u64) {
        if let Some((index, _)) = self.find(to) {
            self.table.entries[index].sender_table().lose(&peer.address, Loss::RateLimited, count);
        }
    }

    /// Publishes the counts of [`count_sender`](Self::count_sender), if that is due at `now`.
    pub(crate) fn publish_senders(&mut self, now: Nanos) {
        self.recent.flush(now, |run| self.table.count_run(&self.cell, run));
    }
}
