//! The network between the nodes of a cluster: gRPC, as `proto/peer.proto` describes it.
//!
//! - **Threads**: connections live on a thread of their own. [`Peers`] belongs to the raft thread, which never waits for them.
//! - **In**: messages of raft for other nodes, and events for the leader. **Out**: [`Incoming`] messages from nodes whose [`Hello`] was accepted,
//!   and on the leader [`Forwarded`] events.
//! - **Overload**: every queue is bounded, and what finds one full is dropped and counted.
//! - **Trust**: with [`PeerTls`], only what comes from a holder of a certificate is looked at. Without it, whatever reaches the port is believed
//!   if it names the right cluster, and can change the log at will: then only the nodes may reach the port. What a node sends is read as
//!   raft's messages only after its Hello was accepted. A message is refused above the size that the largest entry needs.

mod arrival;
pub(crate) mod call;
pub(crate) mod connection;
mod forward;
mod hello;
mod link;
mod operate;
mod peers;
mod program_calls;
mod receive;
mod take;
#[cfg(test)]
mod tests;
pub mod wire;

pub use arrival::Arrival;
pub use connection::PeerTls;
pub use forward::Forwarder;
pub use hello::PROTOCOL;
pub use operate::{Objection, Operate, Operated, Operator};
pub use peers::{PeerStatus, Peers};
pub use program_calls::ProgramCall;
pub use take::{Forwarded, ForwardedEvents};

/// Wakes the program.
pub type Notify = Arc<dyn Fn() + Send + Sync>;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use crossbeam_channel::Sender;
use raft::eraftpb::Message;
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tonic::transport::Server;

use crate::format::{Members, POSITIONS_BYTES_MAX};
use program_calls::ProgramCalls;
use receive::Receiver;
use take::FORWARDED_AHEAD;
use wire::peer_server::PeerServer;
use wire::{Hello, Membership};

/// What a message needs beside its entries or its state.
const ENVELOPE_BYTES: usize = 64 << 10;
/// Names of refused nodes that are remembered. Strangers could name any number.
const REFUSALS_MAX: usize = 16;
/// A connection that the network has forgotten is found out after both. Otherwise TCP would try for minutes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIME: Duration = Duration::from_secs(4);
/// How long a task may go on that is at work when the transport ends.
const END_TIME: Duration = Duration::from_secs(1);

/// A message for this node.
#[derive(Debug)]
pub struct Incoming {
    /// What its sender said of itself.
    pub from: Arc<Hello>,
    pub message: Message,
}

pub struct TransportOptions {
    /// Where other nodes call.
    pub listener: std::net::TcpListener,
    pub tls: Option<PeerTls>,
    /// What this node says of itself.
    pub hello: Hello,
    /// As far as this node knows at its start.
    pub members: Members,
    /// The first members, for those among them that have not heard of it.
    pub founded: Option<Membership>,
    /// The largest entry, and the largest state of the cluster.
    pub entry_bytes_max: usize,
    pub seed: u64,
    /// Called when there are forwarded events.
    pub notify: Notify,
    pub operate: Operate,
}

/// What all connections share.
struct Shared {
    hello: Hello,
    tls: Option<PeerTls>,
    message_bytes_max: usize,
    /// As far as this node knows.
    members: ArcSwap<Members>,
    /// Configured addresses by node id, which override those in the log.
    addresses: ArcSwap<BTreeMap<u64, String>>,
    program_calls: ProgramCalls,
    inbox: Sender<Incoming>,
    inbox_full: AtomicU64,
    refusals: Arc<Refusals>,
    /// As far as the raft thread knows.
    leader: watch::Sender<Option<u64>>,
    /// To the program, which logs them if this node leads.
    forwarded: mpsc::Sender<Forwarded>,
    notify: Notify,
    founded: Option<Membership>,
    operate: Operate,
}

impl Shared {
    /// Where forwarded events go.
    fn program(&self) -> (mpsc::Sender<Forwarded>, Notify) {
        (self.forwarded.clone(), self.notify.clone())
    }
}

/// Nodes that were refused, and why. Each is logged once, however often it tries.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<BTreeMap<String, String>>);

impl Refusals {
    fn note(&self, node: String, why: String) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.get(&node) != Some(&why) {
            tracing::warn!("refused {node}: {why}");
            if known.len() == REFUSALS_MAX {
                known.pop_first();
            }
            known.insert(node, why);
        }
    }

    fn forget(&self, node: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(node);
    }

    fn list(&self) -> Vec<String> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.iter().map(|(node, why)| format!("{node}: {why}")).collect()
    }
}

/// A transport with its ways in and out.
pub struct Started {
    pub transport: Transport,
    pub peers: Peers,
    pub forwarder: Forwarder,
    pub operator: Operator,
    pub forwarded: ForwardedEvents,
}

/// Dropped, it closes all connections.
pub struct Transport {
    runtime: Option<Runtime>,
    shared: Arc<Shared>,
}

impl Transport {
    /// Takes calls from now on. Messages for this node go to `inbox`.
    pub fn start(options: TransportOptions, inbox: Sender<Incoming>) -> io::Result<Started> {
        let TransportOptions { listener, tls, hello, members, founded, entry_bytes_max, seed, notify, operate } =
            options;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("cluster-net")
            .enable_all()
            .build()?;
        let (forwarded, events) = mpsc::channel(FORWARDED_AHEAD);
        let shared = Arc::new(Shared {
            hello,
            tls: tls.clone(),
            message_bytes_max: entry_bytes_max.max(POSITIONS_BYTES_MAX) + ENVELOPE_BYTES,
            members: ArcSwap::from_pointee(members),
            addresses: ArcSwap::default(),
            program_calls: ProgramCalls::new(),
            inbox,
            inbox_full: AtomicU64::new(0),
            refusals: Arc::default(),
            leader: watch::Sender::new(None),
            forwarded,
            notify,
            founded,
            operate,
        });
        let connections = connection::listen(&runtime, listener, tls, shared.refusals.clone())?;
        // A frame is a little larger than the message in it.
        let frame_bytes_max = shared.message_bytes_max + ENVELOPE_BYTES;
        let service = PeerServer::new(Receiver(shared.clone())).max_decoding_message_size(frame_bytes_max);
        let server = Server::builder()
            .http2_keepalive_interval(Some(PROBE_INTERVAL))
            .http2_keepalive_timeout(Some(PROBE_TIME))
            .serve_with_incoming(service, connections);
        runtime.spawn(async {
            if let Err(error) = server.await {
                tracing::error!(%error, "no node can reach this one any more: restart it");
            }
        });
        let forwarder = {
            let _context = runtime.enter();
            Forwarder::start(shared.clone(), seed)
        };
        let operator = Operator::new(runtime.handle().clone(), shared.clone());
        let peers = Peers::new(runtime.handle().clone(), shared.clone(), seed);
        let transport = Self { runtime: Some(runtime), shared };
        Ok(Started { transport, peers, forwarder, operator, forwarded: ForwardedEvents(events) })
    }

    /// Nodes that were refused and have not come to terms since.
    pub fn refusals(&self) -> Vec<String> {
        self.shared.refusals.list()
    }

    /// Messages that came and found no room.
    pub fn inbox_full(&self) -> u64 {
        self.shared.inbox_full.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(END_TIME);
        }
    }
}
