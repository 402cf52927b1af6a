//! What a node does while it leads: taking in events, and what else goes into the log.

use std::collections::{BTreeMap, HashSet, VecDeque};

use foldhash::fast::RandomState;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};

use super::{Node, Records, Stopped};
use crate::format::{Kind, POSITIONS_BYTES_MAX, Stamp, State, Tip};
use crate::ids::{Age, EventId, Lookup};
use crate::mend::{Mend, in_place};

/// Where a proposed entry stands. Another leader's entry may come to stand at the same index and offsets, but never with the same term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub index: u64,
    pub term: u64,
    /// The offset of its first event.
    pub first_offset: u64,
    pub events: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The caller handles the event and proposes it in this term, or releases the id.
    New { term: u64 },
    /// A copy is on its way into the log and is not committed yet.
    UnderWay,
    /// A copy is committed: the event can be answered as replicated.
    Duplicate,
    /// The event has waited too long to be checked for duplicates, and must not be logged.
    Expired,
    /// This node does not lead, or does not know all committed ids yet.
    NotLeading,
}

/// A change of members. There is one at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A new node receives the log before it votes, so that it never stands in the way of a majority.
    AddLearner {
        node: u64,
        address: String,
        /// The number of the node's data directory.
        directory: u64,
    },
    /// A learner that has caught up gets a vote.
    Promote {
        node: u64,
    },
    Remove {
        node: u64,
    },
}

/// Why the leader did not take something.
#[derive(Debug)]
pub enum Refused {
    /// This node does not lead in the term that the caller names.
    NotLeading,
    /// Too many bytes are not committed yet, or the lead is being handed over. Another try may succeed.
    Busy,
    /// The entry is larger than any may be.
    TooLarge,
    /// An earlier change of members is not applied yet.
    ChangeUnderWay,
    /// The change makes no sense for these members, or the position is what it was.
    Pointless(&'static str),
    Stopped(Stopped),
}

/// A proposed entry that is not committed.
#[derive(Debug)]
struct Open {
    place: Place,
    bytes: usize,
}

/// Claims and open answers of the term in which this node leads.
#[derive(Debug, Default)]
pub(super) struct Lead {
    term: Option<u64>,
    /// The first entry of the term is applied, and with it everything that was committed before.
    admits: bool,
    /// The log's time when the term began.
    began_ns: u64,
    /// This node's clock when it was looked at first in the term.
    began_clock_ns: Option<u64>,
    claims: HashSet<EventId, RandomState>,
    open: VecDeque<Open>,
    uncommitted_bytes: usize,
    /// The entry that makes the last change of members known on disk.
    pub confirmation: u64,
}

impl Lead {
    /// The log's time goes on from its last entry by the clock of the leader.
    fn log_time_ns(&self, now_ns: u64) -> u64 {
        let passed_ns = now_ns - self.began_clock_ns.unwrap_or(now_ns);
        if in_place(Mend::LogTime) { self.began_ns + passed_ns } else { now_ns }
    }

    /// Whether the id of an applied event may be entered as committed.
    pub fn yields(&mut self, id: &EventId, tip: &Tip) -> bool {
        if self.term == Some(tip.term) {
            self.claims.remove(id);
        }
        in_place(Mend::ClaimsApart) || !self.claims.contains(id)
    }

    /// Takes the answers out that an applied entry decides.
    pub fn settle(&mut self, tip: &Tip, settled: &mut Vec<Place>) {
        self.admits |= self.term == Some(tip.term);
        let is_decided = |open: &mut Open| {
            if in_place(Mend::AnswersByTerm) {
                open.place.index <= tip.index
            } else {
                open.place.first_offset + u64::from(open.place.events) <= tip.next_offset
            }
        };
        while let Some(open) = self.open.pop_front_if(is_decided) {
            self.uncommitted_bytes -= open.bytes;
            let is_same = (open.place.index, open.place.term) == (tip.index, tip.term);
            if is_same || !in_place(Mend::AnswersByTerm) {
                settled.push(open.place);
            }
        }
    }
}

impl<R: Records> Node<R> {
    /// Ends the claims and open answers of a term in which this node does not lead any more.
    pub(super) fn follow_role(&mut self) {
        let term = self.leads().then(|| self.term());
        if self.lead.term == term {
            return;
        }
        if let Some(lost) = self.lead.term.take() {
            self.output.lost_term = Some(lost);
        }
        if in_place(Mend::ClaimsEndWithTerm) && in_place(Mend::ClaimsApart) {
            self.lead.claims.clear();
        }
        if in_place(Mend::AnswersByTerm) {
            self.lead.open.clear();
            self.lead.uncommitted_bytes = 0;
        }
        self.lead.term = term;
        self.lead.confirmation = 0;
        self.lead.admits = !in_place(Mend::AdmissionFollowsFirstEntry);
        (self.lead.began_ns, self.lead.began_clock_ns) = (self.raft.store().tip().time_ns, None);
    }

    pub(super) fn set_time(&mut self, now_ns: u64) {
        self.now_ns = self.now_ns.max(now_ns);
        self.lead.began_clock_ns.get_or_insert(self.now_ns);
    }

    /// Asks for the right to log an event with this id. An old time does no harm here: ids are then known for longer.
    pub fn claim(&mut self, id: &EventId, age: Age) -> Claim {
        let Some(term) = self.lead.term.filter(|_| self.lead.admits) else { return Claim::NotLeading };
        match self.ids.look_up(id, self.lead.log_time_ns(self.now_ns), age) {
            Lookup::Committed => Claim::Duplicate,
            Lookup::Unknown => Claim::Expired,
            Lookup::Absent if self.lead.claims.insert(*id) => Claim::New { term },
            Lookup::Absent => Claim::UnderWay,
        }
    }

    /// Gives up a claim, because the event is not to be logged now. It may come again.
    pub fn release(&mut self, term: u64, id: &EventId) {
        if self.lead.term == Some(term) || !in_place(Mend::ClaimsApart) {
            self.lead.claims.remove(id);
        }
    }

    /// How far back the leader finds duplicates at present.
    pub fn window_ns(&self) -> u64 {
        self.ids.window_ns(self.lead.log_time_ns(self.now_ns))
    }

    /// Logs events as one entry. `term` is that of their claims, and `now_ns` the time by the same clock as that of the ticks.
    pub fn propose(&mut self, now_ns: u64, term: u64, mut records: Vec<u8>, events: u32) -> Result<Place, Refused> {
        self.check_term(term)?;
        if records.len() > self.options.entry_bytes_max {
            return Err(Refused::TooLarge);
        }
        if in_place(Mend::EntriesAreDated) {
            self.set_time(now_ns);
        }
        let bytes = self.lead.uncommitted_bytes + records.len();
        // One entry may always be under way, however large it is.
        if self.lead.uncommitted_bytes > 0 && bytes > self.options.uncommitted_bytes {
            return Err(Refused::Busy);
        }
        let time_ns = self.lead.log_time_ns(self.now_ns);
        self.records.place(&mut records, self.raft.store().tip().next_offset, time_ns);
        self.propose_entry(Kind::Events, events, records)
    }

    /// Logs an entry without events, which shows that a majority answers.
    pub fn propose_probe(&mut self) -> Result<Place, Refused> {
        self.check_term(self.term())?;
        // It has no time of its own, because older nodes drop the time of such an entry when they read it from disk.
        let proposed = self.raft.propose(Vec::new(), Vec::new());
        self.note_proposed(proposed, 0, 0)
    }

    /// Logs where a durable name is. An empty position removes the name.
    pub fn propose_position(&mut self, term: u64, name: &str, position: &[u8]) -> Result<Place, Refused> {
        self.check_term(term)?;
        let known = self.state.positions.get(name);
        if known.map_or(&[][..], |known| known) == position {
            return Err(Refused::Pointless("the position is logged already"));
        }
        let replaced = known.map_or(0, |known| name.len() + known.len());
        let bytes = self.state.positions_bytes() - replaced + name.len() + position.len();
        if !position.is_empty() && bytes > POSITIONS_BYTES_MAX {
            return Err(Refused::TooLarge);
        }
        self.propose_entry(Kind::Position, 0, State::encode_position(name, position))
    }

    /// The positions of all names, and the term in which this node may log others. `None`: it does not lead, or does not know all yet.
    pub fn positions(&self) -> Option<(u64, &BTreeMap<String, Vec<u8>>)> {
        self.lead.term.filter(|_| self.lead.admits).map(|term| (term, &self.state.positions))
    }

    /// Changes the members. A removed node may be switched off once its removal is refused as pointless: the other members then remember
    /// it through a power cut. Before that they may need its vote.
    pub fn propose_change(&mut self, change: &Change) -> Result<Place, Refused> {
        let term = self.lead.term.ok_or(Refused::NotLeading)?;
        self.check_term(term)?;
        if self.raft.raft.has_pending_conf() || self.state.tip.index < self.lead.confirmation {
            return Err(Refused::ChangeUnderWay);
        }
        let voters = self.state.members.values().filter(|member| member.votes).count();
        let (node, kind, home) = match change {
            Change::AddLearner { node, .. } if self.state.members.contains_key(node) => {
                return Err(Refused::Pointless("the node is a member already"));
            }
            Change::AddLearner { node, .. } if self.state.removed.contains(node) => {
                return Err(Refused::Pointless("a node with this id was removed; take an id that was never used"));
            }
            Change::AddLearner { node, address, directory } => {
                (*node, ConfChangeType::AddLearnerNode, State::encode_home(address, *directory))
            }
            Change::Promote { node } if !self.has_caught_up(*node) => {
                return Err(Refused::Pointless("the node is not a learner that has caught up"));
            }
            Change::Promote { node } => (*node, ConfChangeType::AddNode, Vec::new()),
            Change::Remove { node } if !self.state.members.contains_key(node) => {
                return Err(Refused::Pointless("the node is not a member"));
            }
            Change::Remove { node } if voters == 1 && self.votes(*node) => {
                return Err(Refused::Pointless("the node is the last one that votes"));
            }
            Change::Remove { node } => (*node, ConfChangeType::RemoveNode, Vec::new()),
        };
        let mut single = ConfChangeSingle::new();
        single.node_id = node;
        single.set_change_type(kind);
        let mut change = ConfChangeV2::new();
        change.mut_changes().push(single);
        change.context = home.into();
        let context = self.stamp(Kind::Members, 0);
        let proposed = self.raft.propose_conf_change(context, change);
        self.note_proposed(proposed, 0, 0)
    }

    /// A learner that lacks no more than may be on its way to it.
    fn has_caught_up(&self, node: u64) -> bool {
        let is_learner = self.state.members.get(&node).is_some_and(|member| !member.votes);
        let matched = self.raft.raft.prs().get(node).map_or(0, |progress| progress.matched);
        is_learner && matched + self.options.messages_in_flight as u64 >= self.state.tip.index && matched > 0
    }

    fn check_term(&self, term: u64) -> Result<(), Refused> {
        let is_current = self.lead.term == Some(term) || (self.lead.term.is_some() && !in_place(Mend::ClaimsHaveTerms));
        if is_current && self.lead.admits { Ok(()) } else { Err(Refused::NotLeading) }
    }

    fn stamp(&self, kind: Kind, events: u32) -> Vec<u8> {
        Stamp { kind, events, time_ns: self.lead.log_time_ns(self.now_ns) }.encode()
    }

    fn propose_entry(&mut self, kind: Kind, events: u32, payload: Vec<u8>) -> Result<Place, Refused> {
        let (context, bytes) = (self.stamp(kind, events), payload.len());
        let proposed = self.raft.propose(context, payload);
        self.note_proposed(proposed, events, bytes)
    }

    fn note_proposed(&mut self, proposed: raft::Result<()>, events: u32, bytes: usize) -> Result<Place, Refused> {
        // Raft refuses while it hands the lead over.
        proposed.map_err(|_| Refused::Busy)?;
        let first_offset = self.raft.store().tip().next_offset;
        let place = Place { index: self.last_index(), term: self.term(), first_offset, events };
        self.lead.uncommitted_bytes += bytes;
        self.lead.open.push_back(Open { place, bytes });
        self.process().map_err(Refused::Stopped)?;
        Ok(place)
    }
}
