//! A subscription that receives a name's records.

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::BridgeReport;
use eventstream_names::pending::{Key, Load, Seat};

use super::cursor::Cursor;
use crate::fan_out::Rendered;
use crate::request::{BridgeClaim, ConsumerOptions};
use crate::routing::StreamTag;

/// The cursors that a member reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// The leased ones. Only the leader has such members, and their positions are the same on any leader.
    Replicated,
    /// The local ones, for a bridge that reads the replicated log separately, or until this node's backlog is delivered.
    Local,
    /// The first one, because the member has requested its stream. An edited bridge also finishes its former streams.
    FirstStream {
        finishes_others: bool,
    },
}

impl Scope {
    /// Returns the tag of a cursor's positions. The leader chooses those that must be the same on every node.
    pub fn tag(self, cursor: &Cursor) -> StreamTag {
        match self {
            Self::Replicated => StreamTag(cursor.lease().and_then(|lease| lease.stamp).map_or(0, |stamp| stamp.tag())),
            _ => cursor.tag,
        }
    }

    pub(super) fn covers(self, cursor: &Cursor) -> bool {
        match self {
            Self::All => true,
            Self::Replicated => cursor.is_replicated(),
            _ if !cursor.is_local() => false,
            Self::Local => true,
            Self::FirstStream { finishes_others } => cursor.is_first() || (finishes_others && cursor.left_at.is_some()),
        }
    }
}

pub(super) struct Member {
    pub key: Key,
    pub scope: Scope,
    /// Whether the request has chosen between the replicated streams and the others.
    pub has_chosen_log: bool,
    pub options: ConsumerOptions,
    /// The member's user, unless that may use the name whatever its owner.
    pub required_owner: Option<String>,
    pub joined_at: Nanos,
    /// The encoded frames to send.
    pub out: Rendered,
    /// Whether the member's socket can accept more data.
    pub is_open: bool,
    /// The member's load in the streams other than the one that is being served.
    pub elsewhere: Load,
    /// Whether the member is due a notice that an operator has moved the name.
    pub is_moved: bool,
    /// The offsets in the last notice of the saved position. `None` before the first.
    pub announced_offsets: Option<Vec<u64>>,
    /// The last report of a bridge.
    pub report: Option<BridgeReport>,
}

impl Member {
    pub fn seat(&self, slot: usize) -> Seat {
        let options = &self.options;
        let ack_wait = options.is_group.then_some(options.ack_wait.as_nanos() as Nanos);
        let max_deliveries = options.is_group.then_some(options.max_deliveries).filter(|most| *most > 0);
        let mut seat = Seat::new(self.key, options.max_in_flight, ack_wait, max_deliveries);
        seat.slot = slot;
        seat.hold_ms = options.hold_ms;
        seat.has_limit_per_stream = options.bridge.as_ref().is_some_and(|claim| claim.writes_ahead);
        seat
    }

    /// Returns the tag of the positions that the member receives from a cursor.
    pub fn tag(&self, cursor: &Cursor) -> StreamTag {
        self.scope.tag(cursor)
    }

    /// Returns the claim of a member that is a gateway. Older ones send none, and get the default.
    pub fn gateway_claim(&self) -> Option<BridgeClaim> {
        self.options.wants_runs.then(|| self.options.bridge.clone().unwrap_or_default())
    }
}
