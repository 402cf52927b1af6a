//! All sockets of one UDP agent: the one for the engine's own frames, and one for each input.
//!
//! - **Thread**: the agent's; control hands over new sockets, and says which are to go ([`UdpChange`]).
//! - **Overload**: as for one socket. Inputs take turns.
//! - **Invariant**: a socket that goes is read to its end first.
//!
//! One look at an epoll set tells which inputs have datagrams, so that idle ones cost nothing by themselves.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{Timespec, epoll};

use super::{UdpBackend, UdpOptions};
use crate::config::INPUTS_MAX;
use crate::ingest::senders::SenderRules;
use crate::ingest::{Backend, Changes, Intake};
use crate::memory::off_data_path;
use crate::nic::UdpSocket;
use crate::runtime::State;
use crate::runtime::agent::{Blocking, Cycle};
use crate::runtime::clock::Nanos;

/// Those that are configured, and as many that are on their way out.
const PLACES: usize = 2 * INPUTS_MAX;
/// A place is a bit.
type Places = u128;
const _: () = assert!(PLACES == Places::BITS as usize);

/// What control wants of an agent's sockets.
pub enum UdpChange {
    /// Reads this one too.
    Add(UdpSocket),
    /// Reads what has come to a port's socket, and closes it.
    Remove(u16),
}

struct InputSocket {
    port: u16,
    backend: UdpBackend,
    is_leaving: bool,
}

/// The agent's backend.
pub struct UdpPorts {
    frames: UdpBackend,
    options: UdpOptions,
    inputs: Box<[Option<InputSocket>]>,
    count: usize,
    watched: OwnedFd,
    /// Places whose sockets may have something, or are not at their end.
    ready: Places,
    /// The place that is served first.
    first: usize,
    next_look: Nanos,
    changes: Changes<UdpChange>,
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
            inputs: std::iter::repeat_with(|| None).take(PLACES).collect(),
            count: 0,
            watched: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            ready: 0,
            first: 0,
            next_look: 0,
            changes: Changes::default(),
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
            senders.renew(&mut input.backend.gate, Some(input.port));
        }
    }

    /// The socket for the engine's own frames.
    pub fn socket(&self) -> &UdpSocket {
        self.frames.socket()
    }

    pub fn changes(&self) -> Changes<UdpChange> {
        self.changes.clone()
    }

    fn look(&mut self, now: Nanos) {
        self.next_look = now + self.options.poll_interval_ns;
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        let none = epoll::Event { flags: epoll::EventFlags::empty(), data: epoll::EventData::new_u64(0) };
        let mut events = [none; INPUTS_MAX];
        let Ok(count) = epoll::wait(&self.watched, &mut events[..], Some(&at_once)) else { return };
        for event in &events[..count] {
            self.ready |= 1 << event.data.u64();
        }
    }

    fn receive_inputs(&mut self, intake: &mut Intake, cycle: &Cycle) -> usize {
        if !cycle.busy || cycle.now >= self.next_look {
            self.look(cycle.now);
        }
        let mut done = 0;
        let mut turns = self.ready.rotate_right(self.first as u32);
        let first = self.first;
        while turns != 0 && !intake.is_blocked() {
            let place = (first + turns.trailing_zeros() as usize) % PLACES;
            turns &= turns - 1;
            self.first = (place + 1) % PLACES;
            let state = self.state;
            let Some(input) = &mut self.inputs[place] else {
                self.ready &= !(1 << place);
                continue;
            };
            done += input.backend.receive(intake, if input.is_leaving { State::Draining } else { state }, cycle);
            if input.is_leaving && input.backend.drained() {
                off_data_path(|| self.close(place, intake));
            } else if !input.backend.needs_turns() {
                self.ready &= !(1 << place);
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

    #[cold]
    fn change(&mut self, changes: Vec<UdpChange>, intake: &mut Intake) {
        for change in changes {
            match change {
                UdpChange::Add(socket) => self.add(socket, intake),
                UdpChange::Remove(port) => {
                    let wanted = |input: &&mut InputSocket| input.port == port && !input.is_leaving;
                    for input in self.inputs.iter_mut().flatten().filter(wanted) {
                        input.is_leaving = true;
                        input.backend.state_changed(intake, State::Draining);
                    }
                    self.ready = Places::MAX;
                }
            }
        }
    }

    fn add(&mut self, socket: UdpSocket, intake: &mut Intake) {
        let port = socket.local_port();
        let Some(place) = self.inputs.iter().position(Option::is_none) else {
            return tracing::error!(port, "no place for the socket of an input: the port is not served");
        };
        let watch = |socket| {
            let gate = self.senders.as_ref().map(|senders| senders.gate(Some(port))).unwrap_or_default();
            let backend = UdpBackend::new(socket, self.options.clone())?.for_input().behind(gate);
            epoll::add(
                &self.watched,
                backend.readiness.set.as_fd(),
                epoll::EventData::new_u64(place as u64),
                epoll::EventFlags::IN,
            )?;
            io::Result::Ok(backend)
        };
        match watch(socket) {
            Ok(mut backend) => {
                if !self.state.takes_in() {
                    backend.state_changed(intake, self.state);
                }
                self.inputs[place] = Some(InputSocket { port, backend, is_leaving: false });
                self.count += 1;
                self.ready |= 1 << place;
            }
            Err(error) => {
                tracing::error!(port, %error, "the socket of an input cannot be watched: the port is not served")
            }
        }
    }
}

impl Backend for UdpPorts {
    fn start(&mut self, intake: &mut Intake) {
        self.change(self.changes.take(), intake);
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
        self.ready = Places::MAX;
    }

    fn drained(&self) -> bool {
        self.frames.drained() && self.inputs.iter().flatten().all(|input| input.backend.drained())
    }

    fn housekeeping(&mut self, intake: &mut Intake, now: Nanos) {
        self.frames.housekeeping(intake, now);
        if let Some(senders) = &self.senders {
            senders.show_refused(&mut self.frames.gate);
        }
        let changes = off_data_path(|| self.changes.take());
        if !changes.is_empty() {
            off_data_path(|| self.change(changes, intake));
        }
        if self.senders.as_ref().is_some_and(|senders| senders.version() != self.senders_version) {
            off_data_path(|| self.renew_senders());
        }
        if self.count == 0 {
            return;
        }
        // A system call each: one after the other, but all of them when it is about to be the last time.
        let all = !self.state.takes_in();
        for _ in 0..PLACES {
            self.counted = (self.counted + 1) % PLACES;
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
        let mut strictest = self.frames.blocking();
        let mut turns = self.ready;
        while self.count > 0 && turns != 0 {
            let place = turns.trailing_zeros() as usize;
            turns &= turns - 1;
            if let Some(input) = &self.inputs[place] {
                strictest = strictest.min(input.backend.blocking());
            }
        }
        strictest
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let mut all = self.frames.descriptors();
        all.push(self.watched.as_fd());
        all
    }
}
