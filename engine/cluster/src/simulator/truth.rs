//! What is committed, as the first node that applies it has it, and what must hold of it.

use std::collections::BTreeMap;

use raft::eraftpb::{Entry, Message, MessageType};

use super::records;
use crate::format::{Kind, Stamp, State, Tip};
use crate::ids::EventId;
use crate::node::Place;

/// A broken invariant.
pub type Violation = String;

#[derive(Default)]
pub struct Truth {
    /// By index, from that of the first state on.
    applied: Vec<Tip>,
    pub state: State,
    /// Of the last event with this id: the true time at which it was proposed.
    committed: BTreeMap<EventId, u64>,
    /// Of each proposed entry: how far back the leader promised to find duplicates, and when that was.
    windows: BTreeMap<(u64, u64), (u64, u64)>,
    /// Of each entry with forwarded events: the true time at which they arrived at their node.
    arrivals: BTreeMap<(u64, u64), u64>,
    votes: BTreeMap<(u64, u64), u64>,
    leaders: BTreeMap<u64, u64>,
    /// Index of the last change of members.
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

    /// Invariant 1: a node has applied what every other has.
    pub fn check(&self, node: u64, state: &State) -> Result<(), Violation> {
        // A node that is to join has nothing.
        if state.tip.index == 0 {
            return Ok(());
        }
        let expected = self.tip_at(state.tip.index);
        if expected != Some(state.tip) {
            return Err(format!("node {node} has applied {:?}, and others {expected:?}", state.tip));
        }
        if state.tip == self.state.tip && *state != self.state {
            return Err(format!("node {node} is in state {state:?}, and others in {:?}", self.state));
        }
        Ok(())
    }

    pub fn note_window(&mut self, place: &Place, window: u64, time: u64) {
        self.windows.insert((place.index, place.term), (window, time));
    }

    pub fn note_arrival(&mut self, place: &Place, time: u64) {
        self.arrivals.insert((place.index, place.term), time);
    }

    /// Takes in the next entry that a node has applied. Invariant 2: no id is logged twice within the window, or while a copy waits at a node.
    pub fn add(&mut self, entry: &Entry) -> Result<(), Violation> {
        let stamp = Stamp::of(entry);
        let before = self.state.tip;
        let tip = before.after(entry.index, entry.term, &stamp, crc32c::crc32c(&entry.data));
        if stamp.kind == Kind::Events {
            let (window, time) = self.windows.get(&(entry.index, entry.term)).copied().unwrap_or_default();
            for (number, (offset, time_ns, id)) in (0..).zip(records::decode(&entry.data)) {
                if (offset, time_ns) != (before.next_offset + number, tip.time_ns) {
                    return Err(format!(
                        "entry {} has offset {offset} and time {time_ns} after {before:?}",
                        entry.index
                    ));
                }
                if id == records::NO_ID {
                    continue;
                }
                let last = self.committed.insert(id, time);
                // Clocks may run a hundredth faster than the true time.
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

    /// No node votes for two candidates of one term.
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

    /// No two nodes lead in one term. Gives whether the leader is a new one.
    pub fn check_leader(&mut self, node: u64, term: u64) -> Result<bool, Violation> {
        let is_new = !self.leaders.contains_key(&term);
        let first = *self.leaders.entry(term).or_insert(node);
        if first == node { Ok(is_new) } else { Err(format!("nodes {first} and {node} both lead in term {term}")) }
    }
}
