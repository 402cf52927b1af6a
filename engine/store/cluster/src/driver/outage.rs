//! Recovers a node whose log cannot be written or read: frees disk space, repairs corruption and reopens the log.
//!
//! - **Thread**: the raft thread. During the outage the node does not participate in raft, but it keeps its
//!   connections, reports the cause, serves entries for repairs and forwards events to the leader.
//! - **Invariant**: all in-memory state is discarded after a failed write. The log is reopened as if after a crash.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use crossbeam_channel::{Receiver, select};
use raft::eraftpb::MessageType;

use super::Request;
use super::repair::Repairer;
use super::status::{Peer, Status};
use crate::log::{Archive, Log, OpenError, Retention};
use crate::node::{CommittedIds, Node, NodeOptions, Role, Stopped};
use crate::transport::{Incoming, Peers, Transport};
use crate::{Directory, Records, StreamQueue};

const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// Time that a node must run without failing before it counts as stable. An earlier failure increases the retry
/// backoff, because every rejoin can trigger an election.
const STABLE_TIME: Duration = Duration::from_secs(10);
const STATUS_INTERVAL: Duration = Duration::from_millis(100);
/// Free space needed, in addition to a new segment, for the small files written when the log is opened.
const SPARE_BYTES: u64 = 128 << 10;
const REPLACE: &str =
    "the log cannot be repaired; if this persists, replace the node with `eventstream cluster replace`";

/// Holds the parameters needed to open and reopen a node.
pub(crate) struct Opener<R> {
    records: R,
    ids: Arc<CommittedIds>,
    options: NodeOptions,
    opened_at: Instant,
    pause: Duration,
}

impl<R: Records + Clone> Opener<R> {
    pub fn new(records: R, ids: Arc<CommittedIds>, options: NodeOptions) -> Self {
        Self { records, ids, options, opened_at: Instant::now(), pause: BACKOFF_MIN }
    }

    pub fn open(&mut self, directory: &Path) -> Result<Node<R>, OpenError> {
        self.options.seed = self.options.seed.wrapping_add(1);
        let node =
            Node::open(&mut Directory::new(directory)?, self.records.clone(), self.ids.clone(), self.options.clone())?;
        self.opened_at = Instant::now();
        Ok(node)
    }
}

impl<R> Opener<R> {
    pub fn streams(&self) -> Option<&StreamQueue> {
        self.options.log.streams.as_deref()
    }
}

/// The parts of the raft thread that outlive a node, and so remain usable while the log is closed.
pub(crate) struct NodeHost<R> {
    pub opener: Opener<R>,
    pub repairer: Repairer,
    pub peers: Peers,
    pub transport: Transport,
    pub inbox: Receiver<Incoming>,
    pub requests: Receiver<Request>,
    pub status: Arc<ArcSwap<Status>>,
    /// Whether no process of 0.6.0 can resume on this directory any more.
    pub is_confirmed: bool,
}

impl<R> NodeHost<R> {
    fn free_bytes(&self) -> Option<u64> {
        rustix::fs::statvfs(&self.repairer.directory).map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)).ok()
    }

    /// Returns the limits that apply to the log now.
    pub fn retention(&self, is_upgraded: bool) -> Option<Retention> {
        let limits = self.repairer.maintenance.lock().limits?;
        let needs_space = || self.is_confirmed && self.free_bytes().is_some_and(|free| free < limits.free_bytes_min);
        Some(if is_upgraded || needs_space() { limits.normal } else { limits.during_upgrade })
    }
}

impl<R: Records + Clone> NodeHost<R> {
    /// Returns the node once its log has been reopened, or `None` if shutdown is requested first.
    pub fn reopen(&mut self, mut cause: Stopped) -> Option<Node<R>> {
        let is_flapping = self.opener.opened_at.elapsed() < STABLE_TIME;
        self.opener.pause = if is_flapping { BACKOFF_MAX.min(self.opener.pause * 2) } else { BACKOFF_MIN };
        let (begun, mut logged) = (Instant::now(), String::new());
        // Keep forwarding to the same leader, because no heartbeats are read while the directory is scanned.
        let status = self.status.load_full();
        self.peers.follow(&status.members, status.leader.filter(|leader| *leader != status.node));
        self.report(cause.to_string(), None);
        while !self.repairer.is_stopping() {
            let attempt = Instant::now();
            let surveyed = Directory::new(&self.repairer.directory).ok().and_then(|disk| Archive::survey(&disk).ok());
            let archive = surveyed.map(Arc::new);
            let known = self.status.load().failure.clone().unwrap_or_default();
            self.report(known, archive.clone());
            let (has_repaired, advice) = match (&cause, &archive) {
                (Stopped::Corrupt(_), Some(archive)) => self.repair(archive),
                (Stopped::Corrupt(_), None) => (false, REPLACE.to_owned()),
                (Stopped::Disk(_), _) => (false, self.free_space(begun.elapsed())),
            };
            let text = format!("{cause}; {advice}");
            if text != logged {
                tracing::error!("this node is temporarily not participating in the cluster: {text}");
                logged.clone_from(&text);
            }
            self.report(text, None);
            if !has_repaired {
                // An attempt may read the whole log, so pause at least as long to avoid saturating the disk.
                self.wait(self.opener.pause.max(attempt.elapsed()));
            }
            if self.repairer.is_stopping() || matches!(cause, Stopped::Disk(_)) && !self.has_room() {
                continue;
            }
            match self.opener.open(&self.repairer.directory) {
                Ok(node) => {
                    tracing::info!("reopened the replicated log; this node is rejoining the cluster");
                    let mut shared = self.repairer.maintenance.lock();
                    shared.outage = None;
                    let unrepaired: Vec<u64> = shared.unrepaired.keys().copied().collect();
                    shared.suspects.extend(unrepaired);
                    return Some(node);
                }
                Err(error) => cause = error.into(),
            }
        }
        None
    }

    /// Publishes the cause of the outage, and the log's files if they were rescanned.
    fn report(&self, failure: String, archive: Option<Arc<Archive>>) {
        let mut shared = self.repairer.maintenance.lock();
        let archive = archive.or(shared.outage.take().and_then(|(_, archive)| archive));
        shared.outage = Some((failure.clone(), archive));
        let status = Status { is_catching_up: false, ..Status::clone(&self.status.load()) };
        self.status.store(Arc::new(Status { role: Role::Follower, leader: None, failure: Some(failure), ..status }));
    }

    /// Repairs one corrupt segment. Newer segments are tried first, because opening the log reads only the newest
    /// segments. Returns whether a segment was repaired, and a message that describes the next step.
    fn repair(&self, archive: &Archive) -> (bool, String) {
        let created = Directory::new(&self.repairer.directory).and_then(|mut disk| archive.create_missing(&mut disk));
        if let Err(error) = created {
            return (false, format!("cannot create a missing segment: {error}"));
        }
        let mut advice = None;
        for extent in archive.extents().iter().rev().take_while(|_| !self.repairer.is_stopping()) {
            let results = self.repairer.repair(archive, extent.number);
            if results.iter().any(Result::is_ok) {
                return (true, "the node is repairing the log".to_owned());
            }
            advice = advice.or(results.into_iter().find_map(Result::err));
        }
        // The other nodes may have cut the corrupt entry from their logs, and then this one soon can too.
        let _ = self.trim(Duration::ZERO);
        (false, advice.map_or_else(|| REPLACE.to_owned(), |why| why.to_string()))
    }

    /// Returns whether the file system has space for a new segment. Returns `true` if the free space is unknown.
    fn has_room(&self) -> bool {
        self.free_bytes().is_none_or(|free| free >= self.opener.options.log.segment_bytes + SPARE_BYTES)
    }

    /// Deletes the segments whose events are in the streams and older than the window. `idle` is added to the log's time.
    fn trim(&self, idle: Duration) -> Result<(), OpenError> {
        let (options, idle_ns) = (self.opener.options.log.clone(), u64::try_from(idle.as_nanos()).unwrap_or(u64::MAX));
        let bytes = if self.opener.streams().is_some() { 0 } else { options.retention_bytes };
        Log::trim(&mut Directory::new(&self.repairer.directory)?, options, Retention { bytes, age_ns: None }, idle_ns)
    }

    /// Trims the log if the disk is full. Returns a message that describes the next step.
    fn free_space(&self, idle: Duration) -> String {
        if self.has_room() {
            return "the node will keep retrying".to_owned();
        }
        let failed = self.trim(idle).err().map_or_else(String::new, |error| format!(" (retention failed: {error})"));
        format!(
            "the node will rejoin once {} bytes are free: free up disk space, or lower the streams' retention_bytes \
             and reload the configuration{failed}",
            self.opener.options.log.segment_bytes + SPARE_BYTES
        )
    }

    /// Waits for the given `time`, rejecting all requests. Keeps tracking the leader's heartbeats so that events can
    /// still be forwarded.
    fn wait(&mut self, time: Duration) {
        let (until, mut term) = (Instant::now() + time, self.status.load().term);
        let mut refresh_at = Instant::now();
        while Instant::now() < until {
            if Instant::now() >= refresh_at {
                refresh_at = Instant::now() + STATUS_INTERVAL;
                let peers = self.peers.status().into_iter().map(|link| Peer { link, lag: None }).collect();
                self.status.store(Arc::new(Status { at: Instant::now(), peers, ..Status::clone(&self.status.load()) }));
            }
            select! {
                recv(self.repairer.stop) -> _ => return,
                // Dropping the request signals to the caller that it was not served.
                recv(self.requests) -> _ => {}
                recv(self.inbox) -> incoming => {
                    let message = incoming.ok().and_then(|incoming| self.peers.accept_message(incoming));
                    if let Some(message) = message.filter(|message| message.get_msg_type() == MessageType::MsgHeartbeat)
                        && message.term >= term
                    {
                        term = message.term;
                        self.peers.follow(&self.status.load().members, Some(message.from));
                    }
                }
                default(STATUS_INTERVAL) => {}
            }
        }
    }
}
