//! Monitors an interface and restores AF_XDP on it after a disruption.
//!
//!
//! - **Thread**: control, a few times per second. **In**: the interface's current state, and the agents' heartbeats.
//! - **Out**: closed and reopened sockets, a reattached program, and each queue's mode with the reason for it.
//! - **Overload**: none of this is on the data path. Until a queue is restored, the kernel UDP socket receives its
//!   packets.
//! - **Invariant**: a queue's socket is closed only when no packet can still be in flight to it.
//!
//! Each check compares the actual state with the desired state instead of reacting to events. The same code therefore
//! handles an interface that was renamed, was moved to a container and back, or had its program detached by another
//! process.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_core::memory::PoolMemory;

use super::{NicSetup, QueueMode, bind, hooks, mode};
use crate::addresses::NetWatch;
use crate::busy_poll::BusyPolling;
use crate::interface::{Hook, Interface};
use crate::link_status::LinkStatus;
use crate::options::{Mode, XdpOptions};
use crate::program::{SteerProgram, detach_stale_programs};
use crate::renewal::Renewal;
use crate::xsk::{Binding, XskHandle, XskRings};

const LOG_TARGET: &str = "eventstream::nic::keeper";

/// Interval between checks of the interface. Each check takes about ten system calls.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time without a heartbeat after which an agent is considered stuck in a handler. An idle agent sends ten heartbeats
/// per second.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// Interval between attempts to attach the program after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Number of packets that must be steered to a socket, with none arriving, before the socket is considered broken. The
/// condition must hold on two consecutive checks.
const VANISHED_PACKETS: u64 = 32;

const GONE: &str = "the interface has disappeared";

/// The control thread's view of a queue's socket.
pub(super) struct Socket {
    pub hold: XskHandle,
    pub binding: Binding,
}

enum State {
    /// The queue has no AF_XDP socket, so the kernel UDP socket receives its packets.
    Unbound,
    /// The socket has been created, but the agent has not started using its rings yet.
    Offered(Socket),
    /// The socket is in the program's socket map.
    Served { socket: Socket, steered_before: u64, checks_without_packet: u32 },
}

/// A queue that has an agent.
struct Queue {
    number: u32,
    memory: PoolMemory,
    renewal: Arc<Renewal<XskRings>>,
    state: State,
    /// The agent's heartbeat count. `last_heartbeat` is the time when it was last seen to increase.
    rounds: u64,
    last_heartbeat: Instant,
}

/// The state that the control thread needs to restore AF_XDP on an interface.
pub(super) struct Keeper {
    pub options: XdpOptions,
    /// The hook to attach the program to, or `None` if AF_XDP is not usable.
    hook: Option<Hook>,
    queues: Vec<Queue>,
    next_check: Instant,
    next_attempt: Instant,
    /// Steered packets that the kernel could not redirect.
    vanished: u64,
    busy_polling: BusyPolling,
}

/// The result of checking an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// Whether AF_XDP was just restored. If so, the caller must set up multicast groups and NAPI threads again.
    pub is_back: bool,
}

impl Keeper {
    pub fn new(options: &XdpOptions, hook: Option<Hook>) -> Self {
        let now = Instant::now();
        Self {
            options: options.clone(),
            hook,
            queues: Vec::new(),
            next_check: now,
            next_attempt: now,
            vanished: 0,
            busy_polling: BusyPolling::Off,
        }
    }

    /// Registers a queue that has a socket at startup.
    pub fn hold(&mut self, number: u32, memory: PoolMemory, renewal: Arc<Renewal<XskRings>>, socket: Socket) {
        let state = State::Served { socket, steered_before: 0, checks_without_packet: 0 };
        self.queues.push(Queue { number, memory, renewal, state, rounds: 0, last_heartbeat: Instant::now() });
    }
}

impl Queue {
    fn is_stuck(&self, now: Instant) -> bool {
        now.duration_since(self.last_heartbeat) >= STUCK_AFTER
    }

    fn served_socket(&self) -> Option<&XskHandle> {
        if let State::Served { socket, .. } = &self.state { Some(&socket.hold) } else { None }
    }

    /// Closes the queue's socket. Steering to the socket must already have stopped.
    fn close(&mut self) {
        if let State::Offered(socket) | State::Served { socket, .. } =
            std::mem::replace(&mut self.state, State::Unbound)
        {
            self.renewal.withdraw();
            if let Err(error) = socket.hold.close() {
                tracing::error!(
                    target: LOG_TARGET, queue = self.number, %error,
                    "cannot close an AF_XDP socket; its queue remains in use"
                );
            }
        }
    }

    /// Returns whether packets are being steered to the socket but none has ever arrived.
    fn is_losing_all_packets(&mut self, steered: u64) -> bool {
        let State::Served { socket, steered_before, checks_without_packet } = &mut self.state else { return false };
        let is_lost = steered.saturating_sub(*steered_before) >= VANISHED_PACKETS && !socket.hold.has_seen_packets();
        *checks_without_packet = if is_lost { *checks_without_packet + 1 } else { 0 };
        *checks_without_packet >= 2
    }
}

impl Keeper {
    /// Closes all sockets permanently, at shutdown.
    pub fn end(&mut self) {
        self.busy_polling = BusyPolling::Off;
        self.queues.clear();
    }

    /// Detaches the program and closes all sockets.
    fn release(&mut self, program: &mut SteerProgram) {
        self.busy_polling = BusyPolling::Off;
        program.detach();
        self.queues.iter_mut().for_each(Queue::close);
    }

    fn is_serving(&self) -> bool {
        self.queues.iter().any(|queue| !matches!(queue.state, State::Unbound))
    }

    /// Returns the reason why the current sockets and program no longer work, if there is one.
    fn fault(&self, program: &mut SteerProgram, before: &Interface, now: Option<&Interface>) -> Option<&'static str> {
        let Some(now) = now else { return Some(GONE) };
        let is_unbound = |queue: &Queue| match &queue.state {
            State::Unbound => false,
            State::Offered(socket) | State::Served { socket, .. } => !socket.hold.is_bound(),
        };
        let id = program.id();
        let has_ours = || now.attached.iter().any(|attached| Some(attached.program_id) == id);
        if now.index != before.index || self.queues.iter().any(is_unbound) {
            Some("the interface disappeared briefly")
        } else if program.is_attached() && !has_ours() {
            Some("another process detached the steering program")
        } else {
            None
        }
    }

    fn record_heartbeats(&mut self, now: Instant) {
        for queue in &mut self.queues {
            let rounds = queue.renewal.rounds();
            if rounds != queue.rounds {
                (queue.rounds, queue.last_heartbeat) = (rounds, now);
            }
        }
    }
}

impl NicSetup {
    /// Returns the number of steered packets that the kernel failed to deliver to a socket.
    pub fn vanished(&self) -> u64 {
        self.keeper.vanished
    }

    /// Starts steering packets into the sockets of an interface that was [opened for a
    /// restart](super::PreparedNic::open_held).
    pub fn start_steering(&mut self) {
        let Some(program) = &mut self.program else { return };
        for queue in &mut self.keeper.queues {
            if let Some(Err(reason)) =
                queue.served_socket().map(|hold| program.set_socket(queue.number, hold.descriptor()))
            {
                queue.close();
                set_mode_with_reason(&mut self.modes, queue.number, Mode::Socket, &reason);
            }
        }
    }

    /// Drops the control thread's handles to the sockets.
    pub fn end(&mut self) {
        self.keeper.end();
    }

    /// Checks the interface, and restores its sockets and XDP program if necessary.
    pub fn keep(&mut self) -> Kept {
        self.keep_with(|| true)
    }

    /// Like [`keep`](Self::keep), but calls `restore` before detaching the program, so that the caller can undo
    /// settings that depend on it.
    ///
    /// `restore` returns whether it succeeded. If it fails because the interface was renamed and is down, the program
    /// stays attached until the interface is up again.
    pub fn keep_with(&mut self, restore: impl FnOnce() -> bool) -> Kept {
        let now = Instant::now();
        self.keeper.record_heartbeats(now);
        if now < self.keeper.next_check || self.keeper.queues.is_empty() {
            return Kept::default();
        }
        self.keeper.next_check = now + CHECK_INTERVAL;
        let Some(program) = &mut self.program else { return Kept::default() };
        let found = Interface::named(&self.interface.name).ok();
        // An earlier check may have run while the interface was being removed, and recorded a different reason.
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
                "{fault}: falling back to the kernel socket until AF_XDP is available again"
            );
            self.keeper.release(program);
            self.modes.iter_mut().for_each(|mode| fall_back(mode, fault));
        }
        let Some(found) = found else { return Kept::default() };
        if found.index != self.interface.index {
            match NetWatch::new(found.index) {
                Ok(watch) => self.watch = watch,
                Err(error) => tracing::error!(target: LOG_TARGET, %error, "cannot monitor the host's addresses"),
            }
        }
        if found.queue_count > self.interface.queue_count {
            self.note_new_queues(&found);
        }
        self.interface = found;
        self.release_stuck_queues(now);
        self.find_vanished();
        self.serve_queues(now);
        let is_back = self.attach_again(now);
        self.keep_busy_polling();
        Kept { is_back }
    }

    /// Enables busy polling, if it is configured, for as long as the program is attached.
    pub(super) fn keep_busy_polling(&mut self) {
        let Keeper { options, queues, busy_polling, .. } = &mut self.keeper;
        let is_attached = self.program.as_ref().is_some_and(SteerProgram::is_attached);
        match options.busy_poll_budget.filter(|_| is_attached) {
            Some(budget) => {
                let sockets: Vec<_> = queues.iter().filter_map(Queue::served_socket).collect();
                busy_polling.keep(&self.interface, &sockets, budget);
            }
            None => *busy_polling = BusyPolling::Off,
        }
    }

    /// Reports queues that were added after startup. They have no agent, so they use the kernel socket.
    fn note_new_queues(&mut self, found: &Interface) {
        let known = |queue: &u32| self.modes.iter().any(|mode| mode.queue == *queue);
        let new: Vec<u32> = (0..found.queue_count).filter(|queue| !known(queue)).collect();
        if new.is_empty() || self.keeper.options.queues.is_some() {
            return;
        }
        tracing::warn!(
            target: LOG_TARGET, interface = %found.name, queues = ?new,
            "new receive queues detected; their traffic uses the kernel socket until the engine is restarted"
        );
        let reason = "the queue was added after the engine started";
        self.modes.extend(new.into_iter().map(|queue| QueueMode {
            interface: found.name.clone(),
            queue,
            mode: Mode::Socket,
            reason: reason.to_owned(),
        }));
    }

    /// Releases the zero-copy queues of stuck agents. Such a queue runs out of frames and then blocks traffic for the
    /// whole host.
    fn release_stuck_queues(&mut self, now: Instant) {
        let Some(program) = &mut self.program else { return };
        for queue in &mut self.keeper.queues {
            let is_shared = matches!(&queue.state, State::Served { socket, .. } if socket.binding == Binding::Zerocopy);
            if is_shared && queue.is_stuck(now) {
                let interface = &self.interface.name;
                tracing::error!(
                    target: LOG_TARGET, %interface, queue = queue.number,
                    "a data thread has stalled: returning its zero-copy queue to the kernel until the thread \
                     resumes"
                );
                program.clear_socket(queue.number);
                queue.close();
                set_mode_with_reason(
                    &mut self.modes,
                    queue.number,
                    Mode::Socket,
                    "the queue's data thread has stalled",
                );
            }
        }
    }

    /// Falls back to a slower mode if steered packets never arrive. The kernel silently drops redirected packets that
    /// came from another device's queue.
    fn find_vanished(&mut self) {
        let Some(program) = &mut self.program else { return };
        let steered = |queue: &Queue| program.verdicts(queue.number).map_or(0, |verdicts| verdicts.steered());
        let lost: Vec<bool> =
            self.keeper.queues.iter_mut().map(|queue| queue.is_losing_all_packets(steered(queue))).collect();
        if !lost.contains(&true) {
            return;
        }
        let interface = &self.interface.name;
        let is_native =
            self.keeper.hook == Some(Hook::Native) && hooks(&self.keeper.options, &self.interface).0.len() > 1;
        let next = if is_native { "generic XDP" } else { "the kernel socket" };
        tracing::error!(
            target: LOG_TARGET, %interface,
            "steered packets do not reach their sockets: falling back to {next}"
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
        self.modes.iter_mut().for_each(|mode| fall_back(mode, "steered packets did not reach the sockets"));
    }

    /// Creates sockets for queues that have none and whose agent is running. Adds a socket to the map once its agent
    /// has taken the rings.
    fn serve_queues(&mut self, now: Instant) {
        let Self { program: Some(program), keeper, interface, modes, .. } = self else { return };
        let Some(hook) = keeper.hook.filter(|_| now >= keeper.next_attempt) else { return };
        for queue in &mut keeper.queues {
            let number = queue.number;
            if queue.is_stuck(now) {
                if matches!(queue.state, State::Offered(_)) {
                    queue.close();
                    set_mode_with_reason(modes, number, Mode::Socket, "the queue's data thread has stalled");
                }
                continue;
            }
            match std::mem::replace(&mut queue.state, State::Unbound) {
                State::Unbound if number >= interface.queue_count => {
                    let reason = format!("the interface now has only {} receive queues", interface.queue_count);
                    set_mode_with_reason(modes, number, Mode::Socket, &reason);
                }
                State::Unbound => {
                    let mut reasons = Vec::new();
                    let bound = bind(&keeper.options, interface, number, hook, &queue.memory, &mut reasons);
                    set_mode_with_reason(modes, number, Mode::Socket, &reasons.join("; "));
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
                            queue.state = State::Served { socket, steered_before, checks_without_packet: 0 };
                        }
                        Err(reason) => set_mode_with_reason(modes, number, Mode::Socket, &reason),
                    }
                }
                other => queue.state = other,
            }
        }
    }

    /// Reattaches the program once the agents have started using all of the new sockets. Returns whether this call
    /// attached it.
    fn attach_again(&mut self, now: Instant) -> bool {
        let Self { program: Some(program), keeper, interface, modes, watch, .. } = self else { return false };
        let is_waiting = keeper.queues.iter().any(|queue| matches!(queue.state, State::Offered(_)));
        let Some(hook) = keeper.hook.filter(|_| now >= keeper.next_attempt) else { return false };
        if program.is_attached() || is_waiting || !keeper.is_serving() {
            return false;
        }
        let name = &interface.name;
        let attached = detach_stale_programs(interface)
            .and_then(|_| program.follow(watch))
            .and_then(|_| program.attach(interface.index, hook, None));
        match attached {
            Ok(()) => {
                tracing::info!(target: LOG_TARGET, interface = %name, "AF_XDP is active on the interface again");
                true
            }
            Err(reason) => {
                keeper.release(program);
                if hook == Hook::Native && hooks(&keeper.options, interface).0.contains(&Hook::Generic) {
                    keeper.hook = Some(Hook::Generic);
                } else {
                    tracing::warn!(
                        target: LOG_TARGET, interface = %name, %reason,
                        "cannot attach the steering program; using the kernel socket until a retry succeeds"
                    );
                    keeper.next_attempt = now + RETRY_INTERVAL;
                }
                modes.iter_mut().for_each(|mode| fall_back(mode, &reason));
                false
            }
        }
    }
}

/// Records that a queue has fallen back to the kernel socket.
fn fall_back(mode: &mut QueueMode, reason: &str) {
    (mode.mode, mode.reason) = (Mode::Socket, reason.to_owned());
}

fn set_mode(modes: &mut [QueueMode], queue: u32, mode: Mode) {
    modes.iter_mut().filter(|found| found.queue == queue).for_each(|found| found.mode = mode);
}

fn set_mode_with_reason(modes: &mut [QueueMode], queue: u32, mode: Mode, reason: &str) {
    for found in modes.iter_mut().filter(|found| found.queue == queue) {
        (found.mode, found.reason) = (mode, reason.to_owned());
    }
}
