//! Leader-only operations: admitting events and proposing entries.

use std::collections::{BTreeMap, HashSet, VecDeque};

use eventstream_core::dedup::IdKey;
use foldhash::fast::RandomState;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, Message, MessageType};

use super::committed::{Age, Lookup};
use super::{Node, Records, Stopped};
use crate::format::{Kind, NewRuns, POSITIONS_BYTES_MAX, Receipt, Receipts, Sequence, Stamp, State, StreamEnds, Tip};
use crate::safeguard::{Safeguard, is_enabled};

/// The events of a new entry.
#[derive(Debug)]
pub enum Events {
    /// Plain records and their number. The log accepts these only until it is [upgraded](State::is_upgraded).
    Plain(Vec<u8>, u32),
    Runs(Box<NewRuns>),
}

/// The position of a proposed entry in the log. Another leader may later reuse the same index and offsets, so the term
/// is included to identify the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub index: u64,
    pub term: u64,
    /// Number of events in the log before the entry.
    pub first_offset: u64,
    pub events: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The id is new. The caller must either handle the event and propose it in `term`, or release the id.
    New { term: u64 },
    /// An event with the same id is in flight and not yet committed.
    UnderWay,
    /// An event with the same id is already committed, so this one can be acknowledged as replicated.
    Duplicate,
    /// The event has waited too long to be checked for duplicates, and must not be logged.
    Expired,
    /// This node is not the leader, or has not yet applied all committed entries.
    NotLeading,
}

/// A membership change. Only one can be in progress at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a node as a learner. It receives the log before it votes, so it cannot block a quorum while catching up.
    AddLearner {
        node: u64,
        address: String,
        /// The id of the node's data directory.
        directory: u64,
    },
    /// Promotes a learner that has caught up to a voter.
    Promote {
        node: u64,
    },
    Remove {
        node: u64,
    },
}

/// Returns raft's form of a change to one member. `context` is the member's encoded location, or empty.
pub(crate) fn conf_change(change_type: ConfChangeType, node_id: u64, context: Vec<u8>) -> ConfChangeV2 {
    let single = ConfChangeSingle { change_type, node_id, ..ConfChangeSingle::default() };
    ConfChangeV2 { changes: vec![single].into(), context: context.into(), ..ConfChangeV2::default() }
}

/// The reason why a proposal was rejected.
#[derive(Debug)]
pub enum Refused {
    /// This node is not the leader in the given term.
    NotLeading,
    /// Too many bytes are uncommitted, a leadership transfer is in progress, or another copy of a forwarded event has
    /// been proposed. Retrying may succeed.
    Busy,
    /// The entry exceeds the maximum size.
    TooLarge,
    /// An earlier membership change has not been applied yet.
    ChangeUnderWay,
    /// The change is invalid for the current membership, or the position is unchanged.
    Pointless(&'static str),
    Stopped(Stopped),
}

/// A proposed entry that is not yet committed.
#[derive(Debug)]
struct PendingProposal {
    place: Place,
    bytes: usize,
}

/// The claims and pending proposals for the term in which this node is the leader.
#[derive(Debug, Default)]
pub(super) struct Lead {
    term: Option<u64>,
    /// Whether the leader may admit events. Set once the term's first entry has been applied, which implies that all
    /// earlier committed entries have been applied too.
    admits: bool,
    /// The log time at the start of the term.
    began_ns: u64,
    /// This node's first clock reading in the term.
    began_clock_ns: Option<u64>,
    claims: HashSet<IdKey, RandomState>,
    /// The receipts up to the last proposed entry, or `None` if none has been proposed in this term.
    receipts: Option<Receipts>,
    /// The same for the ends of the streams.
    ends: Option<StreamEnds>,
    open: VecDeque<PendingProposal>,
    uncommitted_bytes: usize,
    /// Index of the entry that follows the last membership change and records on disk that the change is committed.
    /// Further changes are rejected until this entry has been applied.
    pub confirmation: u64,
}

impl Lead {
    /// Returns the current log time: the time of the last entry before this term, plus the time elapsed on the leader's
    /// clock.
    pub fn log_time_ns(&self, now_ns: u64) -> u64 {
        let passed_ns = now_ns - self.began_clock_ns.unwrap_or(now_ns);
        if is_enabled(Safeguard::LogTime) { self.began_ns + passed_ns } else { now_ns }
    }

    /// Returns whether this node has proposed the entry, and still leads its term.
    pub fn has_proposed(&self, tip: &Tip) -> bool {
        self.term == Some(tip.term)
    }

    /// Releases the claim on an applied event's id, and returns whether the id may be recorded as committed.
    pub fn may_commit_id(&mut self, id: &IdKey, tip: &Tip) -> bool {
        if self.has_proposed(tip) {
            self.claims.remove(id);
        }
        is_enabled(Safeguard::ClaimsApart) || !self.claims.contains(id)
    }

    /// Removes the pending proposals that the applied entry resolves, and adds the successful ones to `settled`.
    pub fn settle(&mut self, tip: &Tip, settled: &mut Vec<Place>) {
        self.admits |= self.has_proposed(tip);
        let is_decided = |open: &mut PendingProposal| {
            if is_enabled(Safeguard::AcksByTerm) {
                open.place.index <= tip.index
            } else {
                open.place.first_offset + u64::from(open.place.events) <= tip.next_offset
            }
        };
        while let Some(open) = self.open.pop_front_if(is_decided) {
            self.uncommitted_bytes -= open.bytes;
            let is_same = (open.place.index, open.place.term) == (tip.index, tip.term);
            if is_same || !is_enabled(Safeguard::AcksByTerm) {
                settled.push(open.place);
            }
        }
    }
}

impl<R: Records> Node<R> {
    /// Drops the claims and pending proposals if this node is no longer the leader of their term.
    pub(super) fn follow_role(&mut self) {
        let term = self.leads().then(|| self.term());
        if self.lead.term == term {
            return;
        }
        if let Some(lost) = self.lead.term.take() {
            self.output.lost_term = Some(lost);
        }
        if is_enabled(Safeguard::ClaimsEndWithTerm) && is_enabled(Safeguard::ClaimsApart) {
            self.lead.claims.clear();
        }
        if is_enabled(Safeguard::AcksByTerm) {
            self.lead.open.clear();
            self.lead.uncommitted_bytes = 0;
        }
        self.lead.term = term;
        self.lead.confirmation = 0;
        (self.lead.receipts, self.lead.ends) = (None, None);
        self.lead.admits = !is_enabled(Safeguard::AdmissionFollowsFirstEntry);
        (self.lead.began_ns, self.lead.began_clock_ns) = (self.log().tip().time_ns, None);
    }

    pub(super) fn set_time(&mut self, now_ns: u64) {
        self.now_ns = self.now_ns.max(now_ns);
        self.lead.began_clock_ns.get_or_insert(self.now_ns);
    }

    /// Claims an event id, which reserves the right to append that event. A stale clock reading is harmless here,
    /// because it only causes ids to be retained for longer.
    pub fn claim(&mut self, id: &IdKey, age: Age) -> Claim {
        let Some(term) = self.lead.term.filter(|_| self.lead.admits) else { return Claim::NotLeading };
        match self.ids.look_up(id, self.lead.log_time_ns(self.now_ns), age) {
            Lookup::Committed => Claim::Duplicate,
            Lookup::Unknown => Claim::Expired,
            Lookup::Absent if self.lead.claims.insert(*id) => Claim::New { term },
            Lookup::Absent => Claim::UnderWay,
        }
    }

    /// Releases the claim for an event that will not be appended. The event may be submitted again.
    pub fn release(&mut self, term: u64, id: &IdKey) {
        if self.lead.term == Some(term) || !is_enabled(Safeguard::ClaimsApart) {
            self.lead.claims.remove(id);
        }
    }

    /// Proposes events as a single entry. `term` is the term of their claims. `now_ns` must come from the same clock as
    /// the ticks.
    pub fn propose(&mut self, now_ns: u64, term: u64, events: Events) -> Result<Place, Refused> {
        self.propose_forwarded(now_ns, term, events, &Receipt::default())
    }

    /// Like [`propose`](Self::propose), but refuses the entry if the log already has one of the events in `receipt`.
    /// Their node then resends them, and [`logged`](Self::logged) shows which ones to leave out.
    pub(crate) fn propose_forwarded(
        &mut self,
        now_ns: u64,
        term: u64,
        events: Events,
        receipt: &Receipt,
    ) -> Result<Place, Refused> {
        self.check_term(term)?;
        let proposed = self.lead.receipts.as_ref().filter(|_| is_enabled(Safeguard::ProposedReceiptsCount));
        if proposed.unwrap_or(&self.state.receipts).conflict_with(receipt) {
            return Err(Refused::Busy);
        }
        if is_enabled(Safeguard::EntriesAreDated) {
            self.set_time(now_ns);
        }
        let mut ends = self.lead.ends.clone().unwrap_or_else(|| self.state.stream_ends());
        let (kind, count, payload) = self.encode(events, &mut ends)?;
        let bytes = payload.len();
        // Always allow one entry in flight, regardless of its size.
        if self.lead.uncommitted_bytes > 0 && self.lead.uncommitted_bytes + bytes > self.options.uncommitted_bytes {
            return Err(Refused::Busy);
        }
        let context = self.stamp(kind, count);
        let proposed = match receipt.is_empty() {
            true => self.raft.propose(context, payload),
            false => self
                .propose_receipt(receipt, Entry { context: context.into(), data: payload.into(), ..Entry::default() }),
        };
        if proposed.is_ok() && kind == Kind::Runs {
            self.lead.ends = Some(ends);
        }
        self.note_proposed(proposed, count, bytes)
    }

    /// Gives events their offsets. Returns the kind of their entry, their number and the payload.
    fn encode(&self, events: Events, ends: &mut StreamEnds) -> Result<(Kind, u32, Vec<u8>), Refused> {
        match events {
            // The proposer has not seen the upgrade yet, and gets the events again.
            Events::Plain(..) if self.state.is_upgraded() => Err(Refused::Busy),
            Events::Plain(records, _) if records.len() > self.options.entry_bytes_max => Err(Refused::TooLarge),
            Events::Plain(mut records, count) => {
                self.records.place(&mut records, self.log().tip().next_offset, self.lead.log_time_ns(self.now_ns));
                Ok((Kind::Events, count, records))
            }
            // The state has the ends of the plain records only once they are all applied.
            Events::Runs(_)
                if self.lead.ends.is_none() && self.log().tip().next_offset > self.state.tip.next_offset =>
            {
                Err(Refused::Busy)
            }
            Events::Runs(runs) => Ok((Kind::Runs, runs.event_count(), runs.encode(ends))),
        }
    }

    /// Proposes a receipt and its events together, so that they are adjacent and share a message and a sync.
    fn propose_receipt(&mut self, receipt: &Receipt, events: Entry) -> raft::Result<()> {
        let first = Entry { data: receipt.encode().into(), ..Entry::default() };
        let (from, entries) = (self.identity().node, [first, events].into_iter().collect());
        self.raft.raft.step(Message { msg_type: MessageType::MsgPropose, from, entries, ..Message::default() })?;
        self.lead.receipts.get_or_insert_with(|| self.state.receipts.clone()).add(receipt);
        Ok(())
    }

    /// Returns whether each of these events is committed, or `None` if this node does not admit events.
    pub fn logged(&self, events: Sequence) -> Option<Vec<bool>> {
        self.check_term(self.term()).ok()?;
        Some((0..events.count).map(|index| self.state.receipts.contain(&events.event(index))).collect())
    }

    /// Proposes a timestamp if the log needs one. If raft refuses it, the next tick retries.
    pub(super) fn propose_timestamp(&mut self) {
        if self.check_term(self.term()).is_err() {
            return;
        }
        // A position without a name changes nothing. It only records the time.
        if self.log().needs_timestamp(self.lead.log_time_ns(self.now_ns)) {
            let _ = self.raft.propose(self.stamp(Kind::Position, 0), Vec::new());
        }
    }

    /// Proposes an empty entry, to verify that a majority is responding.
    pub(crate) fn propose_probe(&mut self) -> Result<Place, Refused> {
        self.check_term(self.term())?;
        let proposed = self.raft.propose(Vec::new(), Vec::new());
        self.note_proposed(proposed, 0, 0)
    }

    /// Proposes positions in their order, up to the first that is refused. Returns the place of the last one.
    pub(crate) fn propose_positions(&mut self, term: u64, entries: &[(String, Vec<u8>)]) -> Result<Place, Refused> {
        let mut last = Err(Refused::Pointless("the positions are already stored"));
        for (name, position) in entries {
            match self.propose_position(term, name, position) {
                Err(Refused::Pointless(_)) => {}
                proposed => last = Ok(proposed?),
            }
        }
        last
    }

    /// Proposes a new position for a durable subscription. An empty position deletes the subscription.
    pub(crate) fn propose_position(&mut self, term: u64, name: &str, position: &[u8]) -> Result<Place, Refused> {
        self.check_term(term)?;
        let known = self.state.positions.get(name);
        if known.map_or(&[][..], |known| known) == position {
            return Err(Refused::Pointless("the position is already stored"));
        }
        let replaced = known.map_or(0, |known| name.len() + known.len());
        let bytes = self.state.positions_bytes() - replaced + name.len() + position.len();
        if !position.is_empty() && bytes > POSITIONS_BYTES_MAX {
            return Err(Refused::TooLarge);
        }
        self.propose_entry(Kind::Position, 0, State::encode_position(name, position))
    }

    /// Returns the current term and the positions of all durable subscriptions, or `None` if this node is not the
    /// leader or has not yet applied all committed entries.
    pub fn positions(&self) -> Option<(u64, &BTreeMap<String, Vec<u8>>)> {
        self.lead.term.filter(|_| self.lead.admits).map(|term| (term, &self.state.positions))
    }

    /// Proposes a membership change.
    ///
    /// Before shutting down a removed node, repeat the removal until it returns [`Refused::Pointless`]. At that point,
    /// the removal is durable on the other members and survives a power failure. Until then, they may still need the
    /// removed node's vote.
    pub(crate) fn propose_change(&mut self, change: &Change) -> Result<Place, Refused> {
        let term = self.lead.term.ok_or(Refused::NotLeading)?;
        self.check_term(term)?;
        if self.is_changing_members() {
            return Err(Refused::ChangeUnderWay);
        }
        let voters = self.state.members.values().filter(|member| member.votes).count();
        let (node, kind, home) = match change {
            Change::AddLearner { node, .. } if self.state.members.contains_key(node) => {
                return Err(Refused::Pointless("the node is already a member"));
            }
            Change::AddLearner { node, .. } if self.state.removed.contains(node) => {
                return Err(Refused::Pointless("a node with this id was removed; use an id that has never been used"));
            }
            Change::AddLearner { node, address, directory } => {
                (*node, ConfChangeType::AddLearnerNode, State::encode_location(address, *directory))
            }
            Change::Promote { node } if !self.has_caught_up(*node) => {
                return Err(Refused::Pointless("the node is not a learner, or has not caught up yet"));
            }
            Change::Promote { node } => (*node, ConfChangeType::AddNode, Vec::new()),
            Change::Remove { node } if !self.state.members.contains_key(node) => {
                return Err(Refused::Pointless("the node is not a member"));
            }
            Change::Remove { node } if voters == 1 && self.votes(*node) => {
                return Err(Refused::Pointless("the node is the last voter"));
            }
            Change::Remove { node } => (*node, ConfChangeType::RemoveNode, Vec::new()),
        };
        let proposed = self.raft.propose_conf_change(self.stamp(Kind::Members, 0), conf_change(kind, node, home));
        self.note_proposed(proposed, 0, 0)
    }

    /// Returns whether this leader has a membership change that is not complete.
    pub(crate) fn is_changing_members(&self) -> bool {
        self.raft.raft.has_pending_conf() || self.state.tip.index < self.lead.confirmation
    }

    /// Returns whether `node` is a learner that has caught up. It may lag by at most `messages_in_flight` entries.
    fn has_caught_up(&self, node: u64) -> bool {
        let is_learner = self.state.members.get(&node).is_some_and(|member| !member.votes);
        let matched = self.raft.raft.prs().get(node).map_or(0, |progress| progress.matched);
        is_learner && matched + self.options.messages_in_flight as u64 >= self.state.tip.index && matched > 0
    }

    pub(super) fn check_term(&self, term: u64) -> Result<(), Refused> {
        let is_current =
            self.lead.term == Some(term) || (self.lead.term.is_some() && !is_enabled(Safeguard::ClaimsHaveTerms));
        if is_current && self.lead.admits { Ok(()) } else { Err(Refused::NotLeading) }
    }

    pub(super) fn stamp(&self, kind: Kind, events: u32) -> Vec<u8> {
        Stamp { kind, events, time_ns: self.lead.log_time_ns(self.now_ns) }.encode()
    }

    fn propose_entry(&mut self, kind: Kind, events: u32, payload: Vec<u8>) -> Result<Place, Refused> {
        let (context, bytes) = (self.stamp(kind, events), payload.len());
        let proposed = self.raft.propose(context, payload);
        self.note_proposed(proposed, events, bytes)
    }

    fn note_proposed(&mut self, proposed: raft::Result<()>, events: u32, bytes: usize) -> Result<Place, Refused> {
        // Raft rejects proposals during a leadership transfer.
        proposed.map_err(|_| Refused::Busy)?;
        let first_offset = self.log().tip().next_offset;
        let place = Place { index: self.last_index(), term: self.term(), first_offset, events };
        self.lead.uncommitted_bytes += bytes;
        self.lead.open.push_back(PendingProposal { place, bytes });
        self.process().map_err(Refused::Stopped)?;
        Ok(place)
    }
}
