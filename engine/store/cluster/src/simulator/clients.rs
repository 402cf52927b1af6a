//! Simulated clients. Each resends its events until they are acknowledged, and resends some of them afterwards as
//! duplicates.

use super::machine::Machine;
use super::records;
use super::world::World;
use crate::Age;
use crate::EventId;
use crate::node::{Claim, Refused};
use eventstream_core::dedup::IdKey;

#[derive(Debug, Default)]
pub struct Client {
    sent: u64,
    pub waiting: Vec<EventId>,
    answered: Vec<EventId>,
    /// The machine that received this client's most recent events.
    pub leader: usize,
}

impl Client {
    pub fn is_answered(&self) -> bool {
        self.waiting.is_empty()
    }
}

/// Events whose ids have been claimed and that are being handled.
#[derive(Clone, Debug)]
pub struct Handled {
    pub machine: usize,
    pub start: u64,
    pub term: u64,
    pub ids: Vec<EventId>,
}

impl World<'_> {
    /// Sends a few events from a client: new events, retries of unacknowledged events, or duplicates of acknowledged
    /// ones.
    pub fn send_events(&mut self, client: usize) {
        let count = 1 + self.random.u64(..3);
        let mut ids = Vec::new();
        for _ in 0..count {
            let sender = &mut self.clients[client];
            let choice = self.random.u64(..8);
            let brings_again = choice == 0 && !self.is_healed;
            let old = if brings_again { &sender.answered } else { &sender.waiting };
            if !old.is_empty() && (choice < 4 || self.is_healed || sender.waiting.len() > 8) {
                // Some of the acknowledged events are about one deduplication window old.
                let back = self.random.usize(..old.len().min(if brings_again { 100 } else { 6 }));
                ids.push(old[old.len() - 1 - back]);
            } else if !self.is_healed {
                sender.sent += 1;
                let id = records::id(client as u64, sender.sent);
                sender.waiting.push(id);
                ids.push(id);
            }
        }
        ids.sort_unstable();
        ids.dedup();
        self.find_leader(client);
        self.offer(self.clients[client].leader, &ids);
    }

    /// Picks the client's next target. It is usually the leader reported by the previous target, which may be out of
    /// date.
    fn find_leader(&mut self, client: usize) {
        let asked = &self.machines[self.clients[client].leader];
        let named = asked.node.as_ref().and_then(|node| node.leader()).filter(|_| self.random.u64(..6) > 0);
        let any = self.random.u64(..self.machines.len() as u64);
        self.clients[client].leader = named.map_or(any, |leader| leader - 1) as usize;
    }

    /// Submits events to a node, which admits them if it is the leader.
    fn offer(&mut self, machine: usize, ids: &[EventId]) {
        if self.machines[machine].paused_until > self.time {
            return;
        }
        let Some(node) = &mut self.machines[machine].node else { return };
        let (mut claimed, mut known, mut claimed_in) = (Vec::new(), Vec::new(), 0);
        for id in ids {
            match node.claim(&IdKey::global(*id), Age::default()) {
                Claim::New { term } => {
                    claimed_in = term;
                    claimed.push(*id);
                }
                Claim::Duplicate => known.push(*id),
                Claim::Expired => panic!("an event expired without having waited"),
                Claim::UnderWay | Claim::NotLeading => {}
            }
        }
        self.summary.duplicates += known.len() as u64;
        known.iter().for_each(|id| self.answer(id));
        if !claimed.is_empty() {
            let start = self.machines[machine].start;
            let handled = Handled { machine, start, term: claimed_in, ids: claimed };
            // Most events are handled immediately. Some are slow or are retried later.
            let delay = if self.random.u64(..8) == 0 { self.random.u64(..self.profile.handler_delay) } else { 0 };
            if delay == 0 { self.propose(handled) } else { self.handle_later(delay, handled) }
        }
    }

    /// Proposes events that have been handled, or occasionally releases their claims instead.
    pub fn propose(&mut self, handled: Handled) {
        let Handled { machine, start, term, ids } = handled;
        let filler = if self.random.u64(..30) == 0 { 3000 } else { self.random.usize(..40) };
        let gives_back = self.random.u64(..16) == 0;
        if self.machines[machine].paused_until > self.time {
            let delay = self.machines[machine].paused_until - self.time;
            return self.handle_later(delay, Handled { machine, start, term, ids });
        }
        let machine = &mut self.machines[machine];
        let Some(node) = machine.node.as_mut().filter(|_| machine.start == start) else { return };
        if gives_back {
            ids.iter().for_each(|id| node.release(term, &IdKey::global(*id)));
            return;
        }
        let now_ns = Machine::time_of(machine.clock, self.time);
        match node.propose(now_ns, term, records::events(node.state(), &ids, filler)) {
            Ok(place) => {
                machine.proposed.insert((place.index, place.term), ids);
                self.truth.note_window(&place, self.profile.window * super::world::TICK, self.time);
            }
            Err(Refused::Stopped(stopped)) => panic!("{stopped}"),
            Err(_) => ids.iter().for_each(|id| node.release(term, &IdKey::global(*id))),
        }
    }

    /// Acknowledges an event to its client as replicated.
    pub fn answer(&mut self, id: &EventId) {
        if !self.truth.has(id) {
            self.violated(format!("event {id:?} was acknowledged but is not committed"));
        }
        let client = u64::from_be_bytes(id[..8].try_into().unwrap()) as usize;
        let client = &mut self.clients[client];
        if let Some(at) = client.waiting.iter().position(|waiting| waiting == id) {
            client.waiting.remove(at);
            client.answered.push(*id);
            self.summary.events_answered += 1;
        }
    }
}
