//! A node's local view of its own state and of the cluster.

use std::time::Instant;

use crate::Records;
use crate::format::{Identity, LAYOUT_KEY, Members, Tip};
use crate::node::{Node, Role};
use crate::transport::{PeerStatus, Peers, Transport};

/// The role reported to operators by a node that has lost the end of its log.
pub const RECOVERING_ROLE: &str = "recovering";
/// The failure of such a node.
pub(super) const CATCHING_UP: &str = "the end of this node's replicated log is missing or corrupt, so the node \
    does not vote until it has fetched the lost entries from a leader. Start all other nodes; if they can never \
    form a majority, run `eventstream cluster recover`";

/// The state of a node as of its last tick. It is available without a leader or a quorum, and after the node has
/// stopped.
#[derive(Clone, Debug)]
pub struct Status {
    /// The time at which the raft thread published this status. An old value means that the thread is stuck.
    pub at: Instant,
    /// The cluster id, which is the same on all nodes.
    pub cluster: u64,
    pub node: u64,
    pub role: Role,
    pub term: u64,
    /// The current leader, if known.
    pub leader: Option<u64>,
    /// Index of the first entry in the log. A peer that needs earlier entries receives a snapshot and continues from
    /// this index.
    pub first: u64,
    /// Index of the last entry in the log.
    pub last: u64,
    /// Number of events up to the last entry, which may not be committed.
    pub next_offset: u64,
    /// The offset after the last applied event of each stream.
    pub stream_ends: crate::format::StreamEnds,
    /// Index of the last entry known to be committed.
    pub committed: u64,
    /// The log's tip after the last applied entry. Nodes with equal tips have identical logs.
    pub applied: Tip,
    pub members: Members,
    pub peers: Vec<Peer>,
    /// Nodes whose connections this node rejected, with the reasons.
    pub refusals: Vec<String>,
    /// The reason why the node is not participating in the cluster or is not voting. A disk fault is cleared once the
    /// node recovers.
    pub failure: Option<String>,
    /// Whether the failure is that the node has lost the end of its log.
    pub is_catching_up: bool,
    /// Whether all members can read runs and user tags, so that the leader must write those.
    pub is_upgraded: bool,
    /// The assignment of topics to streams on which all members have last agreed.
    pub layout: Option<Vec<u8>>,
    /// Whether the leader of a new cluster takes no events yet, because it is about to log its first layout.
    pub awaits_layout: bool,
    /// Whether any node has subscribers that wait for new events.
    pub is_followed: bool,
}

/// This node's view of a peer.
#[derive(Clone, Debug)]
pub struct Peer {
    pub link: PeerStatus,
    /// Number of entries that the peer has not acknowledged. Set only on the leader.
    pub lag: Option<u64>,
}

impl Status {
    pub(super) fn of<R: Records>(node: &Node<R>, peers: &Peers, transport: &Transport) -> Self {
        let last = node.log().tip().index;
        let peers = peers.status().into_iter().map(|link| {
            let lag = node.matched(link.node).map(|matched| last.saturating_sub(matched));
            Peer { link, lag }
        });
        Self {
            at: Instant::now(),
            cluster: node.identity().cluster,
            node: node.identity().node,
            role: node.role(),
            term: node.term(),
            leader: node.leader(),
            first: node.log().first(),
            last,
            next_offset: node.log().tip().next_offset,
            stream_ends: node.state().stream_ends(),
            committed: node.committed(),
            applied: node.state().tip,
            members: node.state().members.clone(),
            peers: peers.collect(),
            refusals: transport.refusals(),
            failure: node.log().is_catching_up().then(|| CATCHING_UP.to_owned()),
            is_catching_up: node.log().is_catching_up(),
            is_upgraded: node.state().is_upgraded(),
            layout: node.state().positions.get(LAYOUT_KEY).cloned(),
            awaits_layout: false,
            is_followed: false,
        }
    }

    /// Returns the status for a node whose log could not be opened.
    pub(super) fn unopened(identity: &Identity, members: Members, failure: String) -> Self {
        Self {
            at: Instant::now(),
            cluster: identity.cluster,
            node: identity.node,
            role: Role::Follower,
            term: 0,
            leader: None,
            first: 0,
            last: 0,
            next_offset: 0,
            stream_ends: Default::default(),
            committed: 0,
            applied: Tip::default(),
            members,
            peers: Vec::new(),
            refusals: Vec::new(),
            failure: Some(failure),
            is_catching_up: false,
            is_upgraded: false,
            layout: None,
            awaits_layout: false,
            is_followed: false,
        }
    }
}
