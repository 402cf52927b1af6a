//! What a node says of itself, without asking any other.

use std::time::Instant;

use crate::format::{Identity, Members, Tip};
use crate::node::{Node, Records, Role};
use crate::transport::{PeerStatus, Peers, Transport};

pub(super) const CATCHING_UP: &str = "the replicated log has lost entries that were synced; this node does not vote until it has caught up \
    with a leader that the other nodes elect";

/// The state of a node at its last tick. It is there without a leader or a quorum, and after the end of the node.
#[derive(Clone, Debug)]
pub struct Status {
    /// When the raft thread wrote this. One that is old has a raft thread that is stuck.
    pub at: Instant,
    /// The cluster's identity, the same on all nodes.
    pub cluster: u64,
    pub node: u64,
    pub role: Role,
    pub term: u64,
    /// As far as the node knows.
    pub leader: Option<u64>,
    /// The first entry in its log. A node that lacks earlier ones gets the state before it, and goes on from there.
    pub first: u64,
    /// The last entry in its log.
    pub last: u64,
    /// The last entry that it knows to be committed.
    pub committed: u64,
    /// Where the log stands after the last applied entry. Nodes with equal tips have equal logs.
    pub applied: Tip,
    pub members: Members,
    pub peers: Vec<Peer>,
    /// Messages of other nodes that the raft thread had no room for.
    pub inbox_full: u64,
    /// Nodes that this one refused, and why.
    pub refusals: Vec<String>,
    /// Why the node takes no part in the cluster, or does not vote. A disk fault clears once the node has recovered from it.
    pub failure: Option<String>,
}

/// Another node, as this one sees it.
#[derive(Clone, Debug)]
pub struct Peer {
    pub link: PeerStatus,
    /// Entries that it has not confirmed, if this node leads.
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
            committed: node.committed(),
            applied: node.state().tip,
            members: node.state().members.clone(),
            peers: peers.collect(),
            inbox_full: transport.inbox_full(),
            refusals: transport.refusals(),
            failure: node.log().is_catching_up().then(|| CATCHING_UP.to_owned()),
        }
    }

    /// The status of a node whose log could not be opened.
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
            committed: 0,
            applied: Tip::default(),
            members,
            peers: Vec::new(),
            inbox_full: 0,
            refusals: Vec::new(),
            failure: Some(failure),
        }
    }
}
