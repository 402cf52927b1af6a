//! What committed entries add up to, without the events: the members, and where durable names are.

use std::collections::{BTreeMap, BTreeSet};

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, ConfState};

use super::fields::{Fields, put_text, put_u32, put_u64, seal, unseal};
use super::{Kind, Tip};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// A learner receives the log and does not vote.
    pub votes: bool,
    pub address: String,
    /// As its [`Identity`](super::Identity) has it. Another directory with the member's id is not the member.
    pub directory: u64,
}

/// By node id.
pub type Members = BTreeMap<u64, Member>;

/// Names and positions together. A node that is far behind gets the state as one message.
pub const POSITIONS_BYTES_MAX: usize = 1 << 20;

/// The state after the entry at `tip`. It is also raft's snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub tip: Tip,
    pub members: Members,
    /// Ids of nodes that were taken out. None comes back: others may still hold what an earlier node with its id has promised.
    pub removed: BTreeSet<u64>,
    /// Of each durable name, as the program encodes it.
    pub positions: BTreeMap<String, Vec<u8>>,
}

impl State {
    /// The members as raft has them. There are no joint configurations, because members change one at a time.
    pub fn conf_state(&self) -> ConfState {
        let of = |votes| self.members.iter().filter(move |(_, member)| member.votes == votes).map(|(id, _)| *id);
        ConfState { voters: of(true).collect(), learners: of(false).collect(), ..ConfState::default() }
    }

    /// Applies an entry, except for its tip.
    pub fn apply(&mut self, kind: Kind, payload: &[u8]) {
        match kind {
            Kind::Members => {
                if let Some(change) = decode_change(payload) {
                    self.change_members(&change);
                }
            }
            Kind::Position => self.change_position(payload),
            Kind::Empty | Kind::Events => {}
        }
    }

    /// Applies a change of members, whose context says where a new one is.
    pub fn change_members(&mut self, change: &ConfChangeV2) {
        for single in change.get_changes() {
            match single.get_change_type() {
                ConfChangeType::RemoveNode => {
                    self.members.remove(&single.node_id);
                    self.removed.insert(single.node_id);
                }
                kind => {
                    let member = self.members.entry(single.node_id).or_default();
                    member.votes = kind == ConfChangeType::AddNode;
                    if let Some((address, directory)) = Self::decode_home(change.get_context()) {
                        (member.address, member.directory) = (address, directory);
                    }
                }
            }
        }
    }

    /// Where a member is.
    pub fn encode_home(address: &str, directory: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_text(&mut bytes, address);
        put_u64(&mut bytes, directory);
        bytes
    }

    fn decode_home(context: &[u8]) -> Option<(String, u64)> {
        let mut fields = Fields(context);
        Some((fields.text()?, fields.u64()?))
    }

    /// An empty position removes the name.
    pub fn encode_position(name: &str, position: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_text(&mut bytes, name);
        bytes.extend_from_slice(position);
        bytes
    }

    /// Applies an entry with a position.
    pub fn change_position(&mut self, payload: &[u8]) {
        let mut fields = Fields(payload);
        match fields.text() {
            Some(name) if fields.0.is_empty() => drop(self.positions.remove(&name)),
            Some(name) => drop(self.positions.insert(name, fields.0.to_vec())),
            None => {}
        }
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
            bytes.extend_from_slice(&Self::encode_home(&member.address, member.directory));
        }
        put_u32(&mut bytes, self.removed.len() as u32);
        self.removed.iter().for_each(|id| put_u64(&mut bytes, *id));
        put_u32(&mut bytes, self.positions.len() as u32);
        for (name, position) in &self.positions {
            put_text(&mut bytes, name);
            put_u32(&mut bytes, position.len() as u32);
            bytes.extend_from_slice(position);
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
            let (name, length) = (fields.text()?, fields.u32()? as usize);
            let (position, rest) = fields.0.split_at_checked(length)?;
            fields.0 = rest;
            positions.insert(name, position.to_vec());
        }
        Some(Self { tip, members, removed, positions })
    }
}

/// Where an entry begins, for readers that look for an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    pub index: u64,
    /// Of the first event that is not before the entry.
    pub offset: u64,
    pub position: u64,
}

/// The file beside a segment. It is written once all of the segment is applied, and makes it needless to go through the segment at a start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index {
    /// Nothing before this state counts: a new directory begins with it, and a node that received a snapshot goes on from it.
    pub resets: bool,
    /// After the last entry of the segment.
    pub state: State,
    /// Where the segment's last entry ends.
    pub end: u64,
    pub marks: Vec<Mark>,
    /// First index and term of each run of entries of one term.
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
        for Mark { index, offset, position } in &self.marks {
            [index, offset, position].into_iter().for_each(|number| put_u64(&mut bytes, *number));
        }
        put_u32(&mut bytes, self.terms.len() as u32);
        self.terms.iter().flat_map(|(first, term)| [first, term]).for_each(|number| put_u64(&mut bytes, *number));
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

/// The change of members in an entry. `None` where the entry has none that can be read.
pub fn decode_change(payload: &[u8]) -> Option<ConfChangeV2> {
    let mut change = ConfChangeV2::new();
    change.merge_from_bytes(payload).ok()?;
    Some(change)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_reads_back_and_no_byte_of_it_may_be_wrong() {
        let member = |votes| Member { votes, address: "10.0.0.1:7000".into(), directory: 11 };
        let state = State {
            tip: Tip { index: 9, term: 2, time_ns: 3, next_offset: 4, running: 5 },
            members: [(1, member(true)), (2, member(false))].into(),
            removed: [3, 9].into(),
            positions: [("billing".into(), vec![3, 4])].into(),
        };
        assert_eq!((state.conf_state().voters, state.conf_state().learners), (vec![1], vec![2]));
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
