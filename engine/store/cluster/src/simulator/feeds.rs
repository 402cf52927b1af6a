//! Simulated feeds. Batches of events, with and without ids, arrive at several nodes, are buffered there, and are
//! forwarded to the leader for admission.

use std::collections::BTreeMap;

use super::machine::Machine;
use super::records;
use super::world::World;
use crate::Age;
use crate::EventId;
use crate::admission::{BatchProgress, Stage, Verdict};
use crate::format::Sequence;
use crate::node::Refused;
use eventstream_core::dedup::IdKey;

/// Maximum number of batches that a node buffers. Further batches are dropped, as datagrams would be.
const BUFFERED_MAX: usize = 6;
/// The client number used in the ids of events that come from a feed.
const FEED: u64 = 1000;

#[derive(Default)]
pub(crate) struct Feeds {
    sent: u64,
    /// The number of events without ids that have been created.
    labeled: u64,
    /// The next sequence number of each run of each machine.
    numbers: BTreeMap<(usize, u64), u64>,
    waiting: Vec<BufferedBatch>,
}

/// A batch that no leader has acknowledged yet.
struct BufferedBatch {
    /// The machine that buffers the batch, and the number of times that machine has started.
    sender: (usize, u64),
    events: Vec<EventId>,
    sequence: Sequence,
    is_resent: bool,
    arrived: u64,
    log_time_ns: u64,
    at_leader: Option<AtLeader>,
}

impl BufferedBatch {
    /// Returns the index and number of each event without an id.
    fn numbered(&self) -> Vec<(usize, Sequence)> {
        let events = (0..self.events.len()).filter(|event| !records::has_id(&self.events[*event]));
        events.zip(0..).map(|(event, index)| (event, self.sequence.event(index))).collect()
    }
}

struct AtLeader {
    leader: (usize, u64),
    progress: BatchProgress,
    /// The index and term of the last entry proposed for the batch.
    proposed: (u64, u64),
}

impl World<'_> {
    /// Delivers the same batch to most nodes. The batch may repeat a recent event.
    pub fn feed(&mut self) {
        let mut events = Vec::new();
        for _ in 0..=self.random.u64(..3) {
            self.feeds.sent += 1;
            events.push(match self.random.u64(..5) {
                0 | 4 => records::id(records::NO_ID, 0),
                1 => records::id(FEED, self.feeds.sent.saturating_sub(self.random.u64(..8))),
                _ => records::id(FEED, self.feeds.sent),
            });
        }
        for (at, machine) in self.machines.iter().enumerate() {
            let Some(node) = machine.node.as_ref().filter(|_| machine.paused_until <= self.time) else { continue };
            let (sender, log_time_ns) = ((at, machine.start), node.state().tip.time_ns);
            let buffered = self.feeds.waiting.iter().filter(|batch| batch.sender == sender).count();
            if buffered < BUFFERED_MAX && self.random.u64(..4) > 0 {
                let (mut events, arrived) = (events.clone(), self.time);
                let next = self.feeds.numbers.entry(sender).or_default();
                let oldest = self.feeds.waiting.iter().find(|batch| batch.sender == sender);
                let acknowledged = oldest.map_or(*next, |batch| batch.sequence.first);
                let mut sequence =
                    Sequence { node: machine.id, run: machine.start, first: *next, count: 0, acknowledged };
                for label in events.iter_mut().filter(|id| !records::has_id(id)) {
                    self.feeds.labeled += 1;
                    *label = records::id(records::NO_ID, self.feeds.labeled);
                    sequence.count += 1;
                }
                *next += u64::from(sequence.count);
                self.feeds.waiting.push(BufferedBatch {
                    sender,
                    events,
                    sequence,
                    is_resent: false,
                    arrived,
                    log_time_ns,
                    at_leader: None,
                });
            }
        }
    }

    /// Moves each waiting batch one step forward.
    pub fn forward(&mut self) {
        for mut batch in std::mem::take(&mut self.feeds.waiting) {
            if !self.step_batch(&mut batch) {
                self.feeds.waiting.push(batch);
            }
        }
    }

    /// Returns whether all batches are acknowledged. Ignores batches on nodes that may never reach a leader.
    pub fn are_feeds_acknowledged(&self) -> bool {
        self.feeds.waiting.iter().all(|batch| {
            let machine = &self.machines[batch.sender.0];
            machine.may_stay_behind || !self.truth.state.members.contains_key(&machine.id)
        })
    }

    /// Advances a batch by one step. Returns `true` once the batch has been acknowledged, or has been lost because its
    /// node stopped.
    fn step_batch(&mut self, batch: &mut BufferedBatch) -> bool {
        let sender = &self.machines[batch.sender.0];
        let is_gone = sender.start != batch.sender.1;
        let is_cut = |from: u64, to: u64| self.cut.get(&(from, to)).is_some_and(|cut| cut.loses(self.time));
        let named = sender.node.as_ref().and_then(|node| node.leader());
        let reached = named.filter(|id| !is_gone && !is_cut(sender.id, *id) && !is_cut(*id, sender.id));
        let reached = reached.map(|id| (id as usize - 1, self.machines[id as usize - 1].start));
        let reconnects = !self.is_healed && self.random.u64(..20) == 0;
        if batch.at_leader.as_ref().is_some_and(|open| reconnects || Some(open.leader) != reached) {
            self.return_batch(batch);
        }
        let is_paused = |at: usize| self.machines[at].paused_until > self.time;
        let Some(leader) = reached.filter(|(at, _)| !is_paused(*at) && !is_paused(batch.sender.0)) else {
            return is_gone;
        };
        let is_accepted = self.admit(batch, leader);
        self.collect(leader.0);
        if !is_accepted {
            self.return_batch(batch);
        }
        batch.at_leader.as_ref().is_some_and(|open| open.progress.at(Stage::Ended).count() == batch.events.len())
    }

    /// Runs one step on the leader: proposes admitted events, waits for their commit, or claims ids. Returns `false` if
    /// the batch must go back to its sender.
    fn admit(&mut self, batch: &mut BufferedBatch, leader: (usize, u64)) -> bool {
        let machine = &mut self.machines[leader.0];
        let Some(node) = machine.node.as_mut() else { return false };
        let (is_new, numbered) = (batch.at_leader.is_none(), batch.numbered());
        let open = batch.at_leader.get_or_insert_with(|| {
            let progress = BatchProgress::new(batch.events.iter().map(records::has_id), node.term());
            AtLeader { leader, progress, proposed: (0, 0) }
        });
        if is_new && std::mem::replace(&mut batch.is_resent, true) {
            let Some(logged) = node.logged(batch.sequence) else { return false };
            for ((event, _), _) in numbered.iter().zip(logged).filter(|(_, is_logged)| *is_logged) {
                assert!(self.truth.has(&batch.events[*event]), "an event has a receipt but is not logged");
                open.progress.set(*event, Stage::Ended);
            }
        }
        let [mut admitted, at_worker, unclaimed] = [Stage::Admitted, Stage::AtWorker, Stage::Unclaimed]
            .map(|stage| open.progress.at(stage).collect::<Vec<_>>());
        if !is_new && !admitted.is_empty() {
            // Retries and the size limit spread a batch over several entries, in any order.
            self.random.shuffle(&mut admitted);
            admitted.truncate(self.random.usize(1..=admitted.len()));
            let receipt = numbered.iter().filter(|(event, _)| admitted.contains(event)).map(|(_, one)| *one).collect();
            let ids: Vec<_> = admitted.iter().map(|event| batch.events[*event]).collect();
            let now_ns = Machine::time_of(machine.clock, self.time);
            match node.propose_forwarded(now_ns, open.progress.term(), records::events(node.state(), &ids, 0), &receipt)
            {
                Ok(place) => {
                    open.proposed = (place.index, place.term);
                    admitted.iter().for_each(|event| open.progress.set(*event, Stage::AtWorker));
                    self.truth.note_window(&place, self.profile.window * super::world::TICK, self.time);
                    self.truth.note_arrival(&place, batch.arrived);
                }
                Err(Refused::Stopped(stopped)) => panic!("{stopped}"),
                Err(_) => return false,
            }
        } else if !at_worker.is_empty() {
            if !node.is_leader() || node.term() != open.proposed.1 {
                return false;
            }
            if node.state().tip.index >= open.proposed.0 {
                at_worker.iter().for_each(|event| open.progress.set(*event, Stage::Ended));
            }
        } else {
            let age = Age { waited_ns: self.time - batch.arrived, log_time_ns: batch.log_time_ns };
            for event in unclaimed {
                let id = &batch.events[event];
                match open.progress.claimed(event, node.claim(&IdKey::global(*id), age)) {
                    Verdict::Continue => continue,
                    Verdict::Duplicate => assert!(self.truth.has(id), "{id:?} is not a duplicate"),
                    Verdict::Expired => self.summary.expired += 1,
                    Verdict::Return { release } => {
                        release.iter().for_each(|term| node.release(*term, &IdKey::global(*id)));
                        return false;
                    }
                }
                open.progress.set(event, Stage::Ended);
            }
        }
        true
    }

    /// Releases the claims of events that were not proposed. The sender forwards the whole batch again.
    fn return_batch(&mut self, batch: &mut BufferedBatch) {
        let Some(AtLeader { leader: (at, start), progress, .. }) = batch.at_leader.take() else { return };
        let machine = &mut self.machines[at];
        let Some(node) = machine.node.as_mut().filter(|_| machine.start == start) else { return };
        progress
            .at(Stage::Admitted)
            .for_each(|event| node.release(progress.term(), &IdKey::global(batch.events[event])));
    }
}
