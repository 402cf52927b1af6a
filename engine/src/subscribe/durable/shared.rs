//! Names on the replicated stream: the cluster's leader serves them, and keeps them in the cluster's log.
//!
//! - **Invariant**: a node serves them only after it knows what all leaders before it have kept. One that stops leading disconnects the members,
//!   and keeps nothing more.

use std::io;
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use super::consumer::{Consumer, restored, saved};
use super::owners::{owner_key, split_owners};
use super::pending::Key;
use super::store::{self, Saved};
use super::{DurableConsumers, NameKind};
use crate::runtime::clock::Nanos;
use crate::storage::StorageError;
use crate::subscribe::frames::Refusal;
use crate::subscribe::reading::Streams;

/// How often to look whether this node leads.
const LOOK_NS: Nanos = 100_000_000;
/// Open records that are kept one by one. Beyond them a new leader delivers from the first open one on, whatever is done behind it.
const UNDONE_MAX: usize = 100;
/// Of a member whose node does not lead, or not any more.
pub const NOT_LEADER: &str = "not_leader";

/// Positions by name.
pub type Positions = Vec<(String, Vec<u8>)>;

/// Waits for positions that are being saved, for the given time at most.
pub type Saving = Box<dyn FnOnce(Duration) -> io::Result<()> + Send>;

/// A request from another node's delivery agent, and the function that sends the response.
pub type LeaderCall = (Vec<u8>, Box<dyn FnOnce(Result<Vec<u8>, String>)>);

/// What keeps the positions of several nodes.
pub trait SharedPositions: Send {
    /// Of the log, the same on all nodes.
    fn identity(&self) -> Option<String>;
    /// In which this node leads.
    fn term(&self) -> Option<u64>;
    /// All positions, with the term in which they may be changed. `None`: this node does not lead, or cannot tell yet.
    fn load(&self) -> Option<(u64, Positions)>;
    /// When it comes back, they survive the loss of this node. An empty position removes the name.
    fn save(&self, term: u64, changed: Positions) -> io::Result<()>;
    /// Begins to save positions, without waiting for other nodes.
    fn begin_save(&self, term: u64, changed: Positions) -> io::Result<Saving> {
        self.save(term, changed)?;
        Ok(Box::new(|_| Ok(())))
    }
    /// Sends a request to the leader's delivery agent, without waiting for the response.
    fn call_leader(&self, _request: Vec<u8>) -> Receiver<Result<Vec<u8>, String>> {
        channel().1
    }
    /// Returns the next request that a node has sent to this one.
    fn take_call(&self) -> Option<LeaderCall> {
        None
    }
}

/// The cluster, as the delivery agent knows it.
pub(super) struct Cluster {
    pub positions: Box<dyn SharedPositions>,
    /// In which this node serves shared names.
    term: Option<u64>,
    look_at: Nanos,
    /// Deleted and still kept.
    deleted: Vec<String>,
    /// The last periodic save, until its outcome is read.
    saving: Option<Saving>,
}

impl Cluster {
    pub fn new(positions: Box<dyn SharedPositions>) -> Self {
        Self { positions, term: None, look_at: 0, deleted: Vec::new(), saving: None }
    }

    pub const fn serves(&self) -> bool {
        self.term.is_some()
    }

    /// Whether this node serves shared names and has not lost the leadership since it last looked.
    pub fn still_leads(&self) -> bool {
        self.serves() && self.positions.term() == self.term
    }

    pub const fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    pub fn identity(&self) -> Option<String> {
        self.positions.identity()
    }

    pub const fn due(&self) -> Nanos {
        self.look_at
    }

    pub fn delete(&mut self, kind: NameKind, name: &str) {
        self.deleted.extend([key(kind, name), owner_key(kind, name)]);
    }

    /// It could not be deleted.
    pub fn keep(&mut self, kind: NameKind, name: &str) {
        let kept = [key(kind, name), owner_key(kind, name)];
        self.deleted.retain(|deleted| !kept.contains(deleted));
    }
}

/// Why a node does not serve a name.
pub(super) fn not_leader(stream: &str) -> Refusal {
    let message = format!(
        "the cluster's leader serves the names of stream `{stream}`, and this node does not lead: give the client the addresses of all nodes"
    );
    Refusal::new(NOT_LEADER, message)
}

fn key(kind: NameKind, name: &str) -> String {
    format!("{} {name}", kind.as_str())
}

fn kept(consumer: &Consumer) -> Vec<u8> {
    let mut saved = saved(consumer);
    if saved.undone.len() > UNDONE_MAX {
        saved.next = saved.undone.iter().map(|(offset, _)| *offset).min().unwrap_or(saved.next);
        saved.undone.clear();
    }
    let mut line = Vec::new();
    store::encode(&mut line, &saved);
    line
}

impl DurableConsumers {
    /// Whether this node leads a cluster, and has applied everything that earlier leaders committed.
    pub(in crate::subscribe) fn is_leader(&self) -> bool {
        self.cluster.as_ref().is_some_and(Cluster::still_leads)
    }

    /// Lets the next [`follow_cluster`](Self::follow_cluster) look, however recent its last look was.
    pub(in crate::subscribe) fn hurry_cluster(&mut self) {
        if let Some(cluster) = &mut self.cluster {
            cluster.look_at = 0;
        }
    }

    /// Begins or ends to serve shared names, as this node begins or ends to lead. Gives members that have to go.
    pub(in crate::subscribe) fn follow_cluster(&mut self, streams: &Streams, now: Nanos) -> Vec<Key> {
        let Some(cluster) = self.cluster.as_mut().filter(|cluster| cluster.look_at <= now) else { return Vec::new() };
        cluster.look_at = now + LOOK_NS;
        if cluster.positions.term() == cluster.term {
            return Vec::new();
        }
        (cluster.term, cluster.saving) = (None, None);
        cluster.deleted.clear();
        let loaded = cluster.positions.term().and_then(|_| cluster.positions.load());
        let gone = self.drop_shared(now);
        self.keep_returned();
        if let Some((term, positions)) = loaded {
            let (owners, positions) = split_owners(positions);
            for (name, line) in positions {
                let saved: Option<Saved> = line.strip_suffix(b"\n").and_then(store::decode);
                match saved.ok_or(name).and_then(|saved| restored(saved, streams)) {
                    Ok(consumer) => {
                        self.insert(Consumer { is_shared: true, is_dirty: false, ..consumer }, now);
                    }
                    Err(name) => {
                        tracing::error!(%name, "the cluster has a position that this version cannot read; the name starts over")
                    }
                }
            }
            self.restore_owners(owners, true);
            if let Some(cluster) = &mut self.cluster {
                cluster.term = Some(term);
            }
        }
        gone
    }

    fn drop_shared(&mut self, now: Nanos) -> Vec<Key> {
        let shared: Vec<u32> = self.consumers.iter().filter(|(_, one)| one.is_shared).map(|(id, _)| *id).collect();
        let members = |id: &u32| self.consumers.get(id).into_iter().flat_map(|one| one.pending.members());
        let gone: Vec<Key> = shared.iter().flat_map(members).map(|member| member.key).collect();
        gone.iter().for_each(|key| self.leave(*key, now));
        shared.into_iter().for_each(|id| self.remove(id));
        gone
    }

    /// Keeps what has changed of shared names, and waits until a majority has it.
    pub(super) fn save_shared(&mut self) -> Result<(), StorageError> {
        // What is not confirmed is saved again here.
        let _ = self.check_last_save();
        self.hand_over_changes(|cluster, term, changed| cluster.positions.save(term, changed))
    }

    /// Begins to keep what has changed of shared names; the next call reports the outcome. The thread also serves the subscribers of this
    /// host's own topics, which a leader without a majority must not hold up.
    pub(super) fn begin_save_shared(&mut self) -> Result<(), StorageError> {
        self.check_last_save()?;
        self.hand_over_changes(|cluster, term, changed| {
            cluster.saving = Some(cluster.positions.begin_save(term, changed)?);
            Ok(())
        })
    }

    fn check_last_save(&mut self) -> Result<(), StorageError> {
        let Some(saving) = self.cluster.as_mut().and_then(|cluster| cluster.saving.take()) else { return Ok(()) };
        saving(Duration::ZERO).map_err(not_logged).inspect_err(|_| self.mark_shared(true))
    }

    fn hand_over_changes(
        &mut self,
        save: impl FnOnce(&mut Cluster, u64, Positions) -> io::Result<()>,
    ) -> Result<(), StorageError> {
        let Some(cluster) = &mut self.cluster else { return Ok(()) };
        let Some(term) = cluster.term else { return Ok(()) };
        let dirty = || self.consumers.values().filter(|consumer| consumer.is_shared && consumer.is_dirty);
        let mut changed: Positions = dirty().map(|one| (key(one.kind, &one.name), kept(one))).collect();
        // The cluster does not log an entry again that has not changed.
        changed.extend(dirty().filter_map(|one| Some((owner_key(one.kind, &one.name), one.owner.clone()?.into()))));
        changed.extend(cluster.deleted.iter().map(|name| (name.clone(), Vec::new())));
        if changed.is_empty() {
            return Ok(());
        }
        save(cluster, term, changed).map_err(not_logged)?;
        cluster.deleted.clear();
        self.mark_shared(false);
        Ok(())
    }

    fn mark_shared(&mut self, is_dirty: bool) {
        let shared = self.consumers.values_mut().filter(|consumer| consumer.is_shared);
        shared.for_each(|consumer| consumer.is_dirty = is_dirty);
    }
}

fn not_logged(error: io::Error) -> StorageError {
    StorageError::new(Path::new("the cluster's log"), "append to", error)
}
