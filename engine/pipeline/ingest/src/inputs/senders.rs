//! Connects the inputs with their [senders](eventstream_collect::senders): counts datagrams, and carries the lists to
//! the next run.

use std::sync::Arc;

use eventstream_collect::decoding::{InputIdentity, unix_now_ns};
use eventstream_collect::senders::{InputSenders, Loss, SavedList, SenderRun, SenderTable};
use eventstream_config::Config;
use eventstream_core::memory::Peer;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{SenderCounts, filled};
use serde::{Deserialize, Serialize};

use super::{Destination, FRAME_PORT_INDEX, InputCell, InputEntry, InputReader, InputTable, InputTotals};

/// The senders of one input, in the form in which they pass to the next run.
#[derive(Serialize, Deserialize)]
pub struct CarriedSenders {
    input: InputIdentity,
    list: SavedList,
}

impl InputEntry {
    /// Creates the entry that has the senders of `listen.udp_port`.
    pub(super) fn of_frame_port(config: &Config) -> Self {
        let senders = InputSenders::new(config.senders.max_per_input as usize).into();
        Self::new(&config.native_input(), Arc::new(InputTotals { senders, ..InputTotals::default() }), None)
    }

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
        self.with_senders().map(carry).collect()
    }

    /// Returns the configured inputs, followed by `listen.udp_port` if that has had a sender.
    pub fn with_senders(&self) -> impl Iterator<Item = &InputEntry> {
        self.configured().iter().chain(self.frame_port.iter().filter(|entry| entry.totals.senders.list().version > 0))
    }

    fn entry_at(&self, index: usize) -> Option<&InputEntry> {
        if index == FRAME_PORT_INDEX { self.frame_port.as_ref() } else { self.entries.get(index) }
    }

    #[inline(never)]
    fn count_run(&self, cell: &InputCell, run: SenderRun) {
        if let Some(entry) = self.entry_at(run.input as usize) {
            entry.sender_table().count_run(run, cell.decoding.unix_ns(run.last_ns));
        }
    }
}

impl InputCell {
    /// Restores the senders of the inputs that have none yet. Call this before the ingest agents start.
    pub fn carry_senders_in(&self, mut carried: Vec<CarriedSenders>) {
        let table = self.load();
        let old: Vec<_> = carried.iter().map(|carried| carried.input.clone()).collect();
        let new: Vec<_> = table.with_frame_port().map(|entry| InputIdentity::of(&entry.input)).collect();
        for (entry, before) in table.with_frame_port().zip(InputIdentity::predecessors(&old, &new)) {
            let mut list = entry.totals.senders.list();
            if let Some(before) = before.filter(|_| list.version == 0) {
                list.restore(std::mem::take(&mut carried[before].list), entry.sender_table(), unix_now_ns());
            }
            // The table may remember an id for longer than its window.
            let is_recent = |time_ns: i64| unix_now_ns() - time_ns < 2 * self.dedup_window.as_nanos() as i64;
            if list.changed_ids_ns().is_some_and(is_recent) {
                entry.feed().inspect(|feed| feed.avoid_first_ids());
            }
        }
    }

    /// Counts events that a dispatcher or a worker has dropped.
    pub fn count_dropped(&self, SenderRun { address, count, input, .. }: SenderRun, loss: Loss) {
        if let Some(entry) = self.current.load().entry_at(input as usize) {
            entry.sender_table().lose(&address.to_le_bytes(), loss, count.into());
        }
    }
}

impl InputReader {
    /// Counts a message of an input without a decoder. `address` is a little-endian integer.
    #[inline(always)]
    pub(crate) fn count_sender(&mut self, index: usize, address: u128, now: Nanos) {
        self.recent.count(index, address, 1, now, |run| self.table.count_run(&self.cell, run));
    }

    /// Counts the frames in a datagram to `listen.udp_port`.
    #[inline(always)]
    pub(crate) fn count_frames(&mut self, peer: &Peer, count: usize, now: Nanos) {
        let address = u128::from_le_bytes(peer.address);
        self.recent.count(FRAME_PORT_INDEX, address, count as u32, now, |run| self.table.count_run(&self.cell, run));
    }

    #[cold]
    pub(crate) fn count_invalid(&self, index: usize, peer: &Peer, now: Nanos) {
        if let Some(entry) = self.table.entry_at(index) {
            entry.sender_table().count_invalid(&peer.address, self.cell.decoding.unix_ns(now));
        }
    }

    pub(crate) fn count_rate_limited(&mut self, to: Destination<'_>, peer: &Peer, count: u64) {
        let index = if to.port == self.frame_port { Some(FRAME_PORT_INDEX) } else { self.find(to).map(|it| it.0) };
        if let Some(entry) = index.and_then(|index| self.table.entry_at(index)) {
            entry.sender_table().lose(&peer.address, Loss::RateLimited, count);
        }
    }

    /// Publishes the counts of [`count_sender`](Self::count_sender), if that is due at `now`.
    pub(crate) fn publish_senders(&mut self, now: Nanos) {
        self.recent.flush(now, |run| self.table.count_run(&self.cell, run));
    }
}
