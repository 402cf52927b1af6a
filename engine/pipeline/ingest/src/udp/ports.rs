//! The sockets of one UDP agent: up to one for the native protocol, for each input port, and for each multicast channel.
//!
//! - **Thread**: the agent's. The control thread adds and removes sockets with [`UdpChange`].
//! - **Overload**: the same as for a single socket. Inputs are read round-robin.
//! - **Invariant**: a socket is drained before it is closed.
//!
//! A single epoll call finds the inputs that have datagrams, so idle inputs add no cost.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::Sender;

use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle, Wakeups};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_core::runtime::{Readiness, State};
use eventstream_nic::UdpSocket;
use rustix::event::{Timespec, epoll};

use super::{SocketWaits, UdpBackend, UdpOptions};
use crate::inputs::Multicast;
use crate::senders::SenderRules;
use crate::{Backend, BoxedBackend, Changes, IngestAgent, Intake};

const LOG_TARGET: &str = "eventstream::ingest::udp::ports";

/// Maximum number of readable sockets returned by one poll. If more are readable, epoll returns them round-robin.
const EVENTS_MAX: usize = 64;

/// A request from the control thread. The agent applies them in order.
pub enum UdpChange {
    /// Starts reading from a socket, which is that of a multicast channel if one is given.
    Add(UdpSocket, Option<Multicast>),
    /// Drains and closes the socket for this port and channel.
    Remove(u16, Option<Multicast>),
    /// Stops or starts reading the sockets. Datagrams queue in the kernel in between.
    Hold(bool),
    /// Drains and closes an inherited socket that another socket on its port has replaced. A multicast socket is read
    /// as the given channel.
    Retire(UdpSocket, Option<Multicast>),
    /// Holds the unicast sockets of only these inputs' ports, also if they are added later. The sender is then dropped.
    HoldPorts(Vec<u16>, Sender<()>),
    /// Drops the sender once each socket of these ports that is not held has been read until it was empty.
    CatchUp(Vec<u16>, Sender<()>),
}

/// The socket of an input's port, or of a multicast channel on any port.
struct InputSocket {
    backend: UdpBackend,
    is_closing: bool,
    /// Whether this socket's index is in `UdpPorts::ready`.
    is_ready: bool,
    /// See [`UdpChange::CatchUp`].
    waiter: Option<Sender<()>>,
}

impl UdpBackend {
    fn is_unicast_on(&self, ports: &[u16]) -> bool {
        self.multicast.is_none() && ports.contains(&self.socket.local_port())
    }
}

/// The backend that reads all UDP sockets of one agent.
pub struct UdpPorts {
    frames: Option<UdpBackend>,
    frame_port: u16,
    is_held: bool,
    held_ports: Vec<u16>,
    waits: Option<SocketWaits>,
    options: UdpOptions,
    inputs: Vec<Option<InputSocket>>,
    count: usize,
    watched: Arc<OwnedFd>,
    /// Round-robin queue of the indices of sockets that may have data or pending work. It has capacity for all sockets.
    ready: VecDeque<usize>,
    next_poll: Nanos,
    changes: Changes<UdpChange>,
    state: State,
    /// Round-robin cursor for polling the sockets' drop counters.
    counted: usize,
    /// The sender limits, if any are set.
    senders: Option<Arc<SenderRules>>,
    senders_version: u64,
}

impl UdpPorts {
    /// Creates the backend. `socket` is the agent's socket on the native protocol's `frame_port`, if it has one.
    pub fn new(socket: Option<UdpSocket>, frame_port: u16, options: UdpOptions) -> io::Result<Self> {
        Ok(Self {
            frames: socket.map(|socket| UdpBackend::new(socket, options.clone())),
            frame_port,
            is_held: false,
            held_ports: Vec::new(),
            waits: None,
            options,
            inputs: Vec::new(),
            count: 0,
            watched: epoll::create(epoll::CreateFlags::CLOEXEC)?.into(),
            ready: VecDeque::new(),
            next_poll: 0,
            changes: Changes::default(),
            state: State::Running,
            counted: 0,
            senders: None,
            senders_version: 0,
        })
    }

    /// Applies the sender limits to all sockets.
    pub fn with_senders(self, senders: Arc<SenderRules>) -> Self {
        let senders_version = senders.version();
        let frames = self.frames.map(|frames| frames.with_gate(senders.gate(None)));
        Self { frames, senders: Some(senders), senders_version, ..self }
    }

    /// Measures how long a sample of the datagrams waits in the sockets, or every datagram if `times_all` is set.
    pub fn timed_by(self, clock: Clock, times_all: bool) -> Self {
        let waits = Some(SocketWaits::new(clock, times_all));
        Self { frames: self.frames.map(|frames| frames.with_waits(waits.clone())), waits, ..self }
    }

    /// Loads the sender limits that the control thread last published.
    #[cold]
    fn renew_senders(&mut self) {
        let Some(senders) = &self.senders else { return };
        self.senders_version = senders.version();
        self.frames.iter_mut().for_each(|frames| senders.renew(&mut frames.gate, None));
        for input in self.inputs.iter_mut().flatten().filter(|input| !input.is_closing) {
            let mut gate = std::mem::take(&mut input.backend.gate);
            senders.renew(&mut gate, input.backend.input());
            input.backend.gate = gate;
        }
    }

    /// Returns the socket for the native protocol, if this agent has one.
    pub fn frame_socket(&self) -> Option<&UdpSocket> {
        self.frames.as_ref().map(|frames| &frames.socket)
    }

    pub fn changes(&self) -> Changes<UdpChange> {
        self.changes.clone()
    }

    #[inline]
    fn mark_ready(&mut self, index: usize) {
        if let Some(Some(input)) = self.inputs.get_mut(index)
            && !std::mem::replace(&mut input.is_ready, true)
        {
            self.ready.push_back(index);
        }
    }

    fn poll_sockets(&mut self, now: Nanos) {
        self.next_poll = now + self.options.poll_interval_ns;
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        let none = epoll::Event { flags: epoll::EventFlags::empty(), data: epoll::EventData::new_u64(0) };
        let mut events = [none; EVENTS_MAX];
        let Ok(count) = epoll::wait(&self.watched, &mut events[..], Some(&at_once)) else { return };
        for event in &events[..count] {
            self.mark_ready(event.data.u64() as usize);
        }
    }

    fn receive_inputs(&mut self, intake: &mut Intake, cycle: &Cycle) -> usize {
        // A poll cannot add anything while all sockets are in the ready queue.
        if self.ready.len() < self.count && (!cycle.busy || cycle.now >= self.next_poll) {
            self.poll_sockets(cycle.now);
        }
        let mut done = 0;
        for _ in 0..self.ready.len() {
            if intake.is_blocked() {
                break;
            }
            let Some(index) = self.ready.pop_front() else { break };
            let state = self.state;
            let Some(Some(input)) = self.inputs.get_mut(index) else { continue };
            input.is_ready = false;
            done += input.backend.receive(intake, if input.is_closing { State::Draining } else { state }, cycle);
            // The backend schedules a poll only when it has found the socket empty.
            if input.waiter.is_some()
                && input.backend.next_poll != 0
                && input.backend.pending.is_empty()
                && !intake.is_blocked()
            {
                off_data_path(|| input.waiter = None);
            }
            if input.is_closing && input.backend.drained() {
                off_data_path(|| self.close(index, intake));
            } else if input.backend.has_pending_work() || input.waiter.is_some() {
                self.mark_ready(index);
            }
        }
        done
    }

    fn close(&mut self, index: usize, intake: &mut Intake) {
        if let Some(mut input) = self.inputs[index].take() {
            // Closing the descriptor would leave the socket in the set for as long as it has a duplicate.
            input.backend.readiness.watch([input.backend.socket.as_fd()], false);
            input.backend.housekeeping(intake, 0);
            input.backend.end(intake);
            self.count -= 1;
        }
    }

    fn take_changes(&mut self, intake: &mut Intake) {
        for change in self.changes.take() {
            match change {
                UdpChange::Add(socket, multicast) => _ = self.add(socket, multicast, intake),
                UdpChange::Remove(port, multicast) => self.remove(port, multicast, intake),
                UdpChange::Hold(is_held) => self.hold(is_held, intake),
                UdpChange::HoldPorts(ports, _done) => {
                    self.held_ports = ports;
                    self.inputs.iter_mut().flatten().for_each(|input| input.waiter = None);
                    self.hold(self.is_held, intake);
                }
                UdpChange::CatchUp(ports, done) => self.catch_up(&ports, &done),
                UdpChange::Retire(socket, multicast) => {
                    self.add(socket, multicast, intake).into_iter().for_each(|index| self.start_closing(index, intake));
                }
            }
        }
    }

    #[cold]
    fn hold(&mut self, is_held: bool, intake: &mut Intake) {
        self.is_held = is_held;
        self.frames.iter_mut().for_each(|frames| frames.hold(is_held, intake, self.state));
        for input in self.inputs.iter_mut().flatten().filter(|input| !input.is_closing) {
            input.backend.hold(is_held || input.backend.is_unicast_on(&self.held_ports), intake, self.state);
        }
        (0..self.inputs.len()).for_each(|index| self.mark_ready(index));
    }

    #[cold]
    fn catch_up(&mut self, ports: &[u16], done: &Sender<()>) {
        for InputSocket { backend, waiter, .. } in self.inputs.iter_mut().flatten() {
            if backend.is_unicast_on(ports) && !backend.is_held {
                *waiter = Some(done.clone());
                backend.next_poll = 0;
                backend.coalescer.stop();
            }
        }
        (0..self.inputs.len()).for_each(|index| self.mark_ready(index));
    }

    fn start_closing(&mut self, index: usize, intake: &mut Intake) {
        if let Some(input) = &mut self.inputs[index] {
            input.is_closing = true;
            input.backend.hold(false, intake, State::Draining);
            self.mark_ready(index);
        }
    }

    #[cold]
    fn remove(&mut self, port: u16, multicast: Option<Multicast>, intake: &mut Intake) {
        for index in 0..self.inputs.len() {
            if let Some(InputSocket { backend, is_closing, .. }) = &self.inputs[index]
                && (backend.socket.local_port(), backend.multicast, *is_closing) == (port, multicast, false)
            {
                self.start_closing(index, intake);
            }
        }
    }

    /// Starts reading from a socket, and returns its index.
    #[cold]
    fn add(&mut self, socket: UdpSocket, multicast: Option<Multicast>, intake: &mut Intake) -> Option<usize> {
        let port = socket.local_port();
        let index = self.inputs.iter().position(Option::is_none).unwrap_or_else(|| {
            self.inputs.push(None);
            self.ready.reserve(self.inputs.len());
            self.inputs.len() - 1
        });
        let token = epoll::EventData::new_u64(index as u64);
        if let Err(error) = epoll::add(&self.watched, socket.as_fd(), token, epoll::EventFlags::IN) {
            tracing::error!(target: LOG_TARGET, port, %error, "cannot add an input's socket to epoll; the port will not receive datagrams");
            return None;
        }
        let is_held = self.is_held || multicast.is_none() && self.held_ports.contains(&port);
        let readiness = Readiness::new(self.watched.clone(), index as u64);
        let backend = UdpBackend { multicast, is_held, readiness, ..UdpBackend::new(socket, self.options.clone()) };
        let backend = if port == self.frame_port { backend } else { backend.for_input() };
        let gate = self.senders.as_ref().map(|senders| senders.gate(backend.input())).unwrap_or_default();
        let mut backend = backend.with_gate(gate).with_waits(self.waits.clone());
        if !self.state.receives_datagrams() {
            backend.state_changed(intake, self.state);
        }
        self.inputs[index] = Some(InputSocket { backend, is_closing: false, is_ready: false, waiter: None });
        self.count += 1;
        self.mark_ready(index);
        Some(index)
    }
}

impl BoxedBackend for UdpPorts {
    #[inline(never)]
    fn boxed(agent: IngestAgent<Self>) -> Box<dyn Agent> {
        Box::new(agent)
    }
}

impl Backend for UdpPorts {
    fn start(&mut self, intake: &mut Intake) {
        self.take_changes(intake);
    }

    fn receive(&mut self, intake: &mut Intake, state: State, cycle: &Cycle) -> usize {
        let done = self.frames.as_mut().map_or(0, |frames| frames.receive(intake, state, cycle));
        if self.count == 0 || intake.is_blocked() { done } else { done + self.receive_inputs(intake, cycle) }
    }

    fn state_changed(&mut self, intake: &mut Intake, state: State) {
        self.state = state;
        self.frames.iter_mut().for_each(|frames| frames.state_changed(intake, state));
        for input in self.inputs.iter_mut().flatten().filter(|input| !input.is_closing) {
            input.backend.state_changed(intake, state);
        }
        (0..self.inputs.len()).for_each(|index| self.mark_ready(index));
    }

    fn drained(&self) -> bool {
        self.frames.iter().all(UdpBackend::drained) && self.inputs.iter().flatten().all(|input| input.backend.drained())
    }

    fn housekeeping(&mut self, intake: &mut Intake, now: Nanos) {
        if let Some(frames) = &mut self.frames {
            frames.housekeeping(intake, now);
            self.senders.iter().for_each(|senders| senders.report_refused(&mut frames.gate));
        }
        off_data_path(|| self.take_changes(intake));
        if self.senders.as_ref().is_some_and(|senders| senders.version() != self.senders_version) {
            off_data_path(|| self.renew_senders());
        }
        if self.count == 0 {
            return;
        }
        // Each socket costs a system call, so check one at a time. While draining, check all, as this may be
        // the last chance.
        let all = !self.state.receives_datagrams();
        for _ in 0..self.inputs.len() {
            self.counted = (self.counted + 1) % self.inputs.len();
            if let Some(input) = &mut self.inputs[self.counted] {
                input.backend.housekeeping(intake, now);
                if let Some(senders) = &self.senders {
                    senders.report_refused(&mut input.backend.gate);
                }
                if !all {
                    break;
                }
            }
        }
    }

    fn end(&mut self, intake: &mut Intake) {
        self.frames.iter_mut().for_each(|frames| frames.end(intake));
        self.inputs.iter_mut().flatten().for_each(|input| input.backend.end(intake));
    }

    fn blocking(&self) -> Blocking {
        let ready = self.ready.iter().filter_map(|index| self.inputs.get(*index)?.as_ref());
        let inputs =
            ready.map(|input| if input.waiter.is_some() { Blocking::Forbidden } else { input.backend.blocking() });
        inputs.fold(self.frames.as_ref().map_or(Blocking::Allowed, UdpBackend::blocking), Blocking::min)
    }
}

impl Wakeups for UdpPorts {
    fn woken(&mut self, now: Nanos, ready: u32) {
        self.frames.iter_mut().for_each(|frames| frames.woken(now, ready));
        let inputs_bit = 1 << u32::from(self.frames.is_some());
        self.next_poll = if ready & inputs_bit == 0 { now + self.options.poll_interval_ns } else { 0 };
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let mut all = self.frames.as_ref().map_or_else(Vec::new, UdpBackend::descriptors);
        all.push(self.watched.as_fd());
        all
    }

    fn watched_by(&mut self, readiness: Readiness) {
        if let Some(frames) = &mut self.frames {
            frames.watched_by(readiness);
        }
    }
}
