//! The requests that a node sends to the leader's [registry](crate::registry), and their replies. They travel as JSON.
//!
//! The untagged variants have the shapes of 0.6.0, so that names continue during a rolling upgrade. That release ignores
//! the keys with defaults.

use serde::{Deserialize, Serialize};

use crate::line::packed;
use crate::{Changes, Line, NameKind};

/// Maximum number of unacknowledged records in one message, which is limited to 1 MiB. Even a delayed record, far from
/// the others, packs into 10 bytes.
pub(crate) const MESSAGE_RECORDS_MAX: usize = 100_000;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// Lists the owners of a name, for both kinds.
    Owners(String),
    Move {
        kind: Option<NameKind>,
        name: String,
        to: Destination,
        moved_ns: u64,
    },
    Delete {
        kind: Option<NameKind>,
        name: String,
    },
    /// Reopens the records of dead letters.
    Replay(Vec<Letter>),
    #[serde(untagged)]
    Claims(Claims),
    /// A node of 0.6.0 requests the time from which `NAME@STREAM` reads its own streams.
    #[serde(untagged)]
    Start {
        start_of: (NameKind, String),
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Owners(Vec<(NameKind, String)>),
    /// The kind of the name and the time of the move, or `None` if the leader has no such name.
    Moved(Option<(NameKind, u64)>),
    Deleted(Option<NameKind>),
    /// Whether the name will receive each record.
    Replayed(Vec<bool>),
    /// The answers to the claims, the exclusive claims and the renewals, in that order.
    Answers(Vec<Answer>),
    #[serde(untagged)]
    Verdicts(Vec<Verdict>),
    #[serde(untagged)]
    Start(Option<u64>),
}

/// A place in the log that is meaningful in every stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    Earliest,
    End,
    /// The first event that arrived at or after this UNIX time.
    TimeNs(u64),
}

/// The record of a dead letter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Letter {
    pub kind: NameKind,
    pub name: String,
    pub stream: String,
    pub offset: u64,
    pub topic: String,
}

/// Distinguishes a cursor from earlier ones with the same name, which were deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The id of the cluster's log. Both numbers are 0 for a cursor from 0.6.0 or earlier.
    pub log: u64,
    pub number: u64,
}

impl Stamp {
    /// Returns the number that tells the cursor from the name's cursors in other streams. It is 0 for the first.
    pub const fn tag(self) -> u8 {
        self.number as u8
    }
}

/// The leader's term and a count. It grows whenever the leader stops trusting a position's last holder.
pub type Revision = (u64, u64);

/// A replayed record's offset, after a number that identifies the replay.
pub type Replay = (u64, u64);

/// Everything that one node has to report or request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Claims {
    /// Identifies the node's run.
    pub(crate) node: u64,
    pub(crate) claims: Vec<Claim>,
    /// The number of the request, from 1. It is 0 if the node runs 0.6.0.
    #[serde(default)]
    pub(crate) sequence: u64,
    /// The claims of cursors that only the leader's node delivers.
    #[serde(default)]
    pub(crate) exclusive: Vec<Claim>,
    #[serde(default)]
    pub(crate) renewals: Vec<Renewal>,
    /// Whether the reply must wait until a majority has all positions.
    #[serde(default)]
    pub(crate) must_save: bool,
}

/// A node's state for one cursor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Wish {
    pub was_held: bool,
    pub is_wanted: bool,
    /// Whether all members have timed out.
    pub is_stalled: bool,
    /// Whether a durable subscription's new client takes the name over.
    pub takes_over: bool,
    /// The end of the node's copy of the stream.
    pub end_offset: u64,
    /// The revision at which the node was granted the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// The numbers of the replays that the node's position includes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replayed: Vec<u64>,
}

/// A node's whole knowledge of a cursor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// The node's position. It counts if the node holds the lease, or if the leader has none.
    #[serde(with = "packed")]
    pub position: Box<Line>,
    pub payload_filter: Option<String>,
    /// The name's owner on the node, which a position without one gets too.
    pub owner: Option<String>,
    /// If set, the claim is only for a position of this user.
    pub required_owner: Option<String>,
    /// The UNIX time at which a bridge with a journal has created the cursor, or 0.
    #[serde(rename = "start_ns")]
    pub created_ns: u64,
    #[serde(flatten)]
    pub wish: Wish,
    #[serde(default)]
    pub stamp: Option<Stamp>,
    #[serde(default)]
    pub purpose: Purpose,
}

/// The effect that a claim may have beyond the lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// Registers the cursor of a name whose topics have become replicated, unless the leader has it.
    #[default]
    Follow,
    /// Registers the cursor at a client's `start`, unless the leader has it.
    Create,
    /// Registers nothing.
    Find,
    /// Also replaces the definition, for a bridge that was edited.
    Edit,
}

/// The short form of a claim, for a cursor that the leader has given a ticket.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Renewal {
    pub ticket: u64,
    pub wish: Wish,
    /// The difference from the holder's last report.
    pub changes: Changes,
    /// Whether the changes are worth saving. Those of a cursor that only passes other topics' records are not.
    pub has_changed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Verdict {
    /// The node holds the lease, and continues at this position.
    Granted(#[serde(with = "packed")] Box<Line>),
    /// The node does not want the lease.
    Released,
    /// Another node has, or may have, the lease.
    Withheld,
    /// The name has other settings, or another owner.
    Differs,
    Renewed,
    /// The leader has no such cursor, and was not asked to register it.
    Absent,
    /// The cursor with the claim's stamp was deleted.
    Deleted,
    /// The cluster's log has no space for another name.
    Full,
    /// The node must send a whole claim.
    #[default]
    Repeat,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Answer {
    pub(crate) verdict: Verdict,
    pub(crate) ticket: Option<u64>,
    pub(crate) stamp: Option<Stamp>,
    pub(crate) revision: Option<Revision>,
    /// The records that the holder must reopen.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) replays: Vec<Replay>,
    /// Whether this claim has registered the cursor.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_new: bool,
    /// Whether the holder's copy of the stream has stopped growing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_behind: bool,
    /// The first unacknowledged offset of the position that a majority has.
    pub(crate) saved_offset: u64,
}

impl From<Verdict> for Answer {
    fn from(verdict: Verdict) -> Self {
        Self { verdict, ..Self::default() }
    }
}

impl Reply {
    /// Returns the answers to [`Claims`]. Any that are missing have failed.
    pub fn into_answers(self) -> Vec<Answer> {
        match self {
            Self::Answers(answers) => answers,
            Self::Verdicts(verdicts) => verdicts.into_iter().map(Answer::from).collect(),
            _ => Vec::new(),
        }
    }
}
