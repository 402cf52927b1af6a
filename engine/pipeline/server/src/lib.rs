//! The TCP server, which serves thousands of client connections on one thread. [`tls`] terminates TLS in front of it,
//! and [`access`] authenticates its clients.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Input**: byte streams, polled with a dedicated edge-triggered epoll set.
//! - **Output**: events, passed to the [`Intake`]. They point into the slots that the kernel wrote the bytes to.
//! - **Overload**: the engine never drops a TCP client's events for lack of capacity. It applies backpressure by not
//!   reading from the client. This happens when it runs out of credit (which limits the events accepted but not yet
//!   taken by a worker), free slots, reassembly memory, or space in the dispatcher's queue. Readable connections are
//!   served round-robin, each with a byte budget. Credit and slots go to waiting connections in FIFO order.
//! - **Slow classes**: a class is full when its events hold a quarter of the credits, or when its worker holds its
//!   share of a quarter of the slots. The dispatcher reports this, and the agent stops reading frames of that class.
//!   Connections whose next frame is of that class wait, and all others continue. Events queued for the dispatcher,
//!   which may also be of that class, hold at most an eighth of the credits or slots. Two stalled classes therefore
//!   hold at most three quarters, which leaves the rest for the third. Large slots are [allocated](large_slots)
//!   separately. A stalled worker blocks no client, because the dispatcher dead-letters the events that exceed its
//!   share.
//! - **Invariant**: `frames found = accepted + control + refused + malformed`. A frame counts as found once it is
//!   complete, or when its stream is refused or closes in the middle of it. A frame that was never read is not counted.
//!
//! [`listener`] and [`admission`] accept connections, and [`slab`] and [`connection`] hold their state. [`duty`]
//! schedules them using [`lists`] and [`waiting`], [`reader`] serves one, and [`scan`] finds the frames in its bytes.
//! [`reassembly`] buffers partial frames between reads, [`control`] responds to control frames, [`gate`] and
//! [`peer_gate`] enforce permissions, and [`acks`] sends acknowledgements.
#![forbid(unsafe_code)]

pub mod access;
mod acks;
mod admission;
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
mod passing;
mod peer_gate;
#[warn(missing_docs)]
pub mod publish;
mod reader;
mod reassembly;
mod restart;
mod scan;
mod slab;
mod states;
#[cfg(test)]
mod tests;
pub mod tls;
mod waiting;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

pub use eventstream_core::frame::ClassOf;
use eventstream_core::frame::LENGTH_BYTES;
use eventstream_core::memory::FramePool;
use eventstream_core::queue::{Feedback, Progress};
use eventstream_core::runtime::State;
use eventstream_core::runtime::clock::Nanos;
use eventstream_handover::{Descriptors, Role};
use eventstream_ingest::{Changes, Traffic};
use eventstream_replication::Topics;
use eventstream_subscribe::SubscriptionLink;
use rustix::event::{Timespec, epoll};
use rustix::net::sockopt;

pub use self::acks::AckInlet;
pub use self::handover::{Accepted, Handover, RelayedPort};
use self::heartbeats::Heartbeats;
use self::inputs::Inbox;
pub use self::inputs::{HandshakeThread, Handshakes, InputCertificates, LineListener, TcpChange};
use self::listener::Listener;
pub use self::listener::{Admission, check_address};
use self::lists::{List, Lists};
pub use self::passing::Adoption;
use self::reader::Reader;
use self::restart::RestartProgress;
pub use self::restart::TcpRestartStep;
use self::slab::{Key, Slab};
use self::waiting::ReadTimer;
use crate::access::{AccessControl, PeerRule};

/// Maximum number of events returned by one `epoll_wait`.
const POLL_EVENTS_MAX: usize = 128;
/// Maximum number of connections beyond the limit that are kept open so that their clients can read the refusal.
const REFUSED_WAITING_MAX: usize = 64;

/// Idle time after which the kernel sends the first keepalive probe.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(15);
/// Interval between keepalive probes.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(5);
/// Number of unanswered keepalive probes after which the kernel closes the connection.
const KEEPALIVE_TRIES: u32 = 3;

/// The epoll token of the listener. The tokens of the inbox and the inputs' listeners count down from it.
const LISTENER: u64 = u64::MAX;
const INBOX: u64 = LISTENER - 1;

/// Limits the number of events in flight between a TCP agent and the workers.
#[derive(Clone, Debug)]
pub struct Credits {
    /// Maximum number of accepted events that may be in flight at once.
    pub limit: u64,
    /// The dispatcher's progress reports.
    pub feedback: Arc<Feedback>,
}

impl Credits {
    /// Returns how many credits one class may use before it is considered full. This is more than the number of events
    /// that can arrive between two checks, so a class with a healthy handler rarely reaches the limit.
    pub fn of_a_class(&self) -> u64 {
        (self.limit / 4).max(1)
    }

    /// Returns the maximum number of events that may be queued for the dispatcher.
    fn ahead(&self) -> u64 {
        (self.limit / 8).max(1)
    }

    /// Returns the number of unused credits.
    fn free(&self, accepted: u64, progress: &Progress) -> u64 {
        self.limit.saturating_sub(accepted.saturating_sub(progress.settled))
    }

    /// Returns the number of events that may be accepted now.
    fn left(&self, accepted: u64, progress: &Progress) -> u64 {
        let ahead = accepted.saturating_sub(progress.dispatched);
        let left = self.ahead().saturating_sub(ahead);
        // Wait instead of using the last few credits. The dispatcher returns more soon, and small reads waste system
        // calls.
        if left <= self.ahead() / 8 { 0 } else { left.min(self.free(accepted, progress)) }
    }
}

/// The settings of one TCP agent.
#[derive(Clone, Debug)]
pub struct TcpOptions {
    pub address: IpAddr,
    /// The port to listen on. 0 selects any free port.
    pub port: u16,
    /// This agent's index among the `agents` agents that listen on the port.
    pub agent: u32,
    pub agents: u32,
    pub max_connections: usize,
    /// Maximum number of bytes read from one connection before the next one is served.
    pub connection_budget_bytes: usize,
    /// How long a connection waits for a large slot.
    pub large_wait_ns: Nanos,
    /// Time allowed for receiving each 64 KiB of a large frame.
    pub large_fill_ns: Nanos,
    /// How long a client may leave its acknowledgements unread.
    pub ack_wait_ns: Nanos,
    /// How long connections may stay open during a drain to receive their outstanding acks.
    pub drain_wait_ns: Nanos,
    /// Total reassembly memory for all connections. It holds partial frames, and frames that are waiting for credit.
    pub carry_bytes: usize,
    /// Idle time after which a connection is closed. `None` disables the timeout.
    pub idle_timeout_ns: Option<Nanos>,
    /// Maximum value of a frame's length field. Must match the parser's limit.
    pub max_frame_bytes: u32,
    /// The deduplication window, as announced in the response to `$esc/hello`.
    pub dedup_window_ms: u64,
    /// The run ID, as announced in the response to `$esc/hello`.
    pub run_id: String,
    /// The event log's ID, as announced in the response to `$esc/hello`. `None` if there is no log.
    pub log_id: Option<String>,
    pub credits: Credits,
    /// The link to the delivery agent, which serves subscriptions.
    pub subscriptions: Option<SubscriptionLink>,
}

/// Sets the options of a client's socket. Errors are ignored, because the socket works without them.
fn prepare(client: &impl AsFd) {
    // Send responses without delay.
    let _ = sockopt::set_tcp_nodelay(client, true);
    // Keepalive detects a dead client within 30 seconds, even without an idle timeout. This matters because it may hold
    // a durable subscription that another client is waiting for. A client that responds to probes but does not read
    // stays connected.
    let _ = sockopt::set_socket_keepalive(client, true);
    let _ = sockopt::set_tcp_keepidle(client, KEEPALIVE_AFTER);
    let _ = sockopt::set_tcp_keepintvl(client, KEEPALIVE_EVERY);
    let _ = sockopt::set_tcp_keepcnt(client, KEEPALIVE_TRIES);
}

/// The ingest backend that reads from all connections of one listener.
pub struct TcpBackend {
    epoll: OwnedFd,
    last_poll: Nanos,
    /// The client listener. `None` once the engine is draining.
    listener: Option<Listener>,
    /// The listeners of TCP inputs. Removing one leaves a `None`, so that the other indexes stay valid.
    line_listeners: Vec<Option<LineListener>>,
    changes: Changes<TcpChange>,
    restart: RestartProgress,
    handshakes: Handshakes,
    /// The queue of input connections that have finished their handshakes. `None` once a drain has stopped waiting for
    /// them.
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
    /// During a drain, the time at which the remaining connections are closed.
    drain_deadline: Option<Nanos>,
    now: Nanos,
    /// The latest of all connection deadlines. The runner must wake up regularly until this time to check for timeouts.
    watch_until: Nanos,
    sweep_next: u32,
    /// Whether periodic work is done in small steps, because the runner spins for the lowest latency.
    has_short_cycles: bool,
    /// Client authentication and permissions, or `None` if access control is disabled.
    access: Option<Arc<AccessControl>>,
    access_version: u32,
    /// The rule for clients if access control is disabled.
    peer_rule: Option<Arc<PeerRule>>,
    /// The connections that were accepted without authentication, oldest first. Each entry is a slab index and a
    /// connection number.
    unauthenticated: VecDeque<(u32, u32)>,
    /// The time at which the connections on the retry list are next served.
    retries_due: Nanos,
    read_timers: [ReadTimer; Traffic::ALL.len()],
    /// The deadline of the first connection whose message is held.
    next_hold_deadline: Option<Nanos>,
}

impl TcpBackend {
    /// Binds or inherits the listener, and registers it for the next restart. The `large` pool holds frames that do not
    /// fit in a slot of the intake's pool.
    pub fn open(
        descriptors: &Descriptors,
        options: TcpOptions,
        large: FramePool,
        class_of: ClassOf,
        acks: AckInlet,
    ) -> Result<Self, String> {
        let frame_bytes = options.max_frame_bytes as usize + LENGTH_BYTES;
        if large.slot_bytes() < frame_bytes {
            return Err(format!(
                "large slots of {} bytes cannot hold frames of {frame_bytes} bytes",
                large.slot_bytes()
            ));
        }
        let address = (options.address, options.port).into();
        let listener = Listener::bind(descriptors, Role::Tcp, address, options.agent, options.agents)?;
        listener.register(descriptors, Role::Tcp, options.address, options.agent);
        let watch = || {
            let set = epoll::create(epoll::CreateFlags::CLOEXEC)?;
            let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
            epoll::add(&set, &listener, epoll::EventData::new_u64(LISTENER), flags)?;
            let inbox = Inbox::new()?;
            epoll::add(&set, &inbox, epoll::EventData::new_u64(INBOX), flags)?;
            rustix::io::Result::Ok((set, inbox))
        };
        let (epoll, inbox) = watch().map_err(|error| format!("cannot poll TCP port {}: {error}", listener.port()))?;
        Ok(Self {
            epoll,
            last_poll: 0,
            local_port: listener.port(),
            listener: Some(listener),
            line_listeners: Vec::new(),
            changes: Changes::default(),
            restart: RestartProgress::default(),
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
            has_short_cycles: false,
            access: None,
            access_version: 0,
            peer_rule: None,
            unauthenticated: VecDeque::new(),
            retries_due: 0,
            read_timers: Default::default(),
            next_hold_deadline: None,
        })
    }

    /// Spreads heartbeats and deadline checks over many duty cycles. This is only for a runner that never sleeps.
    pub fn with_short_cycles(mut self, has_short_cycles: bool) -> Self {
        self.has_short_cycles = has_short_cycles;
        self
    }

    /// Sets the replicated topics. The cluster's acks for them arrive on the last ack ring.
    pub fn with_replicated(mut self, topics: Option<Topics>) -> Self {
        if topics.is_some() {
            self.reader.acks.expect_cluster();
        }
        self.reader.replicated = topics;
        self
    }

    /// Sets the thread that performs the TLS and PROXY handshakes of inputs.
    pub fn with_handshakes(mut self, handshakes: Handshakes) -> Self {
        self.handshakes = handshakes;
        self
    }

    /// Delays accepting connections until `admission` is open.
    pub fn admitted_by(mut self, admission: Admission) -> Self {
        self.listener.iter_mut().for_each(|listener| listener.wait_for(admission.clone()));
        self
    }

    /// Returns the queue through which the control thread changes the inputs' listeners.
    pub fn changes(&self) -> Changes<TcpChange> {
        self.changes.clone()
    }

    /// Returns the bound port.
    pub fn local_port(&self) -> u16 {
        self.local_port
    }

    /// Returns the pool of large slots, which must be registered in [`Frames`](eventstream_core::memory::Frames).
    pub fn large_pool(&self) -> &FramePool {
        self.reader.large.pool()
    }

    /// Returns the ledger's gauge of acks that have been requested but not yet sent or discarded.
    pub fn outstanding_acks_gauge(&self) -> Arc<AtomicU64> {
        self.reader.acks.outstanding_gauge()
    }

    /// Collects readiness events from epoll. This must run even when reading is paused, or the epoll set would stay
    /// readable and keep the runner awake.
    fn poll_readiness(&mut self) {
        self.last_poll = self.now;
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        let none = epoll::Event { flags: epoll::EventFlags::empty(), data: epoll::EventData::new_u64(0) };
        let mut events = [none; POLL_EVENTS_MAX];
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
            let Some((index, connection)) = self.connections.find(Key(data)) else { continue };
            let ends = epoll::EventFlags::RDHUP | epoll::EventFlags::HUP | epoll::EventFlags::ERR;
            connection.hangup |= flags.intersects(ends);
            connection.readable |= flags.intersects(ends | epoll::EventFlags::IN);
            if connection.acks.has_queued() {
                self.lists.push(List::AcksToSend, index);
            }
            // If the socket is only writable, serve it only if responses are pending.
            if connection.readable || !connection.out.is_empty() {
                self.lists.push(List::Ready, index);
            }
        }
    }
}
