//! Consumer groups on every node, with the real leases and registry, and an operator who moves, replays and deletes them.
//!
//! The first name competes for its lease from any node. The second is exclusive to the leader's.
//!
//! **Invariant**: once the cluster has healed, each name has finished every event, and has finished it again after each
//! move, replay and deletion that was confirmed.

use eventstream_names::calls::{Call, Destination, Letter, Purpose, Reply};
use eventstream_names::lease::{Effect, Lease, Outcome, Request, Subject};
use eventstream_names::pending::{PendingDeliveries, Seat};
use eventstream_names::registry::{Registry, ReplicatedStreams, Tenure};
use eventstream_names::{Definition, NameKind, SavedPosition};
use eventstream_protocol::TopicFilter;

use super::machine::Machine;
use super::world::{TICK, World};
use crate::node::Refused;

const NAMES: [&str; 2] = ["anywhere", "exclusive"];
const STREAM: &str = "replicated";
/// Length of a unit of simulation time, which makes an election take a second.
const UNIT_NS: u64 = 200_000;
const CLAIM_TIMEOUT: u64 = 50 * TICK;
const MEMBER: (u64, u32) = (1, 1);

/// The sender of a call.
#[derive(Clone, Copy)]
enum Caller {
    Node {
        at: usize,
        run: u64,
        sequence: u64,
    },
    /// The operator, whose change requires `name` to finish one record again, or all of them.
    Operator {
        name: usize,
        offset: Option<u64>,
        asked_at: u64,
    },
}

enum Packet {
    Call(Caller, Call),
    Reply(Caller, Result<Reply, String>),
}

struct Cursor {
    lease: Lease,
    pending: PendingDeliveries,
    /// The records that the member has received. It may respond after they were taken back.
    received: Vec<u64>,
    has_changed: bool,
    is_stalled: bool,
}

impl Cursor {
    fn new(lease: Lease) -> Self {
        let pending = PendingDeliveries::restored(false, &SavedPosition::at(1, 0));
        Self { lease, pending, received: Vec::new(), has_changed: false, is_stalled: false }
    }

    fn has_member(&self) -> bool {
        !self.pending.members().is_empty()
    }
}

/// One run of a machine's delivery agent.
struct Agent {
    start: u64,
    run: u64,
    sequence: u64,
    cursors: [Cursor; 2],
    /// The names in the request that is under way, and the machine's time at its start.
    exchange: Option<(Vec<usize>, u64)>,
    registry: Option<Registry<Caller>>,
    /// The index of the last entry of the registry's batch.
    saving_index: Option<u64>,
}

/// The times at which a name last finished each record, and since which it must have.
#[derive(Default)]
struct Progress {
    finished_at: Vec<u64>,
    all_required_since: u64,
    replays: Vec<(u64, u64)>,
    dead_letters: Vec<u64>,
}

#[derive(Default)]
pub struct Names {
    agents: Vec<Option<Agent>>,
    /// Each packet with its time of arrival and its receiver.
    network: Vec<(u64, usize, Packet)>,
    progress: [Progress; 2],
}

struct Copy(u64);

impl ReplicatedStreams for Copy {
    fn end_offset(&self, _: &str) -> u64 {
        self.0
    }

    fn position_at(&self, _: &str, _: Destination) -> Result<SavedPosition, String> {
        Ok(SavedPosition::at(1, 0))
    }
}

impl World<'_> {
    /// Runs one duty cycle on every machine that is up.
    pub fn step_names(&mut self) {
        self.names.agents.resize_with(self.machines.len(), || None);
        for at in 0..self.machines.len() {
            let machine = &self.machines[at];
            let Some(end) = machine.node.as_ref().map(|node| node.state().tip.next_offset) else { continue };
            if machine.paused_until > self.time {
                continue;
            }
            let now = Machine::time_of(machine.clock, self.time) * UNIT_NS;
            let mut agent = self.agent_of(at);
            self.lead(at, &mut agent, now);
            self.receive(at, &mut agent, end, now);
            (0..NAMES.len()).for_each(|name| self.serve(name, &mut agent, end, now));
            self.claim(at, &mut agent, end, now);
            if !self.is_healed && self.random.u64(..150) == 0 {
                self.change_name(at);
            }
            self.names.agents[at] = Some(agent);
            self.collect(at);
        }
    }

    /// Only the stamps outlast a restart.
    fn agent_of(&mut self, at: usize) -> Agent {
        let start = self.machines[at].start;
        match self.names.agents[at].take() {
            Some(agent) if agent.start == start => agent,
            old => {
                let stamp = old.and_then(|old| old.cursors[0].lease.stamp);
                let cursors = [stamp, None].map(|stamp| Cursor::new(Lease::new(stamp)));
                Agent {
                    start,
                    run: self.random.u64(..),
                    sequence: 0,
                    cursors,
                    exchange: None,
                    registry: None,
                    saving_index: None,
                }
            }
        }
    }

    fn post(&mut self, from: usize, to: usize, packet: Packet) {
        let is_cut = |link| self.cut.get(&link).is_some_and(|cut| cut.loses(self.time));
        let is_lost = is_cut((from as u64 + 1, to as u64 + 1))
            || (!self.is_healed && self.random.u64(..1000) < self.profile.losses);
        // Some calls arrive after their senders have given up.
        let delay = if !self.is_healed && self.random.u64(..100) == 0 {
            self.random.u64(..2 * CLAIM_TIMEOUT)
        } else {
            self.delay()
        };
        if !is_lost {
            self.names.network.push((self.time + delay, to, packet));
        }
    }

    fn call_leader(&mut self, at: usize, caller: Caller, call: Call) {
        match self.machines[at].node.as_ref().and_then(|node| node.leader()) {
            Some(leader) => self.post(at, leader as usize - 1, Packet::Call(caller, call)),
            None => self.post(at, at, Packet::Reply(caller, Err("there is no leader".into()))),
        }
    }

    fn reply(&mut self, at: usize, caller: Caller, reply: Result<Reply, String>) {
        let to = if let Caller::Node { at, .. } = caller { at } else { at };
        self.post(at, to, Packet::Reply(caller, reply));
    }

    /// Keeps the registry while the machine leads, and saves its batches.
    fn lead(&mut self, at: usize, agent: &mut Agent, now: u64) {
        let seed = self.random.u64(..);
        let Some(node) = &mut self.machines[at].node else { return };
        let Some((term, entries)) = node.positions() else { return agent.registry = None };
        if agent.registry.as_ref().is_none_or(|registry| registry.term() != term) {
            let tenure = Tenure { log: 7, term, seed, first_stream: STREAM.into() };
            agent.registry = Some(Registry::load(tenure, entries.clone().into_iter().collect(), now));
            agent.saving_index = None;
        }
        let Some(registry) = &mut agent.registry else { return };
        registry.tick(now);
        if agent.saving_index.take_if(|index| *index <= node.state().tip.index).is_some() {
            registry.saved(true, now);
        }
        if let Some(batch) = registry.take_batch(now) {
            // The cluster may refuse an entry in the middle of a batch.
            let count = if !self.is_healed && self.random.u64(..8) == 0 {
                self.random.usize(..batch.len())
            } else {
                batch.len()
            };
            match node.propose_positions(term, &batch[..count]) {
                Err(Refused::Stopped(stopped)) => panic!("{stopped}"),
                Ok(place) if count == batch.len() => agent.saving_index = Some(place.index),
                result => registry.saved(count == batch.len() && matches!(result, Err(Refused::Pointless(_))), now),
            }
        }
        registry.take_replies().into_iter().for_each(|(caller, reply)| self.reply(at, caller, reply));
    }

    fn receive(&mut self, at: usize, agent: &mut Agent, end: u64, now: u64) {
        let arrived = self.names.network.extract_if(.., |(time, to, _)| *to == at && *time <= self.time);
        for (_, _, packet) in Vec::from_iter(arrived) {
            match (packet, &mut agent.registry) {
                (Packet::Call(caller, call), Some(registry)) => registry.handle(caller, call, &Copy(end), now),
                (Packet::Call(caller, _), None) => self.reply(at, caller, Err("the node is not the leader".into())),
                (Packet::Reply(Caller::Node { run, sequence, .. }, reply), _) => {
                    if (run, sequence) == (agent.run, agent.sequence) {
                        self.take_answers(agent, reply.ok(), now);
                    }
                }
                (Packet::Reply(Caller::Operator { name, offset, asked_at }, reply), _) => {
                    let progress = &mut self.names.progress[name];
                    match (reply, offset) {
                        (Ok(Reply::Replayed(taken)), Some(offset)) if taken == [true] => {
                            progress.replays.push((offset, asked_at))
                        }
                        (Ok(Reply::Moved(Some(_)) | Reply::Deleted(Some(_))), _) => {
                            progress.all_required_since = progress.all_required_since.max(asked_at);
                        }
                        _ => continue,
                    }
                    self.summary.name_changes += 1;
                    self.trace(|| format!("{} must finish {offset:?} again since {asked_at}", NAMES[name]));
                }
            }
        }
        if agent.exchange.as_ref().is_some_and(|(_, asked_at)| now > asked_at + CLAIM_TIMEOUT * UNIT_NS) {
            self.take_answers(agent, None, now);
        }
    }

    fn take_answers(&mut self, agent: &mut Agent, reply: Option<Reply>, now: u64) {
        let Some((names, asked_at)) = agent.exchange.take() else { return };
        let mut answers = reply.map(Reply::into_answers).unwrap_or_default().into_iter();
        for name in names {
            let cursor = &mut agent.cursors[name];
            if cursor.lease.apply(answers.next(), &mut cursor.pending, asked_at, now) != Effect::None {
                self.summary.leases += u64::from(cursor.lease.is_held());
                self.trace(|| format!("run {} has {} at {:?}", agent.run, NAMES[name], cursor.pending.saved()));
            }
            if cursor.lease.outcome() == Some(Outcome::Deleted) {
                *cursor = Cursor::new(Lease::new(None));
            }
        }
    }

    /// Lets a name's member come and go, receive records, and respond to them.
    fn serve(&mut self, name: usize, agent: &mut Agent, end: u64, now: u64) {
        let may_join = name == 0 || agent.registry.is_some();
        let cursor = &mut agent.cursors[name];
        let changes = !self.is_healed && self.random.u64(..100) < if cursor.has_member() { 3 } else { 1 };
        cursor.is_stalled = !self.is_healed && cursor.is_stalled != (self.random.u64(..200) == 0);
        if cursor.has_member() && (changes || !may_join) {
            cursor.pending.blame(MEMBER);
            cursor.pending.remove_member(MEMBER);
            cursor.received.clear();
            cursor.has_changed = true;
        } else if !cursor.has_member() && may_join && (changes || self.is_healed) {
            cursor.pending.join(Seat::new(MEMBER, 64, None, None));
            cursor.lease.ask(Purpose::Create, self.random.u64(..4) == 0);
        }
        // Retries go by the time of day, on which the machines agree.
        let unix_ms = self.time * UNIT_NS / 1_000_000;
        cursor.pending.release_delayed(unix_ms);
        while cursor.lease.may_deliver(now) {
            let offset = match cursor.pending.next_ready(0).filter(|offset| *offset < end) {
                Some(offset) => cursor.pending.give(offset, 0, now).map(|_| offset),
                None if cursor.pending.may_read() && cursor.pending.next() < end => {
                    let offset = cursor.pending.next();
                    cursor.pending.add_record(offset, 0, now).map(|_| offset)
                }
                None => None,
            };
            let Some(offset) = offset else { break };
            cursor.received.push(offset);
            cursor.has_changed = true;
        }
        let progress = &mut self.names.progress[name];
        for offset in cursor
            .received
            .extract_if(.., |_| self.is_healed || !cursor.is_stalled && self.random.bool())
            .collect::<Vec<_>>()
        {
            cursor.has_changed = true;
            match if self.is_healed { 2 } else { self.random.u64(..30) } {
                0 => {
                    cursor.pending.retry(MEMBER, offset, unix_ms + self.random.u64(..2000));
                    continue;
                }
                1 if cursor.pending.reject(MEMBER, offset) => {
                    cursor.pending.end(offset);
                    progress.dead_letters.push(offset);
                }
                _ => _ = cursor.pending.done(MEMBER, offset),
            }
            progress.finished_at.resize(progress.finished_at.len().max(offset as usize + 1), 0);
            progress.finished_at[offset as usize] = self.time;
        }
    }

    fn claim(&mut self, at: usize, agent: &mut Agent, end: u64, now: u64) {
        let Some(filter) = TopicFilter::parse("#").ok().filter(|_| agent.exchange.is_none()) else { return };
        let definition = Definition { filter, payload_filter: None, classes: [true; 3], by_topic: false };
        agent.sequence += 1;
        let mut request = Request::new(agent.run, agent.sequence, now);
        for (name, cursor) in agent.cursors.iter_mut().enumerate() {
            let subject = Subject {
                kind: NameKind::Group,
                name: NAMES[name],
                stream: STREAM,
                definition: &definition,
                owner: None,
                required_owner: None,
                created_ns: 0,
                is_exclusive: name == 1,
                is_wanted: cursor.has_member(),
                is_watched: name == 0 && cursor.lease.stamp.is_some(),
                is_stalled: cursor.is_stalled,
                has_changed: cursor.has_changed,
                end_offset: end,
            };
            if cursor.lease.is_due(&subject, now) && request.add(name, &mut cursor.lease, &subject, &cursor.pending) {
                cursor.has_changed = false;
            }
        }
        if !request.is_empty() {
            let (call, names) = request.finish(self.random.u64(..20) == 0);
            agent.exchange = Some((names, now));
            self.call_leader(at, Caller::Node { at, run: agent.run, sequence: agent.sequence }, call);
        }
    }

    fn change_name(&mut self, at: usize) {
        let name = self.random.usize(..NAMES.len());
        let text = NAMES[name].to_owned();
        let mut offset = None;
        let call = match self.random.u64(..8) {
            0 => Call::Move { kind: None, name: text, to: Destination::Earliest, moved_ns: self.time },
            1 | 2 => Call::Delete { kind: None, name: text },
            _ => {
                offset = self.names.progress[name].dead_letters.pop();
                let letter = |offset| Letter {
                    kind: NameKind::Group,
                    name: text,
                    stream: STREAM.into(),
                    offset,
                    topic: "a".into(),
                };
                Call::Replay(Vec::from_iter(offset.map(letter)))
            }
        };
        self.call_leader(at, Caller::Operator { name, offset, asked_at: self.time }, call);
    }

    /// Describes a record that a name has yet to finish, if there is one.
    pub fn unfinished_record(&self) -> Option<String> {
        NAMES.iter().zip(&self.names.progress).filter(|_| self.profile.has_names).find_map(|(name, progress)| {
            let all = (0..self.truth.state.tip.next_offset).map(|offset| (offset, progress.all_required_since));
            let is_due = |(offset, since): &(u64, u64)| {
                progress.finished_at.get(*offset as usize).is_none_or(|at| *at == 0 || at < since)
            };
            let (offset, since) = all.chain(progress.replays.iter().copied()).find(is_due)?;
            Some(format!("; the name {name} has not finished record {offset} since {since}"))
        })
    }
}
