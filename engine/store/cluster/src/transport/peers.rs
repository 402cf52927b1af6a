//! The raft thread's view of the other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fastrand::Rng;
use raft::eraftpb::{Message, MessageType};
use tokio::runtime::Handle;

use super::link::Link;
use super::wire::Hello;
use super::{Announcement, Incoming, TransportState};
use crate::format::{Member, Members};

/// Idle time after which a peer that is not a member is evicted.
const NON_MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

struct Peer {
    address: String,
    directory: u64,
    /// The time of the last message from this peer.
    last_contact: Option<Instant>,
    /// The handshake and the announcement of that message.
    heard: Option<(Arc<Hello>, Announcement)>,
    /// Link for heartbeats, votes and responses.
    control: Link,
    /// Link for entries and snapshots, which are delivered in order.
    entries: Link,
}

/// The locally known status of a peer.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    pub node: u64,
    pub is_connected: bool,
    /// The reason why the peer is not connected.
    pub trouble: Option<String>,
    /// The time of the last message from the peer.
    pub last_contact: Option<Instant>,
    /// Number of messages to the peer that were dropped because a queue was full.
    pub queue_full: u64,
}

pub struct Peers {
    runtime: Handle,
    shared: Arc<TransportState>,
    random: Rng,
    members: Members,
    peers: BTreeMap<u64, Peer>,
}

impl Peers {
    pub(super) fn new(runtime: Handle, shared: Arc<TransportState>, seed: u64) -> Self {
        Self { runtime, shared, random: Rng::with_seed(seed), members: Members::new(), peers: BTreeMap::new() }
    }

    /// Connects to new members, and disconnects from idle former members. Call this periodically.
    pub fn follow(&mut self, members: &Members, leader: Option<u64>) {
        self.shared.leader.send_if_modified(|known| std::mem::replace(known, leader) != leader);
        let (mut members, addresses) = (members.clone(), self.shared.addresses.load());
        for (node, member) in &mut members {
            addresses.get(node).into_iter().for_each(|address| member.address.clone_from(address));
        }
        if members != self.members {
            self.members.clone_from(&members);
            self.shared.members.store(Arc::new(members.clone()));
            let us = self.shared.hello.node;
            members.iter().filter(|(node, _)| **node != us).for_each(|(node, member)| self.add_peer(*node, member));
        }
        let members = &self.members;
        let is_active =
            |peer: &Peer| peer.last_contact.is_some_and(|last_contact| last_contact.elapsed() < NON_MEMBER_TIMEOUT);
        self.peers.retain(|node, peer| members.contains_key(node) || is_active(peer));
    }

    fn add_peer(&mut self, node: u64, member: &Member) {
        let Member { address, directory, .. } = member;
        if self.peers.get(&node).is_some_and(|peer| (&peer.address, &peer.directory) == (address, directory)) {
            return;
        }
        let mut link = || Link::new(&self.runtime, &self.shared, node, address, self.random.u64(..));
        let (control, entries) = (link(), link());
        self.peers.insert(
            node,
            Peer { address: address.clone(), directory: *directory, last_contact: None, heard: None, control, entries },
        );
    }

    /// Accepts an incoming message. Returns `None` if the sender has a member's node id but not that member's directory
    /// id.
    pub(crate) fn accept_message(&mut self, incoming: Incoming) -> Option<Message> {
        let Incoming { from, message, announcement } = incoming;
        let Hello { node, directory, address, .. } = &*from;
        if self.members.get(node).is_some_and(|member| member.directory != *directory) {
            return None;
        }
        if !self.peers.contains_key(node) {
            // The sender was added by an entry that this node does not have yet, and may be the leader that replicates
            // it.
            self.add_peer(*node, &Member { votes: false, address: address.clone(), directory: *directory });
        }
        let peer = self.peers.get_mut(node)?;
        peer.last_contact = Some(Instant::now());
        peer.heard = Some((from, announcement));
        Some(message)
    }

    /// Sets this node's announcement, and whether it rejects peers of 0.6.0.
    pub(crate) fn announce(&self, own: Announcement, is_log_upgraded: bool) {
        if **self.shared.announcement.load() != own {
            self.shared.announcement.store(Arc::new(own));
        }
        self.shared.is_log_upgraded.store(is_log_upgraded, Ordering::Relaxed);
    }

    fn heard(&self, node: u64) -> Option<&(Arc<Hello>, Announcement)> {
        self.peers.get(&node)?.heard.as_ref()
    }

    /// Returns another node's last announcement.
    pub(crate) fn announcement(&self, node: u64) -> Announcement {
        self.heard(node).map(|(_, announcement)| *announcement).unwrap_or_default()
    }

    pub(crate) fn own_layout(&self) -> bytes::Bytes {
        self.shared.hello.layout.clone()
    }

    /// Returns whether another node is known to have the same layout as this one.
    pub(crate) fn has_own_layout(&self, node: u64) -> bool {
        self.heard(node).is_some_and(|(hello, _)| hello.layout == self.shared.hello.layout)
    }

    /// Returns whether another node is known to have another layout, or none.
    pub(crate) fn lacks_layout(&self, node: u64) -> bool {
        self.heard(node).is_some() && !self.has_own_layout(node)
    }

    /// Sends a message without blocking. Raft retransmits any lost messages.
    pub fn send(&self, message: Message) {
        let Some(peer) = self.peers.get(&message.to) else { return };
        match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgSnapshot => peer.entries.send(message),
            _ => peer.control.send(message),
        }
    }

    /// Returns the nodes for which messages were dropped since the last call.
    pub(crate) fn take_unreachable(&self) -> Vec<u64> {
        let is_lost = |peer: &Peer| peer.control.state.take_lost() | peer.entries.state.take_lost();
        self.peers.iter().filter(|(_, peer)| is_lost(peer)).map(|(node, _)| *node).collect()
    }

    pub fn status(&self) -> Vec<PeerStatus> {
        let status = |(node, peer): (&u64, &Peer)| {
            let links = [&peer.control.state, &peer.entries.state];
            PeerStatus {
                node: *node,
                is_connected: links.iter().all(|link| link.is_connected.load(Ordering::Relaxed)),
                trouble: links.iter().find_map(|link| link.last_error()),
                last_contact: peer.last_contact,
                queue_full: links.iter().map(|link| link.queue_full.load(Ordering::Relaxed)).sum(),
            }
        };
        self.peers.iter().map(status).collect()
    }
}
