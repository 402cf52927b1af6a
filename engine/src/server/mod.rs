//! The TCP server for clients: thousands of connections on one thread. [`tls`] terminates TLS in front of it, and [`access`]
//! authenticates its clients.
//!
//! - **Thread**: the ingest agent's. **In**: byte streams, watched by an epoll set of our own, edge-triggered.
//!   **Out**: events, through the [`Intake`], pointing into the slots the kernel wrote the bytes to.
//! - **Overload**: the engine never drops a TCP client's events for lack of room: it stops reading the client. That holds for credit
//!   (events accepted and not yet taken by a worker), free slots, room for unfinished frames and the dispatcher's queue. Connections with
//!   unread bytes take turns, each with a byte budget. Those that wait for credit or a slot get it in the order in which they came.
//! - **Slow classes**: a class is full when its events hold a quarter of the credits, or when its worker pins its part of a quarter of the
//!   slots. The dispatcher reports this, and no further frame of the class is read. Connections whose next frame is of that class wait,
//!   all others go on. Events on the way to the dispatcher, which may be of that class too, hold an eighth of either at most. So two
//!   classes that stand still hold three quarters at most, and the third always has the rest. Large slots are
//!   [shared out](large_slots) separately. Events of a stalled worker block nobody: the dispatcher dead-letters what exceeds its share.
//! - **Invariant**: `frames found = accepted + control + refused + malformed`. A frame counts as found when it is whole, or when
//!   its stream is refused or ends inside it. A frame that was never read is in no count.
//!
//! [`listener`] accepts connections, [`slab`] and [`connection`] hold their state. [`duty`] schedules them by the [`lists`] that they are
//! on, [`reader`] serves one, and [`scan`] finds the frames in its bytes. [`reassembly`] buffers unfinished frames between two reads,
//! [`control`] answers control frames, [`gate`] knows what clients may do, and [`acks`] sends acknowledgements.

pub(crate) mod access;
mod acks;
mod connection;
mod control;
mod duty;
mod gate;
mod handover;
mod heartbeats;
mod inputs;
mod large_slots;
mod listener;
mod lists;
mod reader;
mod reassembly;
mod scan;
mod slab;
#[cfg(test)]
mod tests;
pub(crate) mod tls;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Once};
use std::time::Duration;

use rustix::event::{Timespec, epoll};
use rustix::net::{SendFlags, Shutdown, sockopt};

pub use self::acks::AckInlet;
use self::connection::Connection;
use self::control::Fault;
pub use self::handover::{Accepted, Handover, RelayedPort};
use self::heartbeats::Heartbeats;
use self::inputs::Inbox;
pub(crate) use self::inputs::{HandshakeThread, Handshakes, InputCertificates};
pub use self::inputs::{LineListener, TcpChange};
pub use self::listener::Admission;
use self::listener::Listener;
use self::lists::{List, Lists};
use self::reader::Reader;
use self::slab::{Key, Slab};
use crate::frame::{Class, LENGTH_BYTES, Shape};
use crate::ingest::{Changes, Intake};
use crate::memory::{FramePool, off_data_path};
use crate::metrics::Counter;
use crate::queue::{Feedback, Progress};
use crate::replication::Topics;
use crate::runtime::State;
use crate::runtime::clock::Nanos;
use crate::runtime::descriptors;
use crate::server::access::AccessControl;
use crate::subscribe::SubscriptionLink;

const LOG_TARGET: &str = "eventstream::ingest::tcp";

/// Readiness events taken from the kernel at once.
const HARVEST_EVENTS: usize = 128;
/// Connections accepted in one duty cycle.
const CYCLE_ACCEPTS: usize = 64;
/// Connections over the limit that may wait for their refusal to be read.
const REFUSED_WAITING_MAX: usize = 64;

/// Silence of a client after which the kernel sends a keepalive probe.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(15);
/// Interval between keepalive probes.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(5);
/// Unanswered keepalive probes after which the kernel closes the connection.
const KEEPALIVE_TRIES: u32 = 3;

/// Epoll data of the listener and the inbox. The inputs' listeners count down from there.
const LISTENER: u64 = u64::MAX;
const INBOX: u64 = LISTENER - 1;

/// How many events may be on their way to the workers.
#[derive(Clone, Debug)]
pub struct Credits {
    /// Events accepted and not settled, at most.
    pub limit: u64,
    /// From the dispatcher.
    pub feedback: Arc<Feedback>,
}

impl Credits {
    /// A class is full once its events hold this many credits. That is more than can arrive before the next look, so a class with a
    /// working handler is seldom full.
    pub const fn of_a_class(&self) -> u64 {
        at_least_one(self.limit / 4)
    }

    /// Events that may be on their way to the dispatcher.
    const fn ahead(&self) -> u64 {
        at_least_one(self.limit / 8)
    }

    /// Credits that no event holds.
    fn free(&self, accepted: u64, progress: &Progress) -> u64 {
        self.limit.saturating_sub(accepted.saturating_sub(progress.settled))
    }

    /// Events that may be accepted now.
    fn left(&self, accepted: u64, progress: &Progress) -> u64 {
        let ahead = accepted.saturating_sub(progress.dispatched);
        let left = self.ahead().saturating_sub(ahead);
        // The dispatcher returns credits soon, and waiting for them costs less than system calls for the last few.
        if left <= self.ahead() / 8 { 0 } else { left.min(self.free(accepted, progress)) }
    }
}

const fn at_least_one(count: u64) -> u64 {
    if count == 0 { 1 } else { count }
}

/// Predicts a frame's class from topic hash, shape and topic. The dispatcher decides; a reload may change the class meanwhile.
pub type ClassOf = Box<dyn Fn(u32, Shape, &[u8]) -> Class + Send>;

/// How TCP is served by one agent.
#[derive(Clone, Debug)]
pub struct TcpOptions {
    pub address: IpAddr,
    /// 0: any free one.
    pub port: u16,
    /// The agent's place among those that listen on the port, and how many these are.
    pub agent: u32,
    pub agents: u32,
    pub max_connections: usize,
    /// Bytes read from one connection before the next one gets its turn.
    pub connection_budget_bytes: usize,
    /// How long a connection waits for a large slot.
    pub large_wait_ns: Nanos,
    /// Time that a connection with a large slot has for every 64 KiB of the frame.
    pub large_fill_ns: Nanos,
    /// How long a client may leave its acknowledgements unread.
    pub ack_wait_ns: Nanos,
    /// How long connections may stay open in a drain to get their outstanding acknowledgements.
    pub drain_wait_ns: Nanos,
    /// Memory for bytes of unfinished frames, and of frames that wait for credit, over all connections.
    pub carry_bytes: usize,
    /// Time without received bytes after which a connection is closed; `None`: never.
    pub idle_timeout_ns: Option<Nanos>,
    /// The largest value of a frame's length field; the same as the parser's.
    pub max_frame_bytes: u32,
    /// Announced to clients in the answer to `$esc/hello`.
    pub dedup_window_ms: u64,
    /// Announced to clients, too.
    pub run_id: String,
    /// The identity of the event log, announced likewise; `None` without one.
    pub log_id: Option<String>,
    pub credits: Credits,
    /// To the delivery agent, which serves subscriptions.
    pub subscriptions: Option<SubscriptionLink>,
}

/// Sets up a client's socket. One that refuses an option works all the same.
fn prepare(client: &impl AsFd) {
    // Answers are sent at once.
    let _ = sockopt::set_tcp_nodelay(client, true);
    // Keepalive finds a client that vanished within half a minute, also without an idle timeout: it may have a durable subscription
    // that another client waits for. A client that answers probes but does not read stays connected.
    let _ = sockopt::set_socket_keepalive(client, true);
    let _ = sockopt::set_tcp_keepidle(client, KEEPALIVE_AFTER);
    let _ = sockopt::set_tcp_keepintvl(client, KEEPALIVE_EVERY);
    let _ = sockopt::set_tcp_keepcnt(client, KEEPALIVE_TRIES);
}

/// The error frame with which a client is refused before it has a connection.
pub fn refusal(code: &'static str, message: String) -> Vec<u8> {
    let mut frame = Vec::new();
    Fault { code, message, at_byte: 0 }.encode(&mut frame, true);
    frame
}

/// Receives from all connections of one listener.
pub struct TcpBackend {
    epoll: OwnedFd,
    last_harvest: Nanos,
    /// Gone once the engine drains.
    listener: Option<Listener>,
    /// Of inputs; a place stays while others have theirs.
    line_listeners: Vec<Option<LineListener>>,
    changes: Changes<TcpChange>,
    handshakes: Handshakes,
    /// Connections of inputs that have finished their handshakes. `None` once a drain has stopped waiting for them.
    inbox: Option<Inbox>,
    is_inbox_ready: bool,
    local_port: u16,
    max_connections: usize,
    idle_timeout_ns: Option<Nanos>,
    connections: Slab,
    lists: Lists,
    heartbeats: Heartbeats,
    reader: Reader,
    state: State,
    paused_at: Nanos,
    drain_wait_ns: Nanos,
    /// When the last connections are closed, once the engine drains.
    drain_deadline: Option<Nanos>,
    now: Nanos,
    /// Until this time some connection has a deadline, so the runner must not sleep for long.
    watch_until: Nanos,
    sweep_next: u32,
    /// Absent where clients need no identity.
    access: Option<Arc<AccessControl>>,
    access_version: u32,
    /// Index and number of connections whose clients had no identity, the oldest first.
    strangers: VecDeque<(u32, u32)>,
    /// When the connections that wait to be retried are served again.
    retries_due: Nanos,
}

impl TcpBackend {
    /// Binds and listens. Slots of `large` take the frames that do not fit a slot of the intake's pool.
    pub fn bind(options: TcpOptions, large: FramePool, class_of: ClassOf, acks: AckInlet) -> Result<Self, String> {
        let frame_bytes = options.max_frame_bytes as usize + LENGTH_BYTES;
        if large.slot_bytes() < frame_bytes {
            return Err(format!("large slots of {} bytes cannot hold frames of {frame_bytes}", large.slot_bytes()));
        }
        let listener = Listener::bind(options.address, options.port, options.agent, options.agents)?;
        let watch = || {
            let set = epoll::create(epoll::CreateFlags::CLOEXEC)?;
            let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
            epoll::add(&set, &listener, epoll::EventData::new_u64(LISTENER), flags)?;
            let inbox = Inbox::new()?;
            epoll::add(&set, &inbox, epoll::EventData::new_u64(INBOX), flags)?;
            rustix::io::Result::Ok((set, inbox))
        };
        let (epoll, inbox) = watch().map_err(|error| format!("cannot watch TCP port {}: {error}", listener.port()))?;
        Ok(Self {
            epoll,
            last_harvest: 0,
            local_port: listener.port(),
            listener: Some(listener),
            line_listeners: Vec::new(),
            changes: Changes::default(),
            handshakes: Handshakes::default(),
            inbox: Some(inbox),
            is_inbox_ready: false,
            max_connections: options.max_connections,
            idle_timeout_ns: options.idle_timeout_ns,
            connections: Slab::new(options.max_connections + REFUSED_WAITING_MAX, options.agent, options.agents),
            lists: Lists::default(),
            heartbeats: Heartbeats::new(),
            reader: Reader::new(&options, large, class_of, acks)?,
            state: State::Running,
            paused_at: 0,
            drain_wait_ns: options.drain_wait_ns,
            drain_deadline: None,
            now: 0,
            watch_until: 0,
            sweep_next: 0,
            access: None,
            access_version: 0,
            strangers: VecDeque::new(),
            retries_due: 0,
        })
    }

    /// Events of these topics go to the cluster, whose acknowledgements come over the last link.
    pub(crate) fn with_replicated(mut self, topics: Option<Topics>) -> Self {
        if topics.is_some() {
            self.reader.acks.expect_cluster();
        }
        self.reader.replicated = topics;
        self
    }

    /// Sets the thread that performs the TLS and PROXY handshakes of inputs.
    pub(crate) fn with_handshakes(mut self, handshakes: Handshakes) -> Self {
        self.handshakes = handshakes;
        self
    }

    /// Accepts no connection before `admission` is open.
    pub fn admitted_by(mut self, admission: Admission) -> Self {
        self.listener.iter_mut().for_each(|listener| listener.wait_for(admission.clone()));
        self
    }

    /// How control changes the listeners of inputs.
    pub fn changes(&self) -> Changes<TcpChange> {
        self.changes.clone()
    }

    /// The port that was bound.
    pub fn local_port(&self) -> u16 {
        self.local_port
    }

    /// The pool of slots for frames above a slot: it needs its place among the [`Frames`](crate::memory::Frames).
    pub fn large_pool(&self) -> &FramePool {
        self.reader.large.pool()
    }

    /// Outstanding acknowledgements: requested, and neither sent nor given up. A term of the ledger.
    pub fn outstanding_acks_gauge(&self) -> Arc<AtomicU64> {
        self.reader.acks.outstanding_gauge()
    }

    /// Takes readiness from the kernel; edges must be taken even when nothing may be read, or the set stays readable
    /// and the runner awake.
    fn harvest(&mut self) {
        self.last_harvest = self.now;
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        let none = epoll::Event { flags: epoll::EventFlags::empty(), data: epoll::EventData::new_u64(0) };
        let mut events = [none; HARVEST_EVENTS];
        let Ok(count) = epoll::wait(&self.epoll, &mut events[..], Some(&at_once)) else { return };
        for event in events.iter().take(count) {
            let (flags, data) = (event.flags, event.data.u64());
            if data == LISTENER {
                self.listener.iter_mut().for_each(Listener::set_ready);
                continue;
            }
            if data == INBOX {
                self.is_inbox_ready = true;
                continue;
            }
            if let Some(place) =
                usize::try_from(INBOX - 1 - data).ok().filter(|place| *place < self.line_listeners.len())
            {
                self.line_listeners[place].iter_mut().for_each(|known| known.listener.set_ready());
                continue;
            }
            let Some((index, connection)) = self.connections.find(Key::from_raw(data)) else { continue };
            let ends = epoll::EventFlags::RDHUP | epoll::EventFlags::HUP | epoll::EventFlags::ERR;
            connection.hangup |= flags.intersects(ends);
            connection.readable |= flags.intersects(ends | epoll::EventFlags::IN);
            if connection.acks.has_queued() {
                self.lists.push(List::AcksToSend, index);
            }
            // Otherwise it is only writable, which matters if answers wait to be written.
            if connection.readable || !connection.out.is_empty() {
                self.lists.push(List::Ready, index);
            }
        }
    }

    fn accept(&mut self, intake: &mut Intake) -> usize {
        for accepted in 0..CYCLE_ACCEPTS {
            let now = self.now;
            if let Some((accepted, _)) = self.listener.as_mut().and_then(|listener| listener.accept(now)) {
                off_data_path(|| self.admit(accepted, intake));
            } else if !self.accept_input(intake) {
                return accepted;
            }
        }
        CYCLE_ACCEPTS
    }

    /// Adds a socket to the epoll set. The caller inserts the connection next. Returns the socket if there is no capacity for it.
    fn register(&mut self, Accepted { socket, origin }: Accepted) -> Result<Box<Connection>, OwnedFd> {
        let Some(key) = self.connections.next_key() else { return Err(socket) };
        let flags = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::RDHUP | epoll::EventFlags::ET;
        if epoll::add(&self.epoll, &socket, epoll::EventData::new_u64(key.raw()), flags).is_err() {
            return Err(socket);
        }
        let mut connection = Box::new(Connection::new(socket, self.connections.numbering.number(key), self.now));
        connection.origin = origin;
        Ok(connection)
    }

    /// Serves a new client.
    fn admit(&mut self, accepted: Accepted, intake: &mut Intake) {
        match &accepted.origin {
            Some(client) => prepare(client),
            None => prepare(&accepted.socket),
        }
        if !descriptors::may_keep(&accepted.socket, descriptors::Use::Client) {
            intake.counters.add(Counter::TCP_CONNECTIONS_REFUSED, 1);
            self.warn_about_descriptors();
            return self.refuse_at_once(&accepted.socket);
        }
        let refused = self.connections.len() >= self.max_connections;
        let mut connection = match self.register(accepted) {
            Ok(connection) => connection,
            Err(socket) => {
                intake.counters.add(Counter::TCP_CONNECTIONS_REFUSED, 1);
                return self.refuse_at_once(&socket);
            }
        };
        intake
            .counters
            .add(if refused { Counter::TCP_CONNECTIONS_REFUSED } else { Counter::TCP_CONNECTIONS_OPENED }, 1);
        let is_relayed = self.listener.as_ref().is_some_and(Listener::is_relayed);
        // A relay names the client; what comes without one is from within this process.
        let is_own = is_relayed && connection.origin.is_none();
        self.guard(&mut connection, is_own);
        if refused {
            connection.refused = true;
            self.reader.refuse(&mut connection, self.refusal(), self.now);
        }
        // Here, so that the lists never grow while bytes are taken in.
        self.lists.reserve(self.connections.capacity());
        if let Some(index) = self.connections.insert(connection) {
            if refused {
                self.lists.push(List::Ready, index);
            }
            self.note_stranger(index, intake);
        }
    }

    /// Warns once; the counter shows further refusals.
    #[cold]
    fn warn_about_descriptors(&self) {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(
                target: LOG_TARGET,
                connections = self.connections.len(),
                descriptor_limit = descriptors::limit(),
                "refusing TCP clients: the last file descriptors are reserved for the event log and operators; raise the limit \
                 (ulimit -n, LimitNOFILE) to serve more"
            );
        });
    }

    #[cold]
    fn refusal(&self) -> Fault {
        let message = match &self.access {
            // Strangers are not told how busy the engine is.
            Some(_) => "the engine serves no more connections".to_owned(),
            None => format!("{} connections are open, as many as tcp.max_connections allows", self.connections.len()),
        };
        Fault { code: "too_many_connections", message, at_byte: 0 }
    }

    /// Sends a refusal and closes the socket at once. A reset may destroy the refusal before the client reads it.
    #[cold]
    fn refuse_at_once(&self, socket: &OwnedFd) {
        let mut frame = Vec::new();
        self.refusal().encode(&mut frame, true);
        let _ = rustix::net::send(socket, &frame, SendFlags::NOSIGNAL | SendFlags::DONTWAIT);
        let _ = rustix::net::shutdown(socket, Shutdown::Write);
    }
}
