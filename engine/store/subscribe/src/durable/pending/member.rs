//! One member of a consumer, with the state that shows whether it is making progress.

use std::collections::BTreeMap;

use eventstream_core::runtime::clock::Nanos;

use super::ranges::Ranges;
use crate::fan_out::Rendered;
use crate::link::ConnectionKey;
use crate::routing::StreamTag;

/// Identifies a member by its connection and its subscription number on that connection.
pub type Key = (ConnectionKey, u32);

#[derive(Debug)]
pub struct Member {
    pub key: Key,
    pub max_in_flight: u32,
    /// Number of records that the member holds in the consumer's other streams.
    pub held_elsewhere: usize,
    pub has_limit_per_stream: bool,
    /// The tag for the positions that the member receives.
    pub tag: StreamTag,
    /// The time after which an unacknowledged record is redelivered. Set only for groups.
    pub ack_wait: Option<Nanos>,
    /// The time for which the member has announced that it holds records.
    pub hold_ms: u64,
    /// Number of failed deliveries after which a record is dead-lettered. Set only for groups.
    pub max_deliveries: Option<u8>,
    /// Whether the member's socket can accept more data.
    pub is_open: bool,
    /// The encoded frames to send to the member.
    pub out: Rendered,
    /// The records that the member holds, unless they have entries of their own.
    pub(super) ranges: Ranges,
    /// The offsets of those that do, keyed by delivery sequence number.
    pub(super) held: BTreeMap<u64, u64>,
    /// The first delivery sequence number that is not in use.
    pub(super) next_turn: u64,
    /// The member's acks show that it has seen every delivery with a sequence number below this value.
    pub(super) seen: u64,
    /// Whether the member has acknowledged anything since it joined or last timed out.
    pub(super) acknowledges: bool,
    /// Whether the member has timed out and acknowledged nothing since.
    pub(super) is_late: bool,
}

impl Member {
    /// Returns a member with the same settings, for another stream of the consumer.
    pub fn for_stream(&self, tag: StreamTag) -> Self {
        Self {
            tag,
            hold_ms: self.hold_ms,
            ..Self::new(self.key, self.max_in_flight, self.ack_wait, self.max_deliveries)
        }
    }

    pub fn new(key: Key, max_in_flight: u32, ack_wait: Option<Nanos>, max_deliveries: Option<u8>) -> Self {
        Self {
            key,
            max_in_flight,
            held_elsewhere: 0,
            has_limit_per_stream: false,
            tag: StreamTag(0),
            ack_wait,
            hold_ms: 0,
            max_deliveries,
            is_open: true,
            out: Rendered::default(),
            ranges: Ranges::default(),
            held: BTreeMap::new(),
            next_turn: 0,
            seen: 0,
            acknowledges: false,
            is_late: false,
        }
    }

    pub fn held_count(&self) -> usize {
        self.held.len() + self.ranges.record_count()
    }

    pub(super) fn has_room(&self) -> bool {
        self.is_open && self.held_count() + self.held_elsewhere < self.max_in_flight as usize
    }

    /// Returns the sequence number of the record that the member is presumably processing. This is the oldest record
    /// delivered after the most recently acknowledged one. Its ranges must have been itemized.
    pub(super) fn working_on(&self) -> Option<u64> {
        self.held.range(self.seen..).next().map(|(turn, _)| *turn)
    }
}
