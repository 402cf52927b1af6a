//! Creates a new single-node cluster after a majority of the nodes has been permanently lost.
//!
//! Every entry in the surviving node's log is treated as committed, because the lost nodes may have acknowledged it.
//! Entries that remove the other members are then appended in a new [epoch](crate::format::epoch_of). Nodes that join
//! later receive the whole log, including those entries.
//!
//! - **Thread**: the caller's, which must have exclusive access to the directory.
//! - **Invariant**: the new identity is durable before the log changes, so the modified log is never exchanged with a
//!   node of the old cluster. An interrupted recovery can be repeated.

use std::io;
use std::path::{Path, PathBuf};

use eventstream_text::replace::{self, Access};
use protobuf::Message as _;
use raft::eraftpb::ConfChangeType;

use crate::Directory;
use crate::bootstrap;
use crate::format::{
    Entry, FORMER_IDS_KEY, IDENTITY_FILE, Identity, Kind, NewRuns, Stamp, State, StreamEnds, first_term, former_id_line,
};
use crate::log::{Archive, Log, LogOptions, OpenError, Unavailable};
use crate::node::conf_change;
use crate::random::random_number;

/// Log options for recovery, which writes a few small entries and deletes nothing.
const OPTIONS: LogOptions =
    LogOptions { segment_bytes: 1 << 20, retention_bytes: u64::MAX, window_ns: u64::MAX, tail_bytes: 0, streams: None };

/// An error that prevents a node from being recovered as a new cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    #[error(transparent)]
    Open(OpenError),
    /// The given node has never received any data from its cluster.
    #[error("node {0} has not received any log entries; run the recovery on another node")]
    Empty(u64),
    /// The given node has been removed from its cluster.
    #[error("node {0} was removed from the cluster; run the recovery on a current member")]
    Removed(u64),
}

impl<E: Into<OpenError>> From<E> for RecoveryError {
    fn from(error: E) -> Self {
        Self::Open(error.into())
    }
}

/// Marks the corrupt entries in a survivor's log as lost, because the new cluster will have no other copy of them.
pub fn mark_corruption_lost(directory: &Path) -> Result<(), RecoveryError> {
    let mut disk = Directory::new(directory)?;
    let archive = Archive::survey(&disk)?;
    for extent in archive.extents() {
        archive.repair_or_mark_lost(&mut disk, extent.number, &mut |_| Err(Unavailable::Everywhere))?;
    }
    Ok(())
}

/// The data directory of a stopped node that is to be recovered.
pub struct Survivor {
    directory: PathBuf,
    disk: Directory,
    log: Log,
    state: State,
}

impl Survivor {
    /// Opens the directory, without changing the node's membership. Reads the entries that a node with this
    /// deduplication window may read at startup, so if this succeeds, the node can start.
    pub fn open_with_window(directory: &Path, window_ns: u64) -> Result<Self, RecoveryError> {
        if !directory.try_exists()? {
            return Err(OpenError::NoIdentity.into());
        }
        let mut disk = Directory::new(directory)?;
        let (log, commit) = Log::open(&mut disk, LogOptions { window_ns, ..OPTIONS }, random_number())?;
        let mut state = log.state_before_window(commit);
        log.walk(state.tip.index + 1, log.tip().index, |head, payload, _| {
            state.apply(head.kind, payload);
            state.tip = head.tip;
            true
        })?;
        let node = log.identity().node;
        if state.members.is_empty() {
            return Err(RecoveryError::Empty(node));
        }
        if state.removed.contains(&node) {
            return Err(RecoveryError::Removed(node));
        }
        Ok(Self { directory: directory.to_owned(), disk, log, state })
    }

    pub fn identity(&self) -> &Identity {
        self.log.identity()
    }

    /// Returns the state after the last entry, whether or not that entry is known to be committed.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Makes the node the only member of a new cluster. Future members will reach it at `address`. `stored` has the ends
    /// of its streams, which may be beyond a log that has lost its last entries.
    pub fn recover(mut self, address: &str, mut stored: StreamEnds) -> Result<Identity, RecoveryError> {
        let identity = Identity { cluster: random_number(), epoch: self.identity().epoch + 1, ..*self.identity() };
        let mut former_ids = self.state.positions.get(FORMER_IDS_KEY).cloned().unwrap_or_default();
        let mut ends = self.state.stream_ends();
        stored.retain(|stream, end| *end > ends.get(stream).copied().unwrap_or(0));
        ends.extend(stored.clone());
        former_ids.extend(former_id_line(self.identity().cluster, &ends).bytes());
        // The bootstrap file would advertise the old cluster to new nodes.
        self.disk.remove(bootstrap::FILE)?;
        replace::replace(&Access::Default, &self.directory.join(IDENTITY_FILE), &identity.encode())?;
        let term = first_term(identity.epoch);
        self.log.set_vote(term, 0);
        // Make this node a voter first. It may be a learner, and raft rejects a configuration without voters.
        let location = State::encode_location(address, identity.directory);
        let own = conf_change(ConfChangeType::AddNode, identity.node, location);
        let others = self.state.members.keys().filter(|node| **node != identity.node);
        let removals = others.map(|node| conf_change(ConfChangeType::RemoveNode, *node, Vec::new()));
        for change in std::iter::once(own).chain(removals) {
            let (index, data) = (self.log.tip().index + 1, change.write_to_bytes().map_err(io::Error::other)?.into());
            let entry = Entry { changes_members: true, index, term, data, ..Entry::default() };
            self.log.append(vec![entry], index);
        }
        if !stored.is_empty() {
            let mut runs = NewRuns::default();
            runs.streams.extend(stored.keys().map(|stream| (stream.clone(), 0, Vec::new())));
            let (index, data) = (self.log.tip().index + 1, runs.encode(&mut stored).into());
            let context = Stamp { kind: Kind::Runs, ..Stamp::default() }.encode().into();
            self.log.append(vec![Entry { index, term, data, context, ..Entry::default() }], index);
        }
        let (index, data) = (self.log.tip().index + 1, State::encode_position(FORMER_IDS_KEY, &former_ids).into());
        let context = Stamp { kind: Kind::Position, ..Stamp::default() }.encode().into();
        self.log.append(vec![Entry { index, term, data, context, ..Entry::default() }], index);
        if let Some(job) = self.log.take_job() {
            job.perform(&mut self.disk)?;
        }
        Ok(identity)
    }
}
