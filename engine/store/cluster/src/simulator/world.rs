//! The simulation's clock, event queue and machines.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use fastrand::Rng;
use raft::eraftpb::Message;

use super::clients::{Client, Handled};
use super::feeds::Feeds;
use super::machine::Machine;
use super::names::Names;
use super::records::TestRecords;
use super::truth::{Truth, Violation};
use super::{Fault, Profile, Summary};
use crate::format::{Identity, Member, State, Tip};
use crate::log::{Log, OpenError, Retention, create};
use crate::node::{Node, NodeOptions, Stopped};

/// Time between two ticks of a node, in simulation time units.
pub const TICK: u64 = 100;
pub const ELECTION_TICKS: usize = 50;
/// Time allowed for a healed cluster to acknowledge all events, in ticks.
const HEALING_TICKS: u64 = 40 * ELECTION_TICKS as u64;

/// An intermittent link failure. The link alternates between up and down every `period`, until the time `until`.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    pub until: u64,
    pub period: u64,
}

impl Cut {
    pub fn loses(&self, time: u64) -> bool {
        time < self.until && (time / self.period).is_multiple_of(2)
    }
}

pub(super) enum Event {
    Tick {
        machine: usize,
        start: u64,
    },
    Deliver(Box<Message>),
    JobDone {
        machine: usize,
        start: u64,
    },
    /// A node detects that a link is dropping its messages.
    Unreachable {
        machine: usize,
        start: u64,
        node: u64,
    },
    Send {
        client: usize,
    },
    Handled(Box<Handled>),
    Start {
        machine: usize,
    },
    Feed,
    Forward,
    Fault,
    Operate,
    Names,
}

struct Scheduled(u64, u64, Event);

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

pub(crate) struct World<'p> {
    pub profile: &'p Profile,
    /// The subset of the profile's faults enabled for this run.
    pub faults: Vec<(Fault, u32)>,
    pub random: Rng,
    pub time: u64,
    pub machines: Vec<Machine>,
    pub clients: Vec<Client>,
    pub feeds: Feeds,
    pub names: Names,
    pub truth: Truth,
    pub summary: Summary,
    /// Failed links, keyed by sender and receiver.
    pub cut: BTreeMap<(u64, u64), Cut>,
    /// Failed links that have dropped a message, and whose sender has not been notified yet.
    pub unreachable: BTreeSet<(u64, u64)>,
    pub is_healed: bool,
    /// The time from which a leader upgrades the log.
    pub upgrades_at: u64,
    /// The target number of members. `leaving` is a member that should be removed.
    pub target: usize,
    pub leaving: Option<u64>,
    /// The time of the last proposed membership change.
    pub changed_at: u64,
    /// The highest term and index at which a membership change was proposed.
    pub last_change: (u64, u64),
    pub is_traced: bool,
    options: NodeOptions,
    violation: Option<Violation>,
    events: BinaryHeap<Reverse<Scheduled>>,
    scheduled: u64,
}

impl<'p> World<'p> {
    pub fn new(seed: u64, profile: &'p Profile, is_traced: bool) -> Self {
        let mut random = Rng::with_seed(seed.wrapping_mul(0x2545_f491_4f6c_dd1d) ^ 0x6a09_e667);
        let options = profile.options(&mut random);
        let mut this = Self {
            profile,
            faults: profile.some_faults(&mut random),
            upgrades_at: random.u64(..profile.ticks * TICK),
            random,
            time: 0,
            machines: Vec::new(),
            clients: (0..3).map(|_| Client::default()).collect(),
            feeds: Feeds::default(),
            names: Names::default(),
            truth: Truth::default(),
            summary: Summary::default(),
            cut: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            is_healed: false,
            target: 0,
            leaving: None,
            changed_at: 0,
            last_change: (0, 0),
            is_traced,
            options,
            violation: None,
            events: BinaryHeap::new(),
            scheduled: 0,
        };
        let count = profile.nodes[this.random.usize(..profile.nodes.len())];
        this.target = count as usize;
        let member = |id| (id, Member { votes: true, address: format!("node-{id}"), directory: id });
        let tip = Tip { index: 1, term: 1, time_ns: 1 << 40, ..Tip::default() };
        let state = State { tip, members: (1..=count).map(member).collect(), ..State::default() };
        this.truth = Truth::new(state.clone());
        for _ in 0..count {
            this.add_machine(&state);
        }
        (0..this.clients.len()).for_each(|client| this.after(TICK, Event::Send { client }));
        this.after(TICK * profile.fault_interval, Event::Fault);
        this.after(TICK, Event::Feed);
        this.after(TICK, Event::Forward);
        this.after(TICK, Event::Operate);
        if profile.has_names {
            this.after(TICK, Event::Names);
        }
        this
    }

    /// Adds a machine whose node starts from `state`, and returns its id.
    pub fn add_machine(&mut self, state: &State) -> u64 {
        let id = self.machines.len() as u64 + 1;
        let hours = if self.random.bool() { 0 } else { self.random.u64(..1 << 30) };
        let machine = Machine::new(id, ((1 << 40) + hours, self.random.u64(..10)));
        let identity = Identity { cluster: 7, node: id, epoch: 1, directory: id };
        create(&mut machine.disk.directory(), &identity, state).unwrap();
        self.machines.push(machine);
        self.after(1, Event::Start { machine: id as usize - 1 });
        id
    }

    pub fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:>9} {}", self.time, text());
        }
    }

    pub fn violated(&mut self, what: Violation) {
        self.violation.get_or_insert(what);
    }

    pub(super) fn after(&mut self, delay: u64, event: Event) {
        self.scheduled += 1;
        self.events.push(Reverse(Scheduled(self.time + delay, self.scheduled, event)));
    }

    pub fn handle_later(&mut self, delay: u64, handled: Handled) {
        self.after(delay, Event::Handled(Box::new(handled)));
    }

    pub fn run(mut self) -> Result<Summary, String> {
        let heals_at = self.profile.ticks * TICK;
        let ends_at = heals_at + HEALING_TICKS * TICK;
        let mut looks_at = heals_at;
        while let Some(Reverse(Scheduled(time, _, event))) = self.events.pop() {
            self.time = time;
            if !self.is_healed && time >= heals_at {
                self.heal();
            }
            let touched = self.happen(event);
            if let Some(machine) = touched {
                self.collect(machine);
            }
            if let Some(violation) = self.violation.take() {
                return Err(format!("at {}: {violation}", self.time));
            }
            if self.is_healed && time >= looks_at {
                looks_at = time + 10 * TICK;
                if self.is_whole() {
                    self.verify()?;
                    return Ok(self.summary);
                }
            }
            if time > ends_at {
                break;
            }
        }
        Err(format!("the healed cluster did not converge: {}", self.describe()))
    }

    /// Processes one event and returns the affected machine.
    fn happen(&mut self, event: Event) -> Option<usize> {
        match event {
            Event::Tick { machine, start } => self.tick(machine, start),
            Event::Deliver(message) => self.deliver(message),
            Event::JobDone { machine, start } => self.finish_job(machine, start),
            Event::Unreachable { machine, start, node } => self.note_unreachable(machine, start, node),
            Event::Send { client } => {
                self.send_events(client);
                let interval = self.profile.send_interval;
                let delay = TICK * if self.is_healed { interval.min(8) } else { interval };
                let delay = 1 + self.random.u64(..2 * delay);
                self.after(delay, Event::Send { client });
                Some(self.clients[client].leader)
            }
            Event::Handled(handled) => {
                let machine = handled.machine;
                self.propose(*handled);
                Some(machine)
            }
            Event::Start { machine } => self.start(machine),
            Event::Feed => {
                if !self.is_healed {
                    self.feed();
                    let delay = 1 + self.random.u64(..8 * self.profile.send_interval * TICK);
                    self.after(delay, Event::Feed);
                }
                None
            }
            Event::Forward => {
                self.forward();
                self.after(2 * TICK, Event::Forward);
                None
            }
            Event::Names => {
                self.step_names();
                self.after(2 * TICK, Event::Names);
                None
            }
            Event::Fault => {
                if !self.is_healed {
                    self.inject_random_fault();
                    let at = self.random.usize(..self.machines.len());
                    self.corrupt_stream(at);
                    let delay = 1 + self.random.u64(..2 * self.profile.fault_interval * TICK);
                    self.after(delay, Event::Fault);
                }
                None
            }
            Event::Operate => {
                let touched = self.operate();
                let delay = TICK * (10 + self.random.u64(..40));
                self.after(delay, Event::Operate);
                touched
            }
        }
    }

    fn tick(&mut self, at: usize, start: u64) -> Option<usize> {
        let (time, machine) = (self.time, &mut self.machines[at]);
        if machine.start != start {
            return None;
        }
        let delay = machine.paused_until.saturating_sub(time).max(TICK);
        if machine.paused_until <= time {
            let now_ns = Machine::time_of(machine.clock, time);
            let result = machine.node.as_mut()?.tick(now_ns);
            self.check_stopped(at, result);
            self.step_streams(at).unwrap_or_else(|violation| self.violated(violation));
        }
        self.after(delay, Event::Tick { machine: at, start });
        Some(at)
    }

    fn finish_job(&mut self, at: usize, start: u64) -> Option<usize> {
        let (time, machine) = (self.time, &mut self.machines[at]);
        if machine.start != start {
            return None;
        }
        let waits_until = machine.paused_until.max(machine.hangs_until);
        if waits_until > time {
            self.after(waits_until - time, Event::JobDone { machine: at, start });
            return None;
        }
        let job = machine.job.take()?;
        machine.disk.begin_job();
        machine.disk.fill(machine.is_full_until > time);
        let result = job.perform(&mut machine.disk.directory());
        if result.is_ok() {
            machine.durable = machine.job_covers;
        }
        let result = machine.node.as_mut()?.job_done(job.number, result);
        self.check_stopped(at, result);
        Some(at)
    }

    pub(super) fn check_stopped(&mut self, at: usize, result: Result<(), Stopped>) {
        let Err(stopped) = result else { return };
        self.trace(|| format!("node {} stops: {stopped}", at + 1));
        let machine = &mut self.machines[at];
        (machine.node, machine.job) = (None, None);
        machine.start += 1;
        match stopped {
            Stopped::Disk(_) => self.start_later(at),
            Stopped::Corrupt(what) => self.lose(at, &what),
        }
    }

    /// Handles a node's report of data loss. The simulation fails unless the loss was caused by injected corruption.
    fn lose(&mut self, at: usize, what: &str) {
        if self.machines[at].is_flipped && self.repair(at) {
            return self.start_later(at);
        }
        self.machines[at].is_lost = true;
        self.trace(|| format!("node {} has lost data: {what}\n{}", at + 1, self.machines[at].disk.describe()));
        if !self.machines[at].is_flipped {
            self.violated(format!("node {} reports data loss on an intact disk: {what}", at + 1));
        }
    }

    pub fn start_later(&mut self, at: usize) {
        let delay = 1 + self.random.u64(..if self.is_healed { 2 } else { self.profile.downtime } * TICK);
        self.after(delay, Event::Start { machine: at });
    }

    fn start(&mut self, at: usize) -> Option<usize> {
        let machine = &mut self.machines[at];
        if machine.node.is_some() || machine.is_lost || machine.is_retired || machine.stays_away {
            return None;
        }
        machine.start += 1;
        machine.disk.begin_job();
        machine.disk.fill(machine.is_full_until > self.time);
        let stops_in = (!self.is_healed && self.random.u64(..10) == 0).then(|| 1 + self.random.u32(..12));
        machine.disk.stop_in(stops_in);
        let mut options = NodeOptions { seed: self.random.u64(..), ..self.options.clone() };
        options.log.streams = Some(machine.streams.open(&mut self.random));
        let mut disk = machine.disk.directory();
        if self.random.u64(..4) == 0 {
            // Ignore errors here, because opening the log reports them.
            let retention = Retention { bytes: options.log.retention_bytes / 2, age_ns: None };
            let _ = Log::trim(&mut disk, options.log.clone(), retention, 0);
        }
        let opened = Node::open(&mut disk, TestRecords, super::records::ids_for(&options), options);
        machine.disk.stop_in(None);
        match opened {
            Ok(node) => {
                self.summary.starts += 1;
                let start = machine.start;
                // Force an immediate check of the entries that the node considers committed.
                (machine.durable, machine.checked) = (node.log().tip(), u64::MAX);
                machine.proposed.clear();
                machine.lost_term = 0;
                let tip = node.state().tip;
                machine.node = Some(node);
                self.trace(|| format!("node {} starts with entry {} applied", at + 1, tip.index));
                self.after(TICK, Event::Tick { machine: at, start });
                return Some(at);
            }
            Err(OpenError::Io(error)) => {
                self.trace(|| format!("node {} cannot start: {error}", at + 1));
                if self.random.bool() {
                    self.machines[at].disk.power_cut(&mut self.random);
                }
                self.start_later(at);
            }
            Err(error) => self.lose(at, &error.to_string()),
        }
        None
    }

    /// Takes a node's output, checks it and schedules the resulting events.
    pub fn collect(&mut self, at: usize) {
        let Some(node) = &mut self.machines[at].node else { return };
        let (output, fed) = (node.take_output(), node.feed_streams());
        if let Err(violation) = self.check_applied(at) {
            self.violated(violation);
        }
        for place in output.settled {
            let machine = &mut self.machines[at];
            let is_late = place.term <= machine.lost_term;
            let events = machine.proposed.remove(&(place.index, place.term)).unwrap_or_default();
            if !events.is_empty() {
                self.check_majority(place.index, place.term);
            }
            events.iter().for_each(|id| self.answer(id));
            if is_late {
                self.violated(format!(
                    "node {} acknowledged an entry of term {} after losing leadership",
                    at + 1,
                    place.term
                ));
            }
        }
        if let Some(term) = output.lost_term {
            self.machines[at].lost_term = term;
        }
        if let Some(job) = output.job {
            let machine = &mut self.machines[at];
            machine.job = Some(job);
            machine.job_covers = machine.node.as_ref().map_or(Tip::default(), |node| node.log().tip());
            let (start, slow) = (machine.start, if self.random.u64(..20) == 0 { 10 } else { 1 });
            let delay = 1 + self.random.u64(..slow * TICK);
            self.after(delay, Event::JobDone { machine: at, start });
        }
        output.messages.into_iter().for_each(|message| self.send(message));
        self.check_stopped(at, fed);
    }
}
