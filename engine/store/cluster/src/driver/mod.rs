//! Runs a cluster node with real threads, files and connections.
//!
//! ```text
//! application --requests---> raft thread --jobs--> disk thread --results--> raft thread
//!             <--responses--      |
//!             <--runs-------      +--messages--> transport thread <--> other nodes
//! ```
//!
//! - **In**: [`Request`]s, and events to forward to the current leader.
//! - **Out**: responses, forwarded events to append while this node is the leader, and a [`Status`] that any thread can
//!   read at any time. Committed events go to the [`StreamQueue`](crate::StreamQueue) in the log's options.
//! - **Overload**: if the queue is full, the request is returned to the caller.

mod catch_up;
mod commit_notices;
mod disk_thread;
mod layout;
mod operate;
mod outage;
mod raft_thread;
mod repair;
mod status;
mod threads;
mod write_times;

pub use crate::maintenance::{LogLimits, Maintenance};
pub use catch_up::StreamReader;
pub use status::{Peer, RECOVERING_ROLE, Status};

use std::collections::{BTreeMap, VecDeque};
use std::fs::{File, TryLockError};
use std::io;
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use arc_swap::ArcSwap;
use crossbeam_channel::{Receiver, Sender, bounded};
use eventstream_core::dedup::IdKey;
use tokio::sync::oneshot;

use crate::Directory;
use crate::Records;
use crate::format::{FIRST_EPOCH, Receipt, Sequence};
use crate::log::{Archive, OpenError, read_identity};
#[cfg(doc)]
use crate::node::Node;
use crate::node::{Change, Claim, CommittedIds, Events, NodeOptions, Place, Refused, Role, Stopped};
use crate::transport::wire::operation::What;
use crate::transport::wire::{Hello, Membership};
use crate::transport::{
    Arrival, ForwardedEvents, Forwarder, Notify, Operated, Operator, PeerTls, Secret, Started, Transport,
    TransportOptions, out_of_service,
};
use commit_notices::CommitNotices;
use disk_thread::DiskThread;
use layout::{LayoutProposal, OwnAnnouncement};
use outage::{NodeHost, Opener};
use raft_thread::{Clock, RaftThread};
use repair::Repairer;
use threads::Threads;

/// Capacity of the raft thread's queue for peer messages. It exceeds the number of messages that a leader can have in
/// flight to a follower, so messages are dropped only if the thread is stuck.
const INBOX_MESSAGES: usize = 4096;
const REQUESTS: usize = 1024;
const READS: usize = 16;

pub struct DriverOptions {
    /// The node's data directory, initialized by [`create`](crate::create).
    pub directory: PathBuf,
    pub node: NodeOptions,
    pub ids: Arc<CommittedIds>,
    /// Interval between ticks. An election takes on the order of a hundred ticks.
    pub tick: Duration,
    /// Listener for connections from other nodes.
    pub listener: TcpListener,
    /// The host and port at which other nodes reach this node.
    pub address: String,
    pub tls: Option<PeerTls>,
    /// Settings in addition to those in [`NodeOptions`], keyed by the name shown to operators. Nodes reject each other
    /// if they differ in one that starts with `cluster.`. Nodes of 0.6.0 compare all.
    pub settings: BTreeMap<String, String>,
    /// The scope of the keys of [`Records`], which those nodes compare too.
    pub id_scope: String,
    /// This node's assignment of topics to streams. If it is empty, the log is never upgraded.
    pub layout: Vec<u8>,
    pub announcement: OwnAnnouncement,
    /// The protocol version. Always [`PROTOCOL`](crate::transport::PROTOCOL), except in tests of version mismatches.
    pub protocol: u32,
    pub read_stream: StreamReader,
    pub maintenance: Arc<Maintenance>,
    /// Called when [`ForwardedEvents`] has new events available.
    pub forwarded: Notify,
}

/// Callback that receives the response to a request. It runs on the raft thread and must not block. If the node stops,
/// the callback is dropped without being called.
pub type Answer<T> = Box<dyn FnOnce(T) + Send>;

pub enum Request {
    /// See [`Node::claim`]. Events without an arrival time are treated as having just arrived.
    Claim { ids: Vec<IdKey>, arrival: Option<Arrival>, answer: Answer<Vec<Claim>> },
    /// See [`Node::release`].
    Release { term: u64, ids: Vec<IdKey> },
    /// See [`Node::logged`].
    Logged { events: Sequence, answer: Answer<Option<Vec<bool>>> },
    /// See [`Node::propose_forwarded`]. The response is sent once the entry's outcome is known. A refusal is sent
    /// before the next request is served, so its response can set `is_cancelled` for an entry that depends on it.
    Propose {
        term: u64,
        events: Events,
        receipt: Receipt,
        is_cancelled: Option<Arc<AtomicBool>>,
        answer: Answer<Proposed>,
    },
    /// See [`Node::propose_change`], which also explains when a removed node may be shut down.
    Change { change: Change, answer: Answer<Proposed> },
    /// See [`Node::propose_positions`].
    Keep { term: u64, entries: Vec<(String, Vec<u8>)>, answer: Answer<Proposed> },
    /// See [`Node::positions`]. The response waits until readers can see all events that they may refer to.
    Kept { answer: Answer<Option<Kept>> },
    /// Requests a description of the files that contain applied entries.
    Archive { answer: Answer<Archive> },
    /// Requests the number, file name and minimum length of each segment that contains applied entries.
    Files { answer: Answer<Vec<(u64, Arc<str>, u64)>> },
    /// See [`Node::hand_over`].
    HandOver,
    /// An operator request, which may come from any node. If `what` is `None`, only the node's state is returned.
    Operate { what: Option<What>, answer: oneshot::Sender<Operated> },
}

/// The term in which the leader may propose new positions, and the stored positions of all durable subscriptions.
pub type Kept = (u64, BTreeMap<String, Vec<u8>>);

/// The outcome of a proposal.
#[derive(Debug)]
pub enum Proposed {
    /// A majority of nodes has stored the entry, so its events can be acknowledged.
    Replicated(Place),
    /// The entry was not appended. The claims on its ids remain valid.
    Refused(Refused),
    /// The node lost leadership. The entry may or may not be committed, so its events must be resent with the same ids.
    TermLost,
}

/// An error that prevents a node from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another process is using the same directory.
    #[error("another process is using {0}")]
    InUse(PathBuf),
    #[error(transparent)]
    Open(OpenError),
    #[error("cannot start the cluster's threads or connections: {0}")]
    Io(#[from] io::Error),
}

/// A handle for sending requests to a node from any thread.
#[derive(Clone)]
pub struct Handle {
    requests: Sender<Request>,
    status: Arc<ArcSwap<Status>>,
    forwarder: Forwarder,
    operator: Operator,
}

impl Handle {
    pub fn forwarder(&self) -> &Forwarder {
        &self.forwarder
    }

    /// Sends a request without blocking. Returns the request if the queue is full or the node has stopped.
    pub fn ask(&self, request: Request) -> Result<(), Request> {
        self.requests.try_send(request).map_err(crossbeam_channel::TrySendError::into_inner)
    }

    pub fn status(&self) -> Arc<Status> {
        self.status.load_full()
    }

    pub fn operator(&self) -> &Operator {
        &self.operator
    }
}

/// A running node. Dropping it stops the node.
pub struct Driver {
    _thread: Threads<Sender<()>>,
    handle: Handle,
}

impl Driver {
    /// Opens the directory and starts participating in the cluster. The application must append the forwarded events
    /// while this node is the leader.
    ///
    /// A full disk or a corrupt log does not cause an error. The problem is reported in the status, and the node keeps
    /// retrying.
    pub fn start<R: Records + Clone + Send + 'static>(
        options: DriverOptions,
        records: R,
    ) -> Result<(Self, ForwardedEvents), StartError> {
        let (stop, stopping) = bounded(0);
        let (opened, result) = sync_channel(1);
        let work = move || {
            let on_start = |started| drop(opened.send(Ok(started)));
            if let Err(error) = open_and_run(options, records, stopping, on_start) {
                drop(opened.send(Err(error)));
            }
        };
        let thread = Threads::new(stop).spawn("cluster-raft", work)?;
        let (handle, forwarded) = result.recv().map_err(|_| io::Error::other("the raft thread has panicked"))??;
        Ok((Self { handle, _thread: thread }, forwarded))
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Transfers leadership if another node can take over, and stops. Nothing writes to the directory after this
    /// returns.
    pub fn stop(self) {
        drop(self);
    }
}

/// Locks the directory against other processes. The lock is released when the file is closed or the process is killed.
fn lock(directory: &Path) -> Result<File, StartError> {
    let file = File::open(directory)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StartError::InUse(directory.to_owned())),
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

/// Opens and runs the node. Must be called on the raft thread, because the node cannot move between threads. Calls
/// `on_start` once the node is reachable.
fn open_and_run<R: Records + Clone>(
    options: DriverOptions,
    records: R,
    stop: Receiver<()>,
    on_start: impl FnOnce((Handle, ForwardedEvents)),
) -> Result<(), StartError> {
    let DriverOptions {
        directory, node: node_options, tick, listener, address, tls, settings, id_scope, protocol, ..
    } = options;
    let (notify, maintenance, streams) = (options.forwarded, options.maintenance, node_options.log.streams.clone());
    let disk = Directory::new(&directory)?;
    // Declared before the threads so that the lock outlives them: they can write until they are dropped.
    let _lock = lock(&directory)?;
    let seed = node_options.seed;
    let hand_over_time = tick * 2 * node_options.election_ticks as u32;
    let mut settings = with_settings_of_node(settings, &node_options);
    let identity = read_identity(&disk).map_err(StartError::Open)?;
    let mut opener = Opener::new(records, options.ids, node_options);
    let (node, members) = match opener.open(&directory) {
        Ok(node) => {
            let members = node.state().members.clone();
            (Ok(node), members)
        }
        Err(error @ (OpenError::Io(_) | OpenError::Corrupt(_))) => {
            (Err(Stopped::from(error)), Archive::survey(&disk).map(|archive| archive.members).unwrap_or_default())
        }
        Err(error) => return Err(StartError::Open(error)),
    };
    if identity.epoch != FIRST_EPOCH {
        // Rejects older versions, which would assign the first epoch to all records.
        settings.insert("support for recovered clusters".into(), "needed".into());
    }
    let hello = Hello {
        protocol,
        cluster: identity.cluster,
        epoch: identity.epoch,
        node: identity.node,
        directory: identity.directory,
        address,
        settings,
        supports_receipts: true,
        layout: options.layout.into(),
        id_scope,
    };
    let (to_inbox, inbox) = bounded(INBOX_MESSAGES);
    let (to_node, requests) = bounded(REQUESTS);
    let founded = Membership::read(&disk)?.filter(|founded| founded.cluster != 0);
    let ((to_reader, reads), shared, to_raft) = (bounded(READS), maintenance.clone(), to_node.clone());
    // If a queue is full, the response channel is dropped, which the caller sees as an error.
    let operate = Box::new(move |what, answer: oneshot::Sender<Operated>| {
        let outage = shared.lock().outage.as_ref().map(|(cause, _)| out_of_service(cause));
        match (what, outage) {
            (Some(read @ (What::Read(_) | What::ReadStream(_))), _) => drop(to_reader.try_send((read, answer))),
            (_, Some(outage)) => drop(answer.send(Err(outage))),
            (what, None) => drop(to_raft.try_send(Request::Operate { what, answer })),
        }
    });
    let known = members.clone();
    let secret = Secret::open(&directory, tls.is_some())?;
    let transport = TransportOptions { listener, tls, secret, hello, members, founded, seed, notify, operate };
    let Started { transport, mut peers, forwarder, operator, forwarded } = Transport::start(transport, to_inbox)?;
    peers.announce((options.announcement)(), node.as_ref().is_ok_and(|node| node.state().is_upgraded()));
    peers.follow(&known, None);
    let status = Arc::new(ArcSwap::from_pointee(match &node {
        Ok(node) => Status { failure: None, is_catching_up: false, ..Status::of(node, &peers, &transport) },
        Err(cause) => Status::unopened(&identity, known, cause.to_string()),
    }));
    let disk = DiskThread::start(&directory)?;
    let handle = Handle { requests: to_node.clone(), status: status.clone(), forwarder, operator: operator.clone() };
    let repairer = Repairer { directory, node: identity.node, maintenance, operator, requests: to_node, stop };
    let _repair_threads = repairer.start(reads, options.read_stream, streams.map(|queue| (handle.clone(), queue)))?;
    on_start((handle, forwarded));
    let mut host = NodeHost { opener, repairer, peers, transport, inbox, requests, status, is_confirmed: false };
    let Some(node) = node.map_or_else(|cause| host.reopen(cause), Some) else { return Ok(()) };
    run(RaftThread {
        node,
        disk,
        host,
        awaiting_streams: Vec::new(),
        clock: Clock::new(tick),
        hand_over_time,
        open: VecDeque::new(),
        notices: CommitNotices::default(),
        announcement: options.announcement,
        layout: LayoutProposal::default(),
    });
    Ok(())
}

/// Adds the settings that nodes of 0.6.0 compare, so that they deduplicate identically and accept each other's entries.
fn with_settings_of_node(mut settings: BTreeMap<String, String>, options: &NodeOptions) -> BTreeMap<String, String> {
    let window = Duration::from_nanos(options.log.window_ns);
    settings.extend([
        ("deduplication window".into(), format!("{window:?}")),
        ("largest entry".into(), format!("{} bytes", options.entry_bytes_max)),
        ("largest message".into(), format!("{} bytes", options.message_bytes)),
    ]);
    settings
}

fn run<R: Records + Clone>(mut thread: RaftThread<R>) {
    // Raft panics if the log is inconsistent. Catch the panic so that the rest of the process keeps running and the
    // operator sees the failure.
    let failure = match catch_unwind(AssertUnwindSafe(|| thread.run())) {
        Ok(ended) => ended.err().map(|error| format!("cannot start the log writer thread: {error}")),
        Err(_) => Some("the raft thread has panicked".into()),
    };
    if let Some(why) = &failure {
        tracing::error!("this node has stopped participating in the cluster: {why}");
    }
    let last = Status::clone(&thread.host.status.load());
    thread.host.status.store(Arc::new(Status { role: Role::Follower, failure, is_catching_up: false, ..last }));
}
