//! One real node: its threads, files and connections.
//!
//! ```text
//! program --requests--> raft thread --jobs--> disk thread --results--> raft thread
//!         <--answers---      |
//!         <--applied----     +--messages--> transport's thread <--> other nodes
//! ```
//!
//! - **In**: [`Request`]s, and events for whichever node leads. **Out**: their answers, events to be logged while this node leads, and a
//!   [`Status`] that any thread can read at any time. Committed events are read from the log's files, as far as [`Applied`] says.
//! - **Overload**: a request that finds the queue full comes back to its sender.

mod disk_thread;
mod maintenance;
mod operate;
mod outage;
mod raft_thread;
mod repair;
mod status;
mod write_times;

pub use maintenance::{Maintenance, RepairTicket};
pub use status::{Peer, Status};

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::fs::{File, TryLockError};
use std::io;
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded};
use tokio::sync::oneshot;

use crate::disk::FileDisk;
use crate::format::{FIRST_EPOCH, Tip};
use crate::ids::EventId;
use crate::log::{Archive, Log, OpenError, read_identity};
#[cfg(doc)]
use crate::node::Node;
use crate::node::{Change, Claim, NodeOptions, Place, Records, Refused, Role, Stopped};
use crate::transport::wire::operation::What;
use crate::transport::wire::{Hello, Membership};
use crate::transport::{
    Arrival, ForwardedEvents, Forwarder, Notify, Operated, Operator, PeerTls, Started, Transport, TransportOptions,
};
use disk_thread::DiskThread;
use outage::{Opener, Outage};
use raft_thread::{Clock, RaftThread};
use repair::{RepairThreads, Repairer};

/// Messages of other nodes that wait for the raft thread. A leader has fewer under way to a follower, so only a thread that is stuck drops any.
const INBOX_MESSAGES: usize = 4096;
const REQUESTS: usize = 1024;
const READS: usize = 16;

pub struct DriverOptions {
    /// Made by [`create`](crate::create).
    pub directory: PathBuf,
    pub node: NodeOptions,
    /// Time between two ticks: an election takes some hundred of them.
    pub tick: Duration,
    /// Where other nodes call.
    pub listener: TcpListener,
    /// Host and port at which they reach it.
    pub address: String,
    pub tls: Option<PeerTls>,
    /// Of the cluster, beyond those in [`NodeOptions`]: by name, as an operator knows them. Nodes that differ refuse each other.
    pub settings: BTreeMap<String, String>,
    /// [`PROTOCOL`](crate::transport::PROTOCOL), but for tests of what nodes of another version are told.
    pub protocol: u32,
    pub applied: Applied,
    pub maintenance: Arc<Maintenance>,
    /// Called when there are [`ForwardedEvents`] to be taken.
    pub forwarded: Notify,
}

/// Told on the raft thread how far the log's files may be read: up to this tip. It must not wait for anything.
pub type Applied = Box<dyn FnMut(&Log, &Tip) + Send>;

/// Called on the raft thread, so it must not wait for anything. Dropped without a call when the node ends.
pub type Answer<T> = Box<dyn FnOnce(T) + Send>;

pub enum Request {
    /// See [`Node::claim`]. Events without an arrival count as new.
    Claim { ids: Vec<EventId>, arrival: Option<Arrival>, answer: Answer<Vec<Claim>> },
    /// See [`Node::release`].
    Release { term: u64, ids: Vec<EventId> },
    /// See [`Node::propose`]. The answer comes once it is decided what became of the entry.
    Propose { term: u64, records: Vec<u8>, events: u32, answer: Answer<Proposed> },
    /// See [`Node::propose_change`], which also says when a removed node may be switched off.
    Change { change: Change, answer: Answer<Proposed> },
    /// See [`Node::propose_position`].
    Keep { term: u64, name: String, position: Vec<u8>, answer: Answer<Proposed> },
    /// See [`Node::positions`].
    Kept { answer: Answer<Option<Kept>> },
    /// Describes the files with applied entries, and tells whether [`Applied`] has been told of the same ones.
    Archive { answer: Answer<(Archive, bool)> },
    /// See [`Node::hand_over`].
    HandOver,
    /// What any node asks of this one for an operator. Without `what`, only the state.
    Operate { what: Option<What>, answer: oneshot::Sender<Operated> },
}

/// Where durable names are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// In which the leader may log other positions.
    pub term: u64,
    pub positions: BTreeMap<String, Vec<u8>>,
}

/// What became of a proposed entry.
#[derive(Debug)]
pub enum Proposed {
    /// A majority has it: its events can be answered.
    Replicated(Place),
    /// It is not in the log. The claims on its ids hold.
    Refused(Refused),
    /// The node does not lead any more. The entry may be committed or not, so its events have to be sent again with the same ids.
    TermLost,
}

/// Why a node cannot start.
#[derive(Debug)]
pub enum StartError {
    /// Another process runs with the same directory.
    InUse(PathBuf),
    Open(OpenError),
    Io(io::Error),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InUse(directory) => write!(f, "another process uses {}", directory.display()),
            Self::Open(error) => error.fmt(f),
            Self::Io(error) => write!(f, "cannot start the cluster's threads or connections: {error}"),
        }
    }
}

impl std::error::Error for StartError {}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Gives requests to a node, from any thread.
#[derive(Clone)]
pub struct Handle {
    requests: Sender<Request>,
    status: Arc<ArcSwap<Status>>,
    forwarder: Forwarder,
    operator: Operator,
}

impl Handle {
    /// Brings events to the leader. See [`Forwarder::forward`].
    pub fn forward(&self, events: Bytes, arrival: Arrival, answer: Answer<Bytes>) -> Result<(), Bytes> {
        self.forwarder.forward(events, arrival, answer)
    }

    /// Never waits. The request comes back if too many wait already, or the node has ended.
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

/// A node that runs. Dropped, it stops.
pub struct Driver {
    handle: Handle,
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Driver {
    /// Opens the directory and takes part in the cluster. The program logs the forwarded events while this node leads.
    ///
    /// A full disk or a corrupt log is no error: the status reports it, and the node keeps trying.
    pub fn start<R: Records + Clone + Send + 'static>(
        options: DriverOptions,
        records: R,
    ) -> Result<(Self, ForwardedEvents), StartError> {
        let ((stop, stopping), (requests, asked)) = (bounded(0), bounded(REQUESTS));
        let (opened, result) = sync_channel(1);
        let channel = (requests.clone(), asked);
        let work = move || {
            let on_start = |started| drop(opened.send(Ok(started)));
            if let Err(error) = open_and_run(options, records, channel, stopping, on_start) {
                drop(opened.send(Err(error)));
            }
        };
        let thread = std::thread::Builder::new().name("cluster-raft".into()).spawn(work)?;
        let (status, forwarder, operator, forwarded) =
            result.recv().map_err(|_| io::Error::other("the raft thread has panicked"))??;
        let handle = Handle { requests, status, forwarder, operator };
        Ok((Self { handle, stop: Some(stop), thread: Some(thread) }, forwarded))
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Hands the lead over if there is another node for it, and ends. Afterwards nothing writes to the directory.
    pub fn stop(mut self) {
        self.end();
    }

    fn end(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            // The panic hook has told of a panic.
            let _ = thread.join();
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.end();
    }
}

/// Keeps other processes out of the directory for as long as it is open, and no longer if this one is killed.
fn lock(directory: &Path) -> Result<File, StartError> {
    let file = File::open(directory)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StartError::InUse(directory.to_owned())),
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

/// To be called on the raft thread, which the node never leaves. `on_start` is called once the node can be reached.
fn open_and_run<R: Records + Clone>(
    options: DriverOptions,
    records: R,
    (to_node, requests): (Sender<Request>, Receiver<Request>),
    stop: Receiver<()>,
    on_start: impl FnOnce((Arc<ArcSwap<Status>>, Forwarder, Operator, ForwardedEvents)),
) -> Result<(), StartError> {
    let DriverOptions { directory, node: node_options, tick, listener, address, tls, settings, protocol, .. } = options;
    let (mut applied, notify, maintenance) = (options.applied, options.forwarded, options.maintenance);
    let disk = FileDisk::new(&directory)?;
    // Declared before the threads, which write until they are dropped.
    let _lock = lock(&directory)?;
    let seed = node_options.seed;
    let entry_bytes_max = node_options.entry_bytes_max.max(node_options.message_bytes as usize);
    let hand_over_time = tick * 2 * node_options.election_ticks as u32;
    let mut settings = with_settings_of_node(settings, &node_options);
    let identity = read_identity(&disk).map_err(StartError::Open)?;
    let mut opener = Opener::new(records, node_options);
    let (node, members) = match opener.open(&directory) {
        Ok(node) => {
            let members = node.state().members.clone();
            (Ok(node), members)
        }
        Err(error @ (OpenError::Io(_) | OpenError::Damaged(_))) => {
            (Err(Stopped::from(error)), Archive::survey(&disk).map(|archive| archive.members).unwrap_or_default())
        }
        Err(error) => return Err(StartError::Open(error)),
    };
    if identity.epoch != FIRST_EPOCH {
        // Keeps out versions that would give all records the first epoch.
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
    };
    let (inbox, incoming) = bounded(INBOX_MESSAGES);
    let founded = Membership::read(&disk)?.filter(|founded| founded.cluster != 0);
    let ((to_reader, reads), shared, to_raft) = (bounded(READS), maintenance.clone(), to_node.clone());
    // What finds no room has no answer, and its sender is told so.
    let operate = Box::new(move |what, answer: oneshot::Sender<Operated>| {
        let outage = shared.lock().outage.as_ref().map(|(cause, _)| cause.clone());
        match (what, outage) {
            (Some(What::Read(range)), _) => drop(to_reader.try_send((range, answer))),
            (_, Some(cause)) => drop(answer.send(Err(tonic::Status::unavailable(cause)))),
            (what, None) => drop(to_raft.try_send(Request::Operate { what, answer })),
        }
    });
    let known = members.clone();
    let transport = TransportOptions { listener, tls, hello, members, founded, entry_bytes_max, seed, notify, operate };
    let Started { transport, mut peers, forwarder, operator, forwarded } = Transport::start(transport, inbox)?;
    peers.follow(&known, None);
    let status = Arc::new(ArcSwap::from_pointee(match &node {
        Ok(node) => Status { failure: None, ..Status::of(node, &peers, &transport) },
        Err(cause) => Status::unopened(&identity, known, cause.to_string()),
    }));
    let (disk, operator_of_handle) = (DiskThread::start(&directory)?, operator.clone());
    let repairer =
        Repairer { directory, node: identity.node, maintenance, operator, requests: to_node, stop: stop.clone() };
    let _repair_threads = RepairThreads::start(&repairer, reads)?;
    // The raft thread tells it again in its first cycle, which covers a log that is opened later.
    node.iter().for_each(|node| applied(node.log(), &node.state().tip));
    on_start((status.clone(), forwarder, operator_of_handle, forwarded));
    let outage = Outage {
        opener: &mut opener,
        repairer: &repairer,
        peers: &mut peers,
        inbox: &incoming,
        requests: &requests,
        status: &status,
    };
    let Some(node) = node.map_or_else(|cause| outage.run(cause), Some) else { return Ok(()) };
    let thread = RaftThread {
        node,
        opener,
        repairer,
        disk,
        peers,
        transport,
        inbox: incoming,
        requests,
        stop,
        applied,
        told: (Tip::default(), 0),
        status,
        clock: Clock::new(tick),
        hand_over_time,
        open: VecDeque::new(),
    };
    run(thread);
    Ok(())
}

/// Adds what nodes have to agree on so that they have the same ids in mind, and take each other's entries.
fn with_settings_of_node(mut settings: BTreeMap<String, String>, options: &NodeOptions) -> BTreeMap<String, String> {
    let window = Duration::from_nanos(options.log.window_ns);
    settings.extend([
        ("deduplication window".into(), format!("{window:?}")),
        ("deduplication capacity".into(), format!("{} ids", options.ids_max)),
        ("largest entry".into(), format!("{} bytes", options.entry_bytes_max)),
        ("largest message".into(), format!("{} bytes", options.message_bytes)),
    ]);
    settings
}

fn run<R: Records + Clone>(mut thread: RaftThread<R>) {
    // Raft panics where a log is not what it must be. The program has more to do than this, and an operator has to learn of it.
    let failure = match catch_unwind(AssertUnwindSafe(|| thread.run())) {
        Ok(ended) => ended.err().map(|error| format!("cannot start the thread that writes the log: {error}")),
        Err(_) => Some("the raft thread has panicked".into()),
    };
    if let Some(why) = &failure {
        tracing::error!("this node takes no part in the cluster any more: {why}");
    }
    let status = &thread.status;
    status.store(Arc::new(Status { role: Role::Follower, failure, ..Status::clone(&status.load()) }));
}
