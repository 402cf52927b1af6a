//! Consumers of the replicated stream. The cluster's leader serves them, and stores their positions in the cluster's
//! log.
//!
//! Each position is one line, which a leader of 0.5.0 can read too. If that cannot hold all of it, the line has only the
//! first unacknowledged offset, and a second entry has the whole position, [packed](super::packed).
//!
//! - **Invariant**: a node serves these consumers only after it has loaded the positions that all earlier leaders
//!   saved. A node that loses leadership disconnects the members and saves nothing more.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use eventstream_core::runtime::clock::Nanos;
use eventstream_replica::format::{FORMER_IDS_KEY, POSITIONS_BYTES_MAX, log_ids};
use eventstream_storage::{StorageError, checked_line};

use super::consumer::{Consumer, restored, saved};
use super::owners::{created_key, filter_key, owner_key, packed_key, split_owners};
use super::pending::Key;
use super::store::{self, Saved};
use super::{DurableConsumers, NameKind, packed};
use crate::frames::Refusal;
use crate::reading::Streams;

const LOG_TARGET: &str = "eventstream::subscribe::durable::shared";

/// Interval between checks of whether this node is the leader.
const LEADER_CHECK_NS: Nanos = 100_000_000;
/// Maximum number of unacknowledged records in a position's line.
const LINE_UNDONE_MAX: usize = 100;
/// Space for all packed positions and the usual size of all lines. The rest is for longer lines and for new names.
const PACKED_BYTES_MAX: usize = POSITIONS_BYTES_MAX / 4 * 3;
const LINE_BYTES: usize = 256;
/// The error code for a member that is connected to a node that is not the leader.
pub(crate) const NOT_LEADER: &str = "not_leader";

/// Encoded positions, each with its consumer's key.
pub type Positions = Vec<(String, Vec<u8>)>;

/// A pending save. Calling the closure waits for the result, up to the given timeout.
pub type Saving = Box<dyn FnOnce(Duration) -> io::Result<()> + Send>;

/// A request from another node's delivery agent, and the function that sends the response.
pub type LeaderCall = (Vec<u8>, Box<dyn FnOnce(Result<Vec<u8>, String>)>);

/// A position store that several nodes share.
pub trait SharedPositions: Send {
    /// Returns the ID of the cluster's log, which is the same on all nodes.
    fn identity(&self) -> Option<String>;
    /// Returns the current term if this node is the leader.
    fn term(&self) -> Option<u64>;
    /// Returns all positions, and the term in which they may be changed. Returns `None` if this node is not a confirmed
    /// leader.
    fn load(&self) -> Option<(u64, Positions)>;
    /// Saves positions, and returns once they are replicated and would survive the loss of this node. An empty position
    /// deletes the consumer.
    fn save(&self, term: u64, changed: Positions) -> io::Result<()>;
    /// Starts saving positions, without waiting for other nodes.
    fn begin_save(&self, term: u64, changed: Positions) -> io::Result<Saving> {
        self.save(term, changed)?;
        Ok(Box::new(|_| Ok(())))
    }
    /// Sends a request to the leader's delivery agent, without waiting for the response.
    fn call_leader(&self, _request: Vec<u8>) -> Receiver<Result<Vec<u8>, String>> {
        channel().1
    }
    /// Returns the next request that another node's delivery agent has sent to this node.
    fn take_call(&self) -> Option<LeaderCall> {
        None
    }
}

/// The delivery agent's view of the cluster.
pub(super) struct Cluster {
    pub positions: Box<dyn SharedPositions>,
    /// The term in which this node serves the replicated consumers, if it does.
    term: Option<u64>,
    next_check: Nanos,
    /// The keys of deleted consumers whose deletion has not been saved yet.
    deleted: Vec<String>,
    /// The owners, `where` filters and packed positions that may be in the log, by key. They can outlive their consumers.
    attributes: HashMap<String, String>,
    /// The pending periodic save. Cleared once its result has been checked.
    saving: Option<Saving>,
}

impl Cluster {
    pub fn new(positions: Box<dyn SharedPositions>) -> Self {
        Self { positions, term: None, next_check: 0, deleted: Vec::new(), attributes: HashMap::new(), saving: None }
    }

    pub const fn serves(&self) -> bool {
        self.term.is_some()
    }

    /// Returns whether this node serves the replicated consumers and has not lost leadership since the last check.
    pub fn still_leads(&self) -> bool {
        self.serves() && self.positions.term() == self.term
    }

    pub const fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    pub fn identity(&self) -> Option<String> {
        self.positions.identity()
    }

    /// Returns the first offset and the log id of each range of the replicated stream.
    pub fn log_ids(&self) -> Option<Vec<(u64, String)>> {
        Some(log_ids(self.attributes.get(FORMER_IDS_KEY).map_or("", String::as_str), self.identity()?))
    }

    pub const fn due(&self) -> Nanos {
        self.next_check
    }

    /// Adds an attribute to the changes. An empty one removes a leftover.
    fn set_attribute(&mut self, key: String, text: String, changed: &mut Positions) {
        if !text.is_empty() || self.attributes.contains_key(&key) {
            self.attributes.insert(key.clone(), text.clone());
            changed.push((key, text.into()));
        }
    }

    pub fn delete(&mut self, kind: NameKind, name: &str) {
        self.deleted.extend(all_keys(kind, name));
    }

    /// Cancels a pending deletion, because it could not be saved.
    pub fn keep(&mut self, kind: NameKind, name: &str) {
        let kept = all_keys(kind, name);
        self.deleted.retain(|deleted| !kept.contains(deleted));
    }
}

/// Returns the error for a subscription that only the leader can serve.
pub(super) fn not_leader(stream: &str) -> Refusal {
    let message = format!(
        "this node is not the cluster's leader, and only the leader serves the durable subscriptions and groups \
         of stream `{stream}`: configure the client with the addresses of all nodes"
    );
    Refusal::new(NOT_LEADER, message)
}

fn key(kind: NameKind, name: &str) -> String {
    format!("{} {name}", kind.as_str())
}

fn all_keys(kind: NameKind, name: &str) -> [String; 5] {
    [key, owner_key, filter_key, packed_key, created_key].map(|key| key(kind, name))
}

fn fits_in_line(saved: &Saved) -> bool {
    saved.undone.len() <= LINE_UNDONE_MAX
        && saved.delayed.is_empty()
        && saved.suspects.is_empty()
        && saved.moved_ns == 0
}

/// Returns the line of a position that is packed.
fn outline(saved: &Saved) -> Saved {
    let mut line = Saved { moved_ns: 0, ..saved.clone() };
    line.shorten(0);
    line
}

/// Returns the packed position that belongs to a line, or else the line. They can differ after a crash, and if a leader
/// of 0.5.0 has changed the line.
fn refined(line: Saved, attributes: &HashMap<String, String>) -> Saved {
    let whole = attributes.get(&packed_key(line.kind, &line.name)).and_then(|text| packed::unpack(text));
    whole.filter(|whole| outline(whole) == line).unwrap_or(line)
}

impl DurableConsumers {
    /// Returns whether this node is the cluster's leader and has applied everything that earlier leaders committed.
    pub(crate) fn is_leader(&self) -> bool {
        self.cluster.as_ref().is_some_and(Cluster::still_leads)
    }

    /// Forces the next [`follow_cluster`](Self::follow_cluster) to check the leadership, regardless of the interval.
    pub(crate) fn force_leader_check(&mut self) {
        if let Some(cluster) = &mut self.cluster {
            cluster.next_check = 0;
        }
    }

    /// Starts or stops serving the replicated consumers when this node gains or loses leadership. Returns the members
    /// that must be disconnected.
    pub(crate) fn follow_cluster(&mut self, streams: &Streams, now: Nanos) -> Vec<Key> {
        let Some(cluster) = self.cluster.as_mut().filter(|cluster| cluster.next_check <= now) else {
            return Vec::new();
        };
        cluster.next_check = now + LEADER_CHECK_NS;
        if cluster.positions.term() == cluster.term {
            return Vec::new();
        }
        (cluster.term, cluster.saving) = (None, None);
        cluster.deleted.clear();
        let loaded = cluster.positions.term().and_then(|_| cluster.positions.load());
        let gone = self.drop_shared(now);
        self.keep_returned();
        if let Some((term, positions)) = loaded {
            let (attributes, positions) = split_owners(positions);
            for (name, line) in positions {
                let saved: Option<Saved> = line.strip_suffix(b"\n").and_then(store::decode);
                let saved = saved.map(|line| refined(line, &attributes));
                match saved.ok_or(name).and_then(|saved| restored(saved, streams)) {
                    Ok(consumer) => {
                        let payload_filter = attributes.get(&filter_key(consumer.kind, &consumer.name)).cloned();
                        self.insert(Consumer { is_shared: true, is_dirty: false, payload_filter, ..consumer }, now);
                    }
                    Err(name) => {
                        tracing::error!(target: LOG_TARGET, %name, "the cluster has a subscription position that this engine version cannot read; that \
                         subscription will start over")
                    }
                }
            }
            self.restore_owners(attributes.clone(), true);
            if let Some(cluster) = &mut self.cluster {
                (cluster.term, cluster.attributes) = (Some(term), attributes);
            }
        }
        gone
    }

    fn drop_shared(&mut self, now: Nanos) -> Vec<Key> {
        let shared: Vec<u32> = self.consumers.iter().filter(|(_, one)| one.is_shared).map(|(id, _)| *id).collect();
        let members = |id: &u32| self.consumers.get(id).into_iter().flat_map(|one| one.pending.members());
        let gone: Vec<Key> = shared.iter().flat_map(members).map(|member| member.key).collect();
        gone.iter().for_each(|key| self.dismiss(*key, now));
        shared.into_iter().for_each(|id| self.remove(id));
        gone
    }

    /// Saves the changed positions of replicated consumers, and waits until a majority has them.
    pub(crate) fn save_shared(&mut self) -> Result<(), StorageError> {
        // If the last save failed, its positions are marked dirty and saved again below.
        let _ = self.check_last_save();
        self.hand_over_changes(|cluster, term, changed| cluster.positions.save(term, changed))
    }

    /// Starts saving the changed positions of replicated consumers. The next call reports the result. This must not
    /// block, because the thread also serves subscribers of local topics, even while the leader has no quorum.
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
        let shared_count = self.consumers.values().filter(|consumer| consumer.is_shared).count();
        let mut used_bytes = shared_count * LINE_BYTES + cluster.attributes.values().map(String::len).sum::<usize>();
        let mut changed = Positions::new();
        for one in dirty() {
            // The attributes come first, so that no line exists without its owner and filter.
            cluster.set_attribute(owner_key(one.kind, &one.name), one.owner.clone().unwrap_or_default(), &mut changed);
            let created = one.created_text().unwrap_or_default();
            cluster.set_attribute(created_key(one.kind, &one.name), created, &mut changed);
            let filter = one.payload_filter.clone().unwrap_or_default();
            cluster.set_attribute(filter_key(one.kind, &one.name), filter, &mut changed);
            let packed_key = packed_key(one.kind, &one.name);
            used_bytes -= cluster.attributes.get(&packed_key).map_or(0, String::len);
            let (line, text) = match saved(one) {
                whole if fits_in_line(&whole) => (whole, String::new()),
                whole => (outline(&whole), packed::pack_within(whole, PACKED_BYTES_MAX.saturating_sub(used_bytes))),
            };
            used_bytes += text.len();
            cluster.set_attribute(packed_key, text, &mut changed);
            changed.push((key(one.kind, &one.name), checked_line::encode(&line).into()));
        }
        changed.extend(cluster.deleted.iter().map(|name| (name.clone(), Vec::new())));
        if changed.is_empty() {
            return Ok(());
        }
        save(cluster, term, changed).map_err(not_logged)?;
        cluster.deleted.drain(..).for_each(|key| _ = cluster.attributes.remove(&key));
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
