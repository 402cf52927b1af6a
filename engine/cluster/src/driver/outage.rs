//! Brings a node back whose log cannot be written or read: frees space, repairs corruption, and opens the log again.
//!
//! - **Thread**: the raft thread. The node takes no part in raft meanwhile, but it keeps its connections, reports the cause, supplies
//!   entries for repairs, and forwards events to the leader.
//! - **Invariant**: nothing in memory survives a failed write. The log is opened as after a crash.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use crossbeam_channel::{Receiver, select};
use raft::eraftpb::MessageType;

use super::Request;
use super::repair::Repairer;
use super::status::{Peer, Status};
use crate::disk::FileDisk;
use crate::log::{Archive, Log, OpenError, Retention};
use crate::node::{Node, NodeOptions, Records, Role, Stopped};
use crate::transport::{Incoming, Peers};

const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// A node that fails again sooner than this waits longer each time, because each return may cause an election.
const STABLE_TIME: Duration = Duration::from_secs(10);
const STATUS_INTERVAL: Duration = Duration::from_millis(100);
/// Space for the small files that opening writes, beside a new segment.
const SPARE_BYTES: u64 = 128 << 10;
const REPLACE: &str = "no repair is possible; if this persists, replace the node with `eventstream cluster replace`";

/// Opens a node, as often as needed.
pub struct Opener<R> {
    records: R,
    options: NodeOptions,
    opened_at: Instant,
    pause: Duration,
}

impl<R: Records + Clone> Opener<R> {
    pub fn new(records: R, options: NodeOptions) -> Self {
        Self { records, options, opened_at: Instant::now(), pause: PAUSE_MIN }
    }

    pub fn open(&mut self, directory: &Path) -> Result<Node<R>, OpenError> {
        self.options.seed = self.options.seed.wrapping_add(1);
        let (mut disk, reader) = (FileDisk::new(directory)?, Box::new(FileDisk::new(directory)?));
        let node = Node::open(&mut disk, reader, self.records.clone(), self.options.clone())?;
        self.opened_at = Instant::now();
        Ok(node)
    }
}

/// The parts of the raft thread that work without a node.
pub struct Outage<'t, R> {
    pub opener: &'t mut Opener<R>,
    pub repairer: &'t Repairer,
    pub peers: &'t mut Peers,
    pub inbox: &'t Receiver<Incoming>,
    pub requests: &'t Receiver<Request>,
    pub status: &'t ArcSwap<Status>,
}

impl<R: Records + Clone> Outage<'_, R> {
    /// Returns the node once its log is open again, or `None` if it is told to stop first.
    pub fn run(mut self, mut cause: Stopped) -> Option<Node<R>> {
        let is_flapping = self.opener.opened_at.elapsed() < STABLE_TIME;
        self.opener.pause = if is_flapping { PAUSE_MAX.min(self.opener.pause * 2) } else { PAUSE_MIN };
        let (begun, mut logged) = (Instant::now(), String::new());
        self.peers.follow(&self.status.load().members, None);
        self.report(cause.to_string(), None);
        while !self.repairer.is_stopping() {
            let attempt = Instant::now();
            let surveyed = FileDisk::new(&self.repairer.directory).ok().and_then(|disk| Archive::survey(&disk).ok());
            let archive = surveyed.map(Arc::new);
            let known = self.status.load().failure.clone().unwrap_or_default();
            self.report(known, archive.clone());
            let (has_repaired, advice) = match (&cause, &archive) {
                (Stopped::Damaged(_), Some(archive)) => self.repair(archive),
                (Stopped::Damaged(_), None) => (false, REPLACE.to_owned()),
                (Stopped::Disk(_), _) => (false, self.make_room(begun.elapsed())),
            };
            let text = format!("{cause}; {advice}");
            if text != logged {
                tracing::error!("this node takes no part in the cluster for now: {text}");
                logged.clone_from(&text);
            }
            self.report(text, None);
            if !has_repaired {
                // An attempt may read the whole log, which must not keep the disk busy.
                self.wait(self.opener.pause.max(attempt.elapsed()));
            }
            if self.repairer.is_stopping() || matches!(cause, Stopped::Disk(_)) && !self.has_room() {
                continue;
            }
            match self.opener.open(&self.repairer.directory) {
                Ok(node) => {
                    tracing::info!("the replicated log is open again; this node rejoins the cluster");
                    let mut shared = self.repairer.maintenance.lock();
                    shared.outage = None;
                    let unrepaired: Vec<u64> = shared.unrepaired.keys().copied().collect();
                    unrepaired.into_iter().for_each(|segment| _ = shared.suspects.entry(segment).or_default());
                    return Some(node);
                }
                Err(error) => cause = error.into(),
            }
        }
        None
    }

    /// Publishes the cause, and the files if they were surveyed again.
    fn report(&self, failure: String, archive: Option<Arc<Archive>>) {
        let mut shared = self.repairer.maintenance.lock();
        let archive = archive.or(shared.outage.take().and_then(|(_, archive)| archive));
        shared.outage = Some((failure.clone(), archive));
        let status = Status::clone(&self.status.load());
        self.status.store(Arc::new(Status { role: Role::Follower, leader: None, failure: Some(failure), ..status }));
    }

    /// Repairs the newest segment that is corrupt and can be repaired: opening reads only the newest ones. Returns whether there was
    /// one, and what happens next.
    fn repair(&self, archive: &Archive) -> (bool, String) {
        let created = FileDisk::new(&self.repairer.directory).and_then(|mut disk| archive.create_missing(&mut disk));
        if let Err(error) = created {
            return (false, format!("cannot create a missing segment: {error}"));
        }
        let mut advice = None;
        for extent in archive.extents().iter().rev().take_while(|_| !self.repairer.is_stopping()) {
            let results = self.repairer.repair(archive, extent.number);
            if results.iter().any(Result::is_ok) {
                return (true, "the node is repairing it".to_owned());
            }
            advice = advice.or(results.into_iter().find_map(Result::err));
        }
        (false, advice.map_or_else(|| REPLACE.to_owned(), |why| why.to_string()))
    }

    /// Whether the file system has space for a new segment. If that is unknown, opening will tell.
    fn has_room(&self) -> bool {
        let needed = self.opener.options.log.segment_bytes + SPARE_BYTES;
        let free =
            rustix::fs::statvfs(&self.repairer.directory).map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        free.ok().is_none_or(|free| free >= needed)
    }

    /// Applies the retention if the disk is full. Returns what happens next.
    fn make_room(&self, idle: Duration) -> String {
        if self.has_room() {
            return "the node keeps trying".to_owned();
        }
        let (directory, options) = (&self.repairer.directory, &self.opener.options.log);
        let configured = Retention { bytes: options.retention_bytes, age_ns: None };
        let retention = self.repairer.maintenance.lock().retention.unwrap_or(configured);
        let idle_ns = u64::try_from(idle.as_nanos()).unwrap_or(u64::MAX);
        let trim = || {
            let reader = Box::new(FileDisk::new(directory)?);
            Log::trim(&mut FileDisk::new(directory)?, reader, options.clone(), (retention, idle_ns))
        };
        let failed = trim().err().map_or_else(String::new, |error| format!(" (retention failed: {error})"));
        format!(
            "the node rejoins once {} bytes are free: free some space, or lower cluster.retention_bytes and reload{failed}",
            options.segment_bytes + SPARE_BYTES
        )
    }

    /// Refuses requests for a while, and follows the leader's heartbeats so that events are still forwarded.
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
                // Its sender learns from the dropped response that the request was not served.
                recv(self.requests) -> _ => {}
                recv(self.inbox) -> incoming => {
                    let message = incoming.ok().and_then(|incoming| self.peers.hear(incoming));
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
