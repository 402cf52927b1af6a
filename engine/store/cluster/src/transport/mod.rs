//! The gRPC transport between cluster nodes, defined in `proto/peer.proto`.
//!
//! - **Threads**: connections run on a dedicated thread. [`Peers`] belongs to the raft thread, which never blocks on a
//!   connection.
//! - **In**: raft messages for other nodes, and events for the leader.
//! - **Out**: [`Incoming`] messages from nodes whose [`Hello`] was accepted and, on the leader, [`Forwarded`] events.
//! - **Overload**: every queue is bounded. Messages that do not fit are dropped and counted.
//! - **Trust**: with [`PeerTls`], only peers with a valid certificate are served. Without it, only the members'
//!   addresses and loopback are, and a peer must prove the cluster's [`Secret`] once the members have agreed on one.
//!   A peer's data is decoded as raft messages only after its `Hello` has been accepted. Messages larger than needed
//!   for the maximum entry size are rejected.

mod arrival;
pub(crate) mod call;
pub(crate) mod connection;
mod forward;
mod hello;
mod link;
mod member_hosts;
mod operate;
mod peers;
mod program_calls;
mod proof;
mod receive;
mod secret;
pub(crate) mod sharing;
mod take;
#[cfg(test)]
mod tests;
pub mod wire;

pub use arrival::Arrival;
pub use connection::PeerTls;
pub use forward::Forwarder;
pub use hello::{Announcement, PROTOCOL};
pub(crate) use member_hosts::MemberHosts;
pub(crate) use operate::out_of_service;
pub use operate::{Objection, Operate, Operated, Operator};
pub use peers::{PeerStatus, Peers};
pub use program_calls::ProgramCall;
pub use secret::Secret;
pub use take::{Forwarded, ForwardedEvents};

/// Callback that wakes up the application.
pub type Notify = Arc<dyn Fn() + Send + Sync>;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use crossbeam_channel::Sender;
use raft::eraftpb::Message;
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tonic::transport::Server;

use crate::format::Members;
use connection::PeerAdmission;
use receive::Receiver;
use take::FORWARDED_AHEAD;
use wire::peer_server::PeerServer;
use wire::{Hello, Membership};

/// Allowance for message overhead in addition to its entries or snapshot, in bytes.
const ENVELOPE_BYTES: usize = 64 << 10;
/// Maximum number of rejected nodes to track. Unauthenticated clients could claim any number of ids.
const REFUSALS_MAX: usize = 16;
/// Time after its last attempt for which a rejected node is listed. A node retries at least every two seconds.
const REFUSAL_LISTED_FOR: Duration = Duration::from_secs(60);
/// Keepalive interval. A dead connection is detected after this interval plus the keepalive timeout, whereas TCP would
/// retry for minutes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum time to wait for running tasks during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// Maximum size of a message. It has room for the largest frame that any node can allow, beside other events and ids.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// A raft message received from another node.
#[derive(Debug)]
pub struct Incoming {
    /// The sender's handshake message.
    pub from: Arc<Hello>,
    pub message: Message,
    pub announcement: Announcement,
}

pub struct TransportOptions {
    /// Listener for connections from other nodes.
    pub listener: std::net::TcpListener,
    pub tls: Option<PeerTls>,
    pub secret: Secret,
    /// This node's handshake message.
    pub hello: Hello,
    /// The members known to this node at startup.
    pub members: Members,
    /// The cluster's initial membership. It is sent to nodes that are still bootstrapping.
    pub founded: Option<Membership>,
    pub seed: u64,
    /// Called when forwarded events are available.
    pub notify: Notify,
    pub operate: Operate,
}

/// State shared by all connections.
struct TransportState {
    hello: Hello,
    tls: Option<PeerTls>,
    secret: Arc<Secret>,
    /// The members currently known to this node.
    members: ArcSwap<Members>,
    /// Configured addresses by node id, which override those in the log.
    addresses: ArcSwap<BTreeMap<u64, String>>,
    /// Both ends of the queue of requests for this node's application.
    program_calls: Sender<ProgramCall>,
    waiting_calls: crossbeam_channel::Receiver<ProgramCall>,
    program_note: ArcSwap<bytes::Bytes>,
    count_dead_letters: std::sync::OnceLock<program_calls::CountDeadLetters>,
    inbox: Sender<Incoming>,
    inbox_full: AtomicU64,
    announcement: ArcSwap<Announcement>,
    /// It publishes no other data, so all accesses are Relaxed.
    is_log_upgraded: AtomicBool,
    refusals: Arc<Refusals>,
    /// The current leader, as reported by the raft thread.
    leader: watch::Sender<Option<u64>>,
    /// Passes forwarded events to the application, which appends them if this node is the leader.
    forwarded: mpsc::Sender<Forwarded>,
    notify: Notify,
    founded: Option<Membership>,
    operate: Operate,
}

impl TransportState {
    /// Returns the addresses of the current members and the configured nodes.
    fn listed_addresses(&self) -> BTreeSet<String> {
        let members = self.members.load();
        members.values().map(|member| &member.address).chain(self.addresses.load().values()).cloned().collect()
    }

    /// Returns the application's queue for forwarded events, and the callback that wakes the application.
    fn program(&self) -> (mpsc::Sender<Forwarded>, Notify) {
        (self.forwarded.clone(), self.notify.clone())
    }
}

/// Rejected nodes, with the reason and the last attempt. Each rejection is logged once, however often the node retries.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<BTreeMap<String, (String, Instant)>>);

impl Refusals {
    fn note(&self, node: String, why: String) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.get(&node).is_none_or(|(logged, _)| *logged != why) {
            tracing::warn!("refused {node}: {why}");
        }
        if known.len() == REFUSALS_MAX && !known.contains_key(&node) {
            known.pop_first();
        }
        known.insert(node, (why, Instant::now()));
    }

    fn forget(&self, node: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(node);
    }

    fn list(&self) -> Vec<String> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = known.iter().filter(|(_, (_, at))| at.elapsed() < REFUSAL_LISTED_FOR);
        recent.map(|(node, (why, _))| format!("{node}: {why}")).collect()
    }
}

/// A running transport and its handles.
pub struct Started {
    pub transport: Transport,
    pub peers: Peers,
    pub forwarder: Forwarder,
    pub operator: Operator,
    pub forwarded: ForwardedEvents,
}

/// A running transport. Dropping it closes all connections.
pub struct Transport {
    runtime: Option<Runtime>,
    shared: Arc<TransportState>,
}

impl Transport {
    /// Starts the transport and accepts connections. Incoming raft messages are sent to `inbox`.
    pub fn start(options: TransportOptions, inbox: Sender<Incoming>) -> io::Result<Started> {
        let TransportOptions { listener, tls, secret, hello, members, founded, seed, notify, operate } = options;
        let runtime = connection::new_runtime()?;
        let (program_calls, waiting_calls) = crossbeam_channel::bounded(program_calls::QUEUE_DEPTH);
        let (forwarded, events) = mpsc::channel(FORWARDED_AHEAD);
        let shared = Arc::new(TransportState {
            hello,
            tls: tls.clone(),
            secret: secret.into(),
            members: ArcSwap::from_pointee(members),
            addresses: ArcSwap::default(),
            program_calls,
            waiting_calls,
            program_note: ArcSwap::default(),
            count_dead_letters: Default::default(),
            inbox,
            inbox_full: AtomicU64::new(0),
            announcement: ArcSwap::default(),
            is_log_upgraded: AtomicBool::new(false),
            refusals: Arc::default(),
            leader: watch::Sender::new(None),
            forwarded,
            notify,
            founded,
            operate,
        });
        let state = shared.clone();
        let hosts = MemberHosts::new(shared.hello.address.clone(), move || state.listed_addresses());
        let admission = PeerAdmission { node: shared.hello.node, tls, hosts, secret: shared.secret.clone() };
        let [unproven, proven] = connection::listen(&runtime, listener, admission, shared.refusals.clone())?;
        // A frame is a little larger than the message in it.
        let frame_bytes_max = MESSAGE_BYTES_MAX + ENVELOPE_BYTES;
        for (connections, is_proven) in [(unproven, false), (proven, true)] {
            let receiver = Receiver { shared: shared.clone(), is_proven };
            let server = Server::builder()
                .http2_keepalive_interval(Some(PROBE_INTERVAL))
                .http2_keepalive_timeout(Some(PROBE_TIMEOUT))
                .serve_with_incoming(PeerServer::new(receiver).max_decoding_message_size(frame_bytes_max), connections);
            runtime.spawn(async {
                if let Err(error) = server.await {
                    tracing::error!(%error, "the cluster listener failed, so peers cannot reach this node; \
                        restart the node");
                }
            });
        }
        runtime.spawn(shared.clone().agree_on_secret());
        let forwarder = {
            let _context = runtime.enter();
            Forwarder::start(shared.clone(), seed)
        };
        let operator = Operator { runtime: runtime.handle().clone(), shared: shared.clone() };
        let peers = Peers::new(runtime.handle().clone(), shared.clone(), seed);
        let transport = Self { runtime: Some(runtime), shared };
        Ok(Started { transport, peers, forwarder, operator, forwarded: ForwardedEvents(events) })
    }

    /// Returns the nodes that were rejected recently and have not been accepted since, with the reasons.
    pub fn refusals(&self) -> Vec<String> {
        self.shared.refusals.list()
    }

    /// Returns the number of incoming messages dropped because the inbox was full.
    pub fn inbox_full(&self) -> u64 {
        self.shared.inbox_full.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
    }
}
