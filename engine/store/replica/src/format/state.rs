//! The replicated state other than events: the members, the positions of durable subscriptions, receipts, and the
//! streams' layout and ends.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;

use super::fields::{Fields, put_prefixed, put_u32, put_u64, put_u64s, seal, unseal};
use super::{Kind, MAIN_STREAM, Receipts, StreamEnds, Tip, directory};
use crate::safeguard::{Safeguard, is_enabled};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Whether the member is a voter. A learner receives the log but does not vote.
    pub votes: bool,
    pub address: String,
    /// The directory id from the member's [`Identity`](super::Identity). A different directory with the same node id is
    /// not accepted as this member.
    pub directory: u64,
}

/// The payload of a membership change: `ConfChangeV2` in raft's `eraftpb.proto`.
#[derive(Message)]
struct MemberChanges {
    #[prost(message, repeated, tag = "2")]
    changes: Vec<MemberChange>,
    #[prost(bytes, tag = "3")]
    context: Vec<u8>,
}

#[derive(Message)]
struct MemberChange {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    node: u64,
}

const ADD_VOTER: i32 = 0;
const REMOVE_NODE: i32 = 1;

/// Cluster members, keyed by node id.
pub type Members = BTreeMap<u64, Member>;

/// Maximum total size of all subscription names and positions. It is limited because a lagging node receives the whole
/// state in one message.
pub const POSITIONS_BYTES_MAX: usize = 1 << 20;

/// The name under which the receipts are encoded among the positions. Older versions rewrite index files in place, and
/// would corrupt one that has a field which they drop. They preserve and ignore an unknown name with this prefix.
const RECEIPTS_NAME: &str = "owner receipts";

/// The name under which the ends of the streams are encoded among the positions.
const ENDS_NAME: &str = "stream ends";

/// The name of the position that assigns topics to streams, in the application's encoding. It is first written once all
/// members have been upgraded from 0.6.0, and is never deleted.
pub const LAYOUT_KEY: &str = "stream layout";

/// The state after applying the entry at `tip`. Also used as the raft snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub tip: Tip,
    pub members: Members,
    /// Ids of removed nodes. They are never reused, because peers may still rely on the old node's votes and acks.
    pub removed: BTreeSet<u64>,
    /// The position of each durable subscription, in an encoding defined by the application.
    pub positions: BTreeMap<String, Vec<u8>>,
    pub receipts: Receipts,
    /// Empty until the first entry with runs; see [`State::stream_ends`].
    pub ends: StreamEnds,
}

impl State {
    /// Applies the payload of the entry that follows the tip. Does not update the tip.
    pub fn apply(&mut self, kind: Kind, payload: &[u8]) {
        self.receipts.apply(self.tip.index + 1, kind, payload);
        match kind {
            Kind::Members => self.change_members(payload),
            Kind::Position => self.change_position(payload),
            Kind::Runs => {
                self.ends = self.stream_ends();
                self.ends.extend(directory(payload).into_iter().flatten().map(|(stream, run, _)| (stream, run.end)));
            }
            Kind::Empty | Kind::Events => {}
        }
    }

    /// Applies a membership change. For a new member, the change's context holds its address and directory id.
    fn change_members(&mut self, payload: &[u8]) {
        let MemberChanges { changes, context } = MemberChanges::decode(payload).unwrap_or_default();
        for MemberChange { kind, node } in changes {
            if kind == REMOVE_NODE {
                self.members.remove(&node);
                self.removed.insert(node);
                continue;
            }
            let member = self.members.entry(node).or_default();
            member.votes = kind == ADD_VOTER;
            if let Some((address, directory)) = Self::decode_location(&context) {
                (member.address, member.directory) = (address, directory);
            }
        }
    }

    /// Encodes a member's address and directory id.
    pub fn encode_location(address: &str, directory: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_prefixed(&mut bytes, address.as_bytes());
        put_u64(&mut bytes, directory);
        bytes
    }

    fn decode_location(context: &[u8]) -> Option<(String, u64)> {
        let mut fields = Fields(context);
        Some((fields.text()?, fields.u64()?))
    }

    /// Encodes a position update. An empty position deletes the subscription.
    pub fn encode_position(name: &str, position: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_prefixed(&mut bytes, name.as_bytes());
        bytes.extend_from_slice(position);
        bytes
    }

    /// Applies a position update.
    pub fn change_position(&mut self, payload: &[u8]) {
        let mut fields = Fields(payload);
        match fields.text() {
            Some(name) if fields.0.is_empty() => drop(self.positions.remove(&name)),
            Some(name) => drop(self.positions.insert(name, fields.0.to_vec())),
            None => {}
        }
    }

    /// Returns whether the log may have runs and user tags, which 0.6.0 cannot read.
    pub fn is_upgraded(&self) -> bool {
        self.positions.contains_key(LAYOUT_KEY) || !self.ends.is_empty()
    }

    pub fn stream_ends(&self) -> StreamEnds {
        if self.ends.is_empty() { [(MAIN_STREAM.into(), self.tip.next_offset)].into() } else { self.ends.clone() }
    }

    pub fn positions_bytes(&self) -> usize {
        self.positions.iter().map(|(name, position)| name.len() + position.len()).sum()
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.tip.encode(&mut bytes);
        put_u32(&mut bytes, self.members.len() as u32);
        for (id, member) in &self.members {
            put_u64(&mut bytes, *id);
            bytes.push(u8::from(member.votes));
            bytes.extend_from_slice(&Self::encode_location(&member.address, member.directory));
        }
        put_u32(&mut bytes, self.removed.len() as u32);
        self.removed.iter().for_each(|id| put_u64(&mut bytes, *id));
        let mut positions = self.positions.clone();
        if self.receipts.are_enabled && is_enabled(Safeguard::ReceiptsAreSaved) {
            positions.insert(RECEIPTS_NAME.into(), self.receipts.encode());
        }
        for (stream, end) in &self.ends {
            let ends = positions.entry(ENDS_NAME.into()).or_default();
            put_prefixed(ends, stream.as_bytes());
            put_u64(ends, *end);
        }
        put_u32(&mut bytes, positions.len() as u32);
        for (name, position) in &positions {
            put_prefixed(&mut bytes, name.as_bytes());
            put_prefixed(&mut bytes, position);
        }
        seal(bytes)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = unseal(bytes)?;
        let tip = Tip::decode(&mut fields)?;
        let mut members = Members::new();
        for _ in 0..fields.u32()? {
            let (id, votes) = (fields.u64()?, fields.u8()? != 0);
            members.insert(id, Member { votes, address: fields.text()?, directory: fields.u64()? });
        }
        let removed = (0..fields.u32()?).map(|_| fields.u64()).collect::<Option<_>>()?;
        let mut positions = BTreeMap::new();
        for _ in 0..fields.u32()? {
            positions.insert(fields.text()?, fields.prefixed()?.to_vec());
        }
        let receipts =
            positions.remove(RECEIPTS_NAME).map_or(Some(Receipts::default()), |bytes| Receipts::decode(&bytes))?;
        let ends = positions.remove(ENDS_NAME).unwrap_or_default();
        let mut ends = Fields(&ends);
        let ends = std::iter::from_fn(|| Some((ends.text()?, ends.u64()?))).collect();
        Some(Self { tip, members, removed, positions, receipts, ends })
    }
}

/// The start of an entry in a segment. Readers use marks to seek to an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    pub index: u64,
    /// Offset of the entry's first event. If the entry has no events, this is the offset of the next event in the log.
    pub offset: u64,
    pub position: u64,
}

/// A segment's index file. It is written once the whole segment has been applied, so that startup does not have to scan
/// the segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index {
    /// Whether this state supersedes everything before it. True for a new directory and after receiving a snapshot.
    pub resets: bool,
    /// The state after the segment's last entry.
    pub state: State,
    /// Byte position of the end of the segment's last entry.
    pub end: u64,
    pub marks: Vec<Mark>,
    /// The terms of the segment's entries, as `(first index, term)` pairs.
    pub terms: Vec<(u64, u64)>,
}

impl Index {
    pub fn file(number: u64) -> String {
        format!("{number:020}.index")
    }

    pub fn number_of_file(name: &str) -> Option<u64> {
        let number = name.strip_suffix(".index")?.parse().ok()?;
        (Self::file(number) == name).then_some(number)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![u8::from(self.resets)];
        put_u64(&mut bytes, self.end);
        put_u32(&mut bytes, self.marks.len() as u32);
        put_u64s(&mut bytes, self.marks.iter().flat_map(|mark| [mark.index, mark.offset, mark.position]));
        put_u32(&mut bytes, self.terms.len() as u32);
        put_u64s(&mut bytes, self.terms.iter().flat_map(|(first, term)| [*first, *term]));
        bytes.extend_from_slice(&self.state.encode());
        seal(bytes)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = unseal(bytes)?;
        let (resets, end) = (fields.u8()? != 0, fields.u64()?);
        let count = fields.u32()?;
        let mut mark = || Some(Mark { index: fields.u64()?, offset: fields.u64()?, position: fields.u64()? });
        let marks = (0..count).map(|_| mark()).collect::<Option<_>>()?;
        let count = fields.u32()?;
        let terms = (0..count).map(|_| Some((fields.u64()?, fields.u64()?))).collect::<Option<_>>()?;
        Some(Self { resets, state: State::decode(fields.0)?, end, marks, terms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_round_trips_and_detects_corruption() {
        let member = |votes| Member { votes, address: "10.0.0.1:7000".into(), directory: 11 };
        let state = State {
            tip: Tip { index: 9, term: 2, time_ns: 3, next_offset: 4, running: 5 },
            members: [(1, member(true)), (2, member(false))].into(),
            removed: [3, 9].into(),
            positions: [("billing".into(), vec![3, 4])].into(),
            receipts: Receipts::default(),
            ends: [(MAIN_STREAM.into(), 1), ("orders".into(), 3)].into(),
        };
        let marks = vec![Mark { index: 3, offset: 2, position: 128 }];
        let index = Index { resets: true, state, end: 900, marks, terms: vec![(3, 1), (8, 2)] };
        let mut bytes = index.encode();
        assert_eq!(Index::decode(&bytes), Some(index));
        for at in 0..bytes.len() {
            bytes[at] ^= 16;
            assert_eq!(Index::decode(&bytes), None, "byte {at}");
            bytes[at] ^= 16;
        }
    }
}
