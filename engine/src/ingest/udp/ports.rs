//! All sockets of one UDP agent: the one for the engine's own frames, one for each input port, and one for each multicast channel.
//!
//! - **Thread**: the agent's; control hands over new sockets, and says which are to go ([`UdpChange`], [`GroupChange`]).
//! - **Overload**: as for one socket. Inputs take turns.
//! - **Invariant**: a socket that goes is read to its end first.
//!
//! One look at an epoll set tells which inputs have datagrams, so that idle ones cost nothing by themselves.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{Timespec, epoll};

use super::{UdpBackend, UdpOptions};
use crate::ingest::inputs::Multicast;
use crate::ingest::senders::SenderRules;
use crate::ingest::{Backend, Changes, Intake};
use crate::memory::off_data_path;
use crate::nic::UdpSocket;
use crate::runtime::State;
use crate::runtime::agent::{Blocking, Cycle};
use crate::runtime::clock::Nanos;

/// Maximum number of readable sockets that one poll reports. With more, epoll reports them in turn.
const EVENTS_MAX: usize = 64;

/// What control wants of an agent's sockets.
pub enum UdpChange {
    /// Reads this one too.
    Add(UdpSocket),
    /// Reads what has come to a port's socket, and closes it.
    Remove(u16),
}

/// A change of an agent's multicast sockets.
pub enum GroupChange {
    /// Reads the socket of this channel too.
    Add(UdpSocket, Multicast),
    /// Reads the socket of this port and channel until it is empty, and closes it.
    Remove(u16, Multicast),
}

/// The socket of an input's port, or of a multicast channel on any port.
struct InputSocket {
    backend: UdpBackend,
    is_leaving: bool,
    /// Whether its place is in `UdpPorts::ready`.
    is_ready: bool,
}

/// The agent's backend.
pub struct UdpPorts {
    frames: UdpBackend,
    options: UdpOptions,
    inputs: Vec<Option<InputSocket>>,
    count: usize,
    watched: OwnedFd,
    /// Places whose sockets may have something, or are not at their end, in the order of their turns. It has capacity for all places.
    ready: VecDeque<usize>,
    next_look: Nanos,
    changes: Changes<UdpChange>,
    group_changes: Changes<GroupChange>,
    state: State,
    /// The place whose drops are counted next.
    counted: usize,
    /// Limits on senders, where control has set any.
    senders: Option<Arc<SenderRules>>,
    senders_version: u64,
}

impl UdpPorts {
    /// # Errors
    /// When the kernel gives no epoll descriptor.
    pub fn new(socket: UdpSocket, options: UdpOptions) -> io::Result<Self> {
        Ok(Self {
            frames: UdpBackend::new(socket, options.clone())?,
            options,
            inputs: Vec::new(),
            count: 0,
            watched: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            ready: VecDeque::new(),
            next_look: 0,
            changes: Changes::default(),
            group_changes: Changes::default(),
            state: State::Running,
            counted: 0,
            senders: None,
            senders_version: 0,
        })
    }

    /// Lets in only senders that may send.
    pub fn with_senders(self, senders: Arc<SenderRules>) -> Self {
        let senders_version = senders.version();
        Self { frames: self.frames.behind(senders.gate(None)), senders: Some(senders), senders_version, ..self }
    }

    /// Takes the rules that control has put into force.
    #[cold]
    fn renew_senders(&mut self) {
        let Some(senders) = &self.senders else { return };
        self.senders_version = senders.version();
        senders.renew(&mut self.frames.gate, None);
        for input in self.inputs.iter_mut().flatten().filter(|input| !input.is_leaving) {
            let mut gate = std::mem::take(&mut input.backend.gate);
            senders.renew(&mut gate, input.backend.input());
            input.backend.gate = gate;
        }
    }

    /// The socket for the engine's own frames.
    pub fn socket(&self) -> &UdpSocket {
        self.frames.socket()
    }

    pub fn changes(&self) -> Changes<UdpChange> {
        self.changes.clone()
    }

    pub fn group_changes(&self) -> Changes<GroupChange> {
        self.group_changes.clone()
    }

    #[inline]
    fn mark_ready(&mut self, place: usize) {
        if let Some(Some(input)) = self.inputs.get_mut(place)
            && !std::mem::replace(&mut input.is_ready, true)
        {
            self.ready.push_back(place);
        }
    }

    fn look(&mut self, now: Nanos) {
        self.next_look = now + self.options.poll_interval_ns;
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        let none = epoll::Event { flags: epoll::EventFlags::empty(), data: epoll::EventData::new_u64(0) };
        let mut events = [none; EVENTS_MAX];
        let Ok(count) = epoll::wait(&self.watched, &mut events[..], Some(&at_once)) else { return };
        for event in &events[..count] {
            self.mark_ready(event.data.u64() as usize);
        }
    }

    fn receive_inputs(&mut self, intake: &mut Intake, cycle: &Cycle) -> usize {
        if !cycle.busy || cycle.now >= self.next_look {
            self.look(cycle.now);
        }
        let mut done = 0;
        for _ in 0..self.ready.len() {
            if intake.is_blocked() {
                break;
            }
            let Some(place) = self.ready.pop_front() else { break };
            let state = self.state;
            let Some(Some(input)) = self.inputs.get_mut(place) else { continue };
            input.is_ready = false;
            done += input.backend.receive(intake, if input.is_leaving { State::Draining } else { state }, cycle);
            if input.is_leaving && input.backend.drained() {
                off_data_path(|| self.close(place, intake));
            } else if input.backend.needs_turns() {
                self.mark_ready(place);
            }
        }
        done
    }

    fn close(&mut self, place: usize, intake: &mut Intake) {
        if let Some(mut input) = self.inputs[place].take() {
            input.backend.housekeeping(intake, 0);
            input.backend.end(intake);
            self.count -= 1;
        }
    }

    fn take_changes(&mut self, intake: &mut Intake) {
        for change in self.changes.take() {
            match change {
                UdpChange::Add(socket) => self.add(socket, None, intake),
                UdpChange::Remove(port) => self.remove(port, None, intake),
            }
        }
        for change in self.group_changes.take() {
            match change {
                GroupChange::Add(socket, multicast) => self.add(socket, Some(multicast), intake),
                GroupChange::Remove(port, multicast) => self.remove(port, Some(multicast), intake),
            }
        }
    }

    #[cold]
    fn remove(&mut self, port: u16, multicast: Option<Multicast>, intake: &mut Intake) {
        for place in 0..self.inputs.len() {
            if let Some(InputSocket { backend, is_leaving, .. }) = &mut self.inputs[place]
                && (backend.socket.local_port(), backend.multicast, *is_leaving) == (port, multicast, false)
            {
                *is_leaving = true;
                backend.state_changed(intake, State::Draining);
                self.mark_ready(place);
            }
        }
    }

    #[cold]
    fn add(&mut self, socket: UdpSocket, multicast: Option<Multicast>, intake: &mut Intake) {
        let port = socket.local_port();
        let place = self.inputs.iter().position(Option::is_none).unwrap_or_else(|| {
            self.inputs.push(None);
            self.ready.reserve(self.inputs.len());
            self.inputs.len() - 1
        });
        let watch = |socket| {
            let backend = UdpBackend { multicast, ..UdpBackend::new(socket, self.options.clone())? };
            let backend = if port == self.frames.socket.local_port() { backend } else { backend.for_input() };
            let gate = self.senders.as_ref().map(|senders| senders.gate(backend.input())).unwrap_or_default();
            epoll::add(
                &self.watched,
                backend.readiness.set.as_fd(),
                epoll::EventData::new_u64(place as u64),
                epoll::EventFlags::IN,
            )?;
            io::Result::Ok(backend.behind(gate))
        };
        match watch(socket) {
            Ok(mut backend) => {
                if !self.state.takes_in() {
                    backend.state_changed(intake, self.state);
                }
                self.inputs[place] = Some(InputSocket { backend, is_leaving: false, is_ready: false });
                self.count += 1;
                self.mark_ready(place);
            }
            Err(error) => {
                tracing::error!(port, %error, "the socket of an input cannot be watched: the port is not served")
            }
        }
    }
}

impl Backend for UdpPorts {
    fn start(&mut self, intake: &mut Intake) {
        self.take_changes(intake);
    }

    fn receive(&mut self, intake: &mut Intake, state: State, cycle: &Cycle) -> usize {
        let done = self.frames.receive(intake, state, cycle);
        if self.count == 0 || intake.is_blocked() { done } else { done + self.receive_inputs(intake, cycle) }
    }

    fn state_changed(&mut self, intake: &mut Intake, state: State) {
        self.state = state;
        self.frames.state_changed(intake, state);
        for input in self.inputs.iter_mut().flatten().filter(|input| !input.is_leaving) {
            input.backend.state_changed(intake, state);
        }
        (0..self.inputs.len()).for_each(|place| self.mark_ready(place));
    }

    fn drained(&self) -> bool {
        self.frames.drained() && self.inputs.iter().flatten().all(|input| input.backend.drained())
    }

    fn housekeeping(&mut self, intake: &mut Intake, now: Nanos) {
        self.frames.housekeeping(intake, now);
        if let Some(senders) = &self.senders {
            senders.show_refused(&mut self.frames.gate);
        }
        off_data_path(|| self.take_changes(intake));
        if self.senders.as_ref().is_some_and(|senders| senders.version() != self.senders_version) {
            off_data_path(|| self.renew_senders());
        }
        if self.count == 0 {
            return;
        }
        // A system call each: one after the other, but all of them when it is about to be the last time.
        let all = !self.state.takes_in();
        for _ in 0..self.inputs.len() {
            self.counted = (self.counted + 1) % self.inputs.len();
            if let Some(input) = &mut self.inputs[self.counted] {
                input.backend.housekeeping(intake, now);
                if let Some(senders) = &self.senders {
                    senders.show_refused(&mut input.backend.gate);
                }
                if !all {
                    break;
                }
            }
        }
    }

    fn end(&mut self, intake: &mut Intake) {
        self.frames.end(intake);
        self.inputs.iter_mut().flatten().for_each(|input| input.backend.end(intake));
    }

    fn blocking(&self) -> Blocking {
        let ready = self.ready.iter().filter_map(|place| self.inputs.get(*place)?.as_ref());
        ready.fold(self.frames.blocking(), |strictest, input| strictest.min(input.backend.blocking()))
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let mut all = self.frames.descriptors();
        all.push(self.watched.as_fd());
        all
    }
}
