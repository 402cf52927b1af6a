//! A member's seat at one cursor, with the records that it holds there.

use std::collections::BTreeMap;

use eventstream_core::runtime::clock::Nanos;

use super::progress::Progress;
use super::ranges::Ranges;

/// Identifies a member by its connection and its subscription number on that connection.
pub type Key = (u64, u32);

#[derive(Debug, Default)]
pub struct Seat {
    pub key: Key,
    /// The member's index among those of its name.
    pub slot: usize,
    pub max_in_flight: u32,
    /// The member's state in the name's other streams.
    pub(super) elsewhere: Load,
    pub has_limit_per_stream: bool,
    /// The time without progress after which records are redelivered. Set only for groups.
    pub ack_wait: Option<Nanos>,
    /// The time for which the member has announced that it holds records.
    pub hold_ms: u64,
    /// Number of failed deliveries after which a record is dead-lettered. Set only for groups.
    pub max_deliveries: Option<u8>,
    /// Whether the member's socket can accept more data.
    pub is_open: bool,
    /// The records that the member holds, unless they have entries of their own.
    pub(super) ranges: Ranges,
    /// The offsets of those that do, keyed by delivery sequence number.
    pub(super) held: BTreeMap<u64, u64>,
    /// The first delivery sequence number that is not in use.
    pub(super) next_turn: u64,
    pub(super) progress: Progress,
    /// The suspect that the member holds. It receives nothing else meanwhile.
    pub(super) isolated: Option<u64>,
    /// Whether the member has stalled and made no progress since.
    pub(super) is_late: bool,
}

/// A member's share of one or more streams.
#[derive(Clone, Copy, Debug, Default)]
pub struct Load {
    pub held_count: usize,
    /// Whether the member holds a suspect, or must finish its records to receive one.
    pub is_reserved: bool,
    /// The first delivery sequence number that is not in use.
    pub next_turn: u64,
}

impl Load {
    pub fn include(&mut self, other: Self) {
        self.held_count += other.held_count;
        self.is_reserved |= other.is_reserved;
        self.next_turn = self.next_turn.max(other.next_turn);
    }
}

impl Seat {
    /// Returns the seat of the same member, which has not received anything yet.
    pub(super) fn emptied(&self) -> Self {
        let Self { slot, has_limit_per_stream, hold_ms, next_turn, .. } = *self;
        let new = Self::new(self.key, self.max_in_flight, self.ack_wait, self.max_deliveries);
        Self { slot, has_limit_per_stream, hold_ms, next_turn, ..new }
    }

    pub fn new(key: Key, max_in_flight: u32, ack_wait: Option<Nanos>, max_deliveries: Option<u8>) -> Self {
        Self { key, max_in_flight, ack_wait, max_deliveries, is_open: true, ..Self::default() }
    }

    /// Sets the member's load in the other streams. Its deliveries continue their sequence numbers.
    pub fn set_elsewhere(&mut self, load: Load) {
        self.next_turn = self.next_turn.max(load.next_turn);
        self.elsewhere = if self.has_limit_per_stream { Load::default() } else { load };
    }

    pub fn held_count(&self) -> usize {
        self.held.len() + self.ranges.record_count()
    }

    /// Returns the number of records that the member holds in all streams.
    pub(super) fn total_held_count(&self) -> usize {
        self.held_count() + self.elsewhere.held_count
    }

    /// Returns whether the member receives suspects alone. One that batches would wait for further records.
    pub(super) fn isolates(&self) -> bool {
        self.max_deliveries.is_some() && self.hold_ms == 0
    }

    /// Returns whether the member can take another record, which may be a suspect.
    pub(super) fn has_room(&self, is_suspect: bool) -> bool {
        let fits = match is_suspect && self.isolates() {
            true => self.total_held_count() == 0,
            false => self.isolated.is_none() && !self.elsewhere.is_reserved,
        };
        fits && self.is_open && self.total_held_count() < self.max_in_flight as usize
    }

    /// Removes an itemized record.
    pub(super) fn release(&mut self, turn: u64) {
        let offset = self.held.remove(&turn);
        self.isolated.take_if(|isolated| Some(*isolated) == offset);
    }
}
