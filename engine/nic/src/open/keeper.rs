//! Keeps an interface served: sees what has become of it, and brings back what is missing.
//!
//! - **Thread**: control, a few times a second. **In**: the interface as the kernel shows it now, and the rounds of the agents.
//!   **Out**: sockets closed and made anew, the program attached again, and for each queue its mode and the reason.
//! - **Overload**: none of it is on the data path; until a queue is served again the kernel's own socket takes its packets.
//! - **Invariant**: a queue's socket is closed only when no packet can be on its way to it any more.
//!
//! Nothing here follows events. Each look compares what is with what should be, so it does not matter whether an interface
//! was renamed, moved to a container and back, or had its program taken away by somebody else.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_core::memory::PoolMemory;

use super::{NicSetup, QueueMode, bind, hooks, mode};
use crate::addresses::NetWatch;
use crate::interface::{Hook, Interface};
use crate::link_status::LinkStatus;
use crate::options::{Mode, XdpOptions};
use crate::program::{SteerProgram, clear_way};
use crate::renewal::Renewal;
use crate::xsk::{Binding, XskHold, XskRings};

const LOG_TARGET: &str = "eventstream::nic::keeper";

/// Between two looks at the interface: some ten system calls each.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// An agent whose rounds stand still for so long is stuck in a handler. An idle one turns ten times a second.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// Between attempts to attach to an interface that refuses.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Steered packets of which not one has come to the socket, at two looks, say that none ever will.
const VANISHED_PACKETS: u64 = 32;

const GONE: &str = "the interface is gone";

/// A queue's socket, as control knows it.
pub(super) struct Socket {
    pub hold: XskHold,
    pub binding: Binding,
}

enum State {
    /// Without socket: the kernel's own serves it.
    Left,
    /// The agent has yet to take the rings.
    Offered(Socket),
    /// In the program's map.
    Served { socket: Socket, steered_before: u64, looks_without_packet: u32 },
}

/// A queue that has an agent.
struct Queue {
    number: u32,
    memory: PoolMemory,
    renewal: Arc<Renewal<XskRings>>,
    state: State,
    /// Rounds of its agent, and when they were last seen to grow.
    rounds: u64,
    turned: Instant,
}

/// What control needs to serve an interface again.
pub(super) struct Keeper {
    options: XdpOptions,
    /// Where the program is attached; none where it never was.
    hook: Option<Hook>,
    queues: Vec<Queue>,
    next_look: Instant,
    next_attempt: Instant,
    /// Steered packets that the kernel could not redirect.
    vanished: u64,
}

/// What a look has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// The interface is served again: multicast groups and NAPI threads are to be set up as at the start.
    pub is_back: bool,
}

impl Keeper {
    pub fn new(options: &XdpOptions, hook: Option<Hook>) -> Self {
        let now = Instant::now();
        Self { options: options.clone(), hook, queues: Vec::new(), next_look: now, next_attempt: now, vanished: 0 }
    }

    /// Notes a queue that is served from the start.
    pub fn hold(&mut self, number: u32, memory: PoolMemory, renewal: Arc<Renewal<XskRings>>, socket: Socket) {
        let state = State::Served { socket, steered_before: 0, looks_without_packet: 0 };
        self.queues.push(Queue { number, memory, renewal, state, rounds: 0, turned: Instant::now() });
    }
}

impl Queue {
    fn is_stuck(&self, now: Instant) -> bool {
        now.duration_since(self.turned) >= STUCK_AFTER
    }

    /// Closes the queue's socket. Nothing may be steered to it any more.
    fn close(&mut self) {
        if let State::Offered(socket) | State::Served { socket, .. } = std::mem::replace(&mut self.state, State::Left) {
            self.renewal.withdraw();
            if let Err(error) = socket.hold.close() {
                tracing::error!(
                    target: LOG_TARGET, queue = self.number, %error,
                    "cannot close an AF_XDP socket; its queue stays taken"
                );
            }
        }
    }

    /// Whether packets are steered to the socket and none has ever come there.
    fn loses_all(&mut self, steered: u64) -> bool {
        let State::Served { socket, steered_before, looks_without_packet } = &mut self.state else { return false };
        let is_lost = steered.saturating_sub(*steered_before) >= VANISHED_PACKETS && !socket.hold.has_seen_packets();
        *looks_without_packet = if is_lost { *looks_without_packet + 1 } else { 0 };
        *looks_without_packet >= 2
    }
}

impl Keeper {
    /// Closes all sockets, for good: the engine has ended.
    pub fn end(&mut self) {
        self.queues.clear();
    }

    /// Detaches the program and closes all sockets.
    fn release(&mut self, program: &mut SteerProgram) {
        program.detach();
        self.queues.iter_mut().for_each(Queue::close);
    }

    fn is_serving(&self) -> bool {
        self.queues.iter().any(|queue| !matches!(queue.state, State::Left))
    }

    /// Why the interface cannot be served as it is now, if that is so.
    fn fault(&self, program: &mut SteerProgram, before: &Interface, now: Option<&Interface>) -> Option<&'static str> {
        let Some(now) = now else { return Some(GONE) };
        let is_unbound = |queue: &Queue| match &queue.state {
            State::Left => false,
            State::Offered(socket) | State::Served { socket, .. } => !socket.hold.is_bound(),
        };
        let id = program.id();
        let has_ours = || now.attached.iter().any(|attached| Some(attached.program_id) == id);
        if now.index != before.index || self.queues.iter().any(is_unbound) {
            Some("the interface was gone for a moment")
        } else if program.is_attached() && !has_ours() {
            Some("somebody has detached the steering program")
        } else {
            None
        }
    }

    fn note_rounds(&mut self, now: Instant) {
        for queue in &mut self.queues {
            let rounds = queue.renewal.rounds();
            if rounds != queue.rounds {
                (queue.rounds, queue.turned) = (rounds, now);
            }
        }
    }
}

impl NicSetup {
    /// Steered packets that the kernel could not hand to a socket.
    pub fn vanished(&self) -> u64 {
        self.keeper.vanished
    }

    /// Closes what control has of the sockets.
    pub fn end(&mut self) {
        self.keeper.end();
    }

    /// Compares the interface with what it should be, and repairs what it can.
    pub fn keep(&mut self) -> Kept {
        self.keep_with(|| true)
    }

    /// Like [`keep`](Self::keep), but calls `restore` before it releases the interface, to undo settings that need the attached program.
    /// If that returns false for a renamed interface that is down, the release waits until the interface is up.
    pub fn keep_with(&mut self, restore: impl FnOnce() -> bool) -> Kept {
        let now = Instant::now();
        self.keeper.note_rounds(now);
        if now < self.keeper.next_look || self.keeper.queues.is_empty() {
            return Kept::default();
        }
        self.keeper.next_look = now + LOOK_INTERVAL;
        let Some(program) = &mut self.program else { return Kept::default() };
        let found = Interface::named(&self.interface.name).ok();
        // An earlier look may have found the interface on its way out, and given another reason.
        let has_gone_since =
            found.is_none() && self.keeper.hook.is_some() && self.modes.iter().any(|mode| mode.reason != GONE);
        if (self.keeper.is_serving() || has_gone_since)
            && let Some(fault) = self.keeper.fault(program, &self.interface, found.as_ref())
        {
            let is_renamed_and_down =
                fault == GONE && LinkStatus::at(self.interface.index).is_ok_and(|link| !link.is_up);
            if !restore() && is_renamed_and_down {
                return Kept::default();
            }
            tracing::warn!(
                target: LOG_TARGET, interface = %self.interface.name,
                "{fault}: the kernel socket takes its datagrams until AF_XDP can again"
            );
            self.keeper.release(program);
            self.modes.iter_mut().for_each(|mode| leave(mode, fault));
        }
        let Some(found) = found else { return Kept::default() };
        if found.index != self.interface.index {
            match NetWatch::new(found.index) {
                Ok(watch) => self.watch = watch,
                Err(error) => tracing::error!(target: LOG_TARGET, %error, "cannot follow the host's addresses"),
            }
        }
        if found.queue_count > self.interface.queue_count {
            self.note_new_queues(&found);
        }
        self.interface = found;
        self.give_back_stuck_queues(now);
        self.find_vanished();
        self.serve_queues(now);
        Kept { is_back: self.attach_again(now) }
    }

    /// Queues that the interface did not have at the start have no agent to read a socket.
    fn note_new_queues(&mut self, found: &Interface) {
        let known = |queue: &u32| self.modes.iter().any(|mode| mode.queue == *queue);
        let new: Vec<u32> = (0..found.queue_count).filter(|queue| !known(queue)).collect();
        if new.is_empty() || self.keeper.options.queues.is_some() {
            return;
        }
        tracing::warn!(
            target: LOG_TARGET, interface = %found.name, queues = ?new,
            "new receive queues: the kernel socket serves them until the engine is restarted"
        );
        let reason = "the interface did not have it when the engine started";
        self.modes.extend(new.into_iter().map(|queue| QueueMode {
            interface: found.name.clone(),
            queue,
            mode: Mode::Socket,
            reason: reason.to_owned(),
        }));
    }

    /// A socket in zero-copy mode whose frames do not come back takes the queue from everybody on the host.
    fn give_back_stuck_queues(&mut self, now: Instant) {
        let Some(program) = &mut self.program else { return };
        for queue in &mut self.keeper.queues {
            let is_shared = matches!(&queue.state, State::Served { socket, .. } if socket.binding == Binding::Zerocopy);
            if is_shared && queue.is_stuck(now) {
                let interface = &self.interface.name;
                tracing::error!(
                    target: LOG_TARGET, %interface, queue = queue.number,
                    "a data thread stands still: its zero-copy queue goes back to the kernel until it turns again"
                );
                program.clear_socket(queue.number);
                queue.close();
                say_mode(&mut self.modes, queue.number, Mode::Socket, "its data thread stands still");
            }
        }
    }

    /// The kernel drops a packet of another device's queue on the way to a socket, and tells nobody.
    fn find_vanished(&mut self) {
        let Some(program) = &mut self.program else { return };
        let steered = |queue: &Queue| program.verdicts(queue.number).map_or(0, |verdicts| verdicts.steered());
        let lost: Vec<bool> = self.keeper.queues.iter_mut().map(|queue| queue.loses_all(steered(queue))).collect();
        if !lost.contains(&true) {
            return;
        }
        let interface = &self.interface.name;
        let is_native =
            self.keeper.hook == Some(Hook::Native) && hooks(&self.keeper.options, &self.interface).0.len() > 1;
        let next = if is_native { "generic XDP" } else { "the kernel socket" };
        tracing::error!(
            target: LOG_TARGET, %interface,
            "steered packets do not reach their sockets: going on with {next}"
        );
        program.detach();
        for (queue, is_lost) in self.keeper.queues.iter_mut().zip(lost) {
            if let State::Served { steered_before, .. } = &queue.state
                && is_lost
            {
                let steered = program.verdicts(queue.number).map_or(0, |verdicts| verdicts.steered());
                self.keeper.vanished += steered.saturating_sub(*steered_before);
            }
            queue.close();
        }
        self.keeper.hook = is_native.then_some(Hook::Generic);
        self.modes.iter_mut().for_each(|mode| leave(mode, "steered packets did not reach the sockets"));
    }

    /// Makes sockets for queues that lack one and have an agent that turns, and enters those whose agent is ready.
    fn serve_queues(&mut self, now: Instant) {
        let Self { program: Some(program), keeper, interface, modes, .. } = self else { return };
        let Some(hook) = keeper.hook.filter(|_| now >= keeper.next_attempt) else { return };
        for queue in &mut keeper.queues {
            let number = queue.number;
            if queue.is_stuck(now) {
                if matches!(queue.state, State::Offered(_)) {
                    queue.close();
                    say_mode(modes, number, Mode::Socket, "its data thread stands still");
                }
                continue;
            }
            match std::mem::replace(&mut queue.state, State::Left) {
                State::Left if number >= interface.queue_count => {
                    let reason = format!("the interface has only {} receive queues now", interface.queue_count);
                    say_mode(modes, number, Mode::Socket, &reason);
                }
                State::Left => {
                    let mut reasons = Vec::new();
                    let bound = bind(&keeper.options, interface, number, hook, &queue.memory, &mut reasons);
                    say_mode(modes, number, Mode::Socket, &reasons.join("; "));
                    if let Some(bound) = bound {
                        queue.renewal.offer(bound.rings);
                        queue.state = State::Offered(Socket { hold: bound.hold, binding: bound.binding });
                    }
                }
                State::Offered(socket) if !queue.renewal.is_offered() => {
                    match program.set_socket(number, socket.hold.descriptor()) {
                        Ok(()) => {
                            let steered_before = program.verdicts(number).map_or(0, |verdicts| verdicts.steered());
                            set_mode(modes, number, mode(socket.binding, hook));
                            queue.state = State::Served { socket, steered_before, looks_without_packet: 0 };
                        }
                        Err(reason) => say_mode(modes, number, Mode::Socket, &reason),
                    }
                }
                other => queue.state = other,
            }
        }
    }

    /// Attaches the program once every queue that can have a socket has one. Returns whether it did.
    fn attach_again(&mut self, now: Instant) -> bool {
        let Self { program: Some(program), keeper, interface, modes, watch, .. } = self else { return false };
        let is_waiting = keeper.queues.iter().any(|queue| matches!(queue.state, State::Offered(_)));
        let Some(hook) = keeper.hook.filter(|_| now >= keeper.next_attempt) else { return false };
        if program.is_attached() || is_waiting || !keeper.is_serving() {
            return false;
        }
        let name = &interface.name;
        let attached = clear_way(interface)
            .and_then(|_| program.follow(watch))
            .and_then(|_| program.attach(interface.index, hook));
        match attached {
            Ok(()) => {
                tracing::info!(target: LOG_TARGET, interface = %name, "AF_XDP serves the interface again");
                true
            }
            Err(reason) => {
                keeper.release(program);
                if hook == Hook::Native && hooks(&keeper.options, interface).0.contains(&Hook::Generic) {
                    keeper.hook = Some(Hook::Generic);
                } else {
                    tracing::warn!(
                        target: LOG_TARGET, interface = %name, %reason,
                        "cannot steer: the kernel socket goes on, and this is tried again"
                    );
                    keeper.next_attempt = now + RETRY_INTERVAL;
                }
                modes.iter_mut().for_each(|mode| leave(mode, &reason));
                false
            }
        }
    }
}

/// A queue that had been steered is the kernel socket's.
fn leave(mode: &mut QueueMode, reason: &str) {
    (mode.mode, mode.reason) = (Mode::Socket, reason.to_owned());
}

fn set_mode(modes: &mut [QueueMode], queue: u32, mode: Mode) {
    modes.iter_mut().filter(|found| found.queue == queue).for_each(|found| found.mode = mode);
}

fn say_mode(modes: &mut [QueueMode], queue: u32, mode: Mode, reason: &str) {
    for found in modes.iter_mut().filter(|found| found.queue == queue) {
        (found.mode, found.reason) = (mode, reason.to_owned());
    }
}
