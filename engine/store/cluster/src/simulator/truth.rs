//! The reference model of the committed log, and the invariants that are checked against it. Each entry is added to the
//! model when the first node applies it.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::records;
use crate::EventId;
use crate::format::{Entry, Kind, Run, Stamp, State, Tip};
use crate::node::Place;

/// A description of a violated invariant.
pub(crate) type Violation = String;

#[derive(Default)]
pub(crate) struct Truth {
    /// The tip after each applied entry, starting with the initial state.
    applied: Vec<Tip>,
    pub state: State,
    /// The committed events of each stream.
    pub streams: BTreeMap<String, Vec<EventId>>,
    /// For each id, the simulation time at which its latest committed event was proposed.
    committed: BTreeMap<EventId, u64>,
    /// For each proposed entry, the deduplication window that the leader guaranteed and the time of the proposal.
    windows: BTreeMap<(u64, u64), (u64, u64)>,
    /// For each entry that contains forwarded events, the simulation time at which those events arrived at the
    /// forwarding node.
    arrivals: BTreeMap<(u64, u64), u64>,
    votes: BTreeMap<(u64, u64), u64>,
    leaders: BTreeMap<u64, u64>,
    /// Index of the last entry that was logged before the last membership change was applied.
    pub last_change: u64,
}

impl Truth {
    pub fn new(state: State) -> Self {
        Self { applied: vec![state.tip], state, ..Self::default() }
    }

    pub fn has(&self, id: &EventId) -> bool {
        self.committed.contains_key(id)
    }

    fn first_index(&self) -> u64 {
        self.applied[0].index
    }

    pub fn tip_at(&self, index: u64) -> Option<Tip> {
        let at = index.checked_sub(self.first_index())?;
        self.applied.get(at as usize).copied()
    }

    /// Checks invariant 1: all nodes apply the same entries.
    pub fn check(&self, node: u64, state: &State) -> Result<(), Violation> {
        // A node that has not joined yet has an empty log.
        if state.tip.index == 0 {
            return Ok(());
        }
        let expected = self.tip_at(state.tip.index);
        if expected != Some(state.tip) {
            return Err(format!("node {node} has applied {:?}, but other nodes have {expected:?}", state.tip));
        }
        if state.tip == self.state.tip && *state != self.state {
            return Err(format!("node {node} is in state {state:?}, but other nodes are in {:?}", self.state));
        }
        Ok(())
    }

    pub fn note_window(&mut self, place: &Place, window: u64, time: u64) {
        self.windows.insert((place.index, place.term), (window, time));
    }

    pub fn note_arrival(&mut self, place: &Place, time: u64) {
        self.arrivals.insert((place.index, place.term), time);
    }

    /// Adds the next applied entry to the model, and checks invariant 2: no id is logged twice within the deduplication
    /// window. A buffered event must also not be logged if its id was logged while it waited. An event without an id
    /// is never logged twice.
    pub fn add(&mut self, entry: &Entry) -> Result<(), Violation> {
        let stamp = Stamp::of(entry);
        let before = self.state.tip;
        let tip = before.after(entry.index, entry.term, &stamp, crc32c::crc32c(&entry.data));
        for run in Run::all_of(stamp.kind, entry.term, before.next_offset..tip.next_offset, &entry.data) {
            let stream = self.streams.entry(run.stream.clone()).or_default();
            if run.offsets.start != stream.len() as u64 {
                return Err(format!("entry {} does not continue the stream `{}`", entry.index, run.stream));
            }
            let (window, time) = self.windows.get(&(entry.index, entry.term)).copied().unwrap_or_default();
            for (number, (offset, time_ns, id)) in (0..).zip(records::decode(&run.bytes)) {
                stream.push(id);
                if stamp.kind == Kind::Events && (offset, time_ns) != (before.next_offset + number, tip.time_ns) {
                    return Err(format!(
                        "entry {} has offset {offset} and time {time_ns} after {before:?}",
                        entry.index
                    ));
                }
                let last = self.committed.insert(id, time);
                if !records::has_id(&id) {
                    if last.is_some() {
                        return Err(format!("entry {} doubles an event without an id", entry.index));
                    }
                    continue;
                }
                // Node clocks may run 1% faster than simulation time.
                let is_within = |true_time: u64| (time - true_time) * 102 / 100 <= window;
                let arrived = self.arrivals.get(&(entry.index, entry.term));
                if last.zip(arrived).is_some_and(|(logged, arrived)| logged >= *arrived) {
                    return Err(format!("id {id:?} is logged again after a wait, by entry {}", entry.index));
                }
                if last.is_some_and(is_within) {
                    return Err(format!("id {id:?} is logged again by entry {} of term {}", entry.index, entry.term));
                }
            }
        }
        if stamp.kind == Kind::Members {
            self.last_change = entry.index;
        }
        self.state.apply(stamp.kind, &entry.data);
        self.state.tip = tip;
        self.applied.push(tip);
        Ok(())
    }

    /// Checks that no node votes for two candidates in the same term.
    pub fn check_vote(&mut self, message: &Message) -> Result<(), Violation> {
        let candidate = match message.get_msg_type() {
            MessageType::MsgRequestVote => message.from,
            MessageType::MsgRequestVoteResponse if !message.reject => message.to,
            _ => return Ok(()),
        };
        let first = *self.votes.entry((message.from, message.term)).or_insert(candidate);
        if first == candidate {
            return Ok(());
        }
        Err(format!("node {} votes for {first} and {candidate} in term {}", message.from, message.term))
    }

    /// Checks that a term has only one leader. Returns whether this is the first time that the term's leader is seen.
    pub fn check_leader(&mut self, node: u64, term: u64) -> Result<bool, Violation> {
        let is_new = !self.leaders.contains_key(&term);
        let first = *self.leaders.entry(term).or_insert(node);
        if first == node {
            Ok(is_new)
        } else {
            Err(format!("nodes {first} and {node} are both leaders in term {term}"))
        }
    }
}
