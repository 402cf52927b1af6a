//! The other nodes, as the raft thread sees them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fastrand::Rng;
use raft::eraftpb::{Message, MessageType};
use tokio::runtime::Handle;

use super::link::Link;
use super::wire::Hello;
use super::{Incoming, Shared};
use crate::format::{Member, Members};

/// How long a node that is no member has to be silent until it is forgotten.
const STRANGER_TIME: Duration = Duration::from_secs(10);

struct Peer {
    address: String,
    directory: u64,
    /// When a message of it came last.
    heard: Option<Instant>,
    /// Heartbeats, votes and answers.
    control: Link,
    /// Entries and snapshots, in order.
    entries: Link,
}

/// What is known of a node without asking it.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    pub node: u64,
    pub address: String,
    pub is_connected: bool,
    /// Why there is no connection.
    pub trouble: Option<String>,
    /// When a message of it came last.
    pub last_contact: Option<Instant>,
    /// Messages to it that found a queue full.
    pub queue_full: u64,
}

pub struct Peers {
    runtime: Handle,
    shared: Arc<Shared>,
    random: Rng,
    members: Members,
    peers: BTreeMap<u64, Peer>,
}

impl Peers {
    pub(super) fn new(runtime: Handle, shared: Arc<Shared>, seed: u64) -> Self {
        Self { runtime, shared, random: Rng::with_seed(seed), members: Members::new(), peers: BTreeMap::new() }
    }

    /// Connects to new members, and gives up nodes that are none any more and have nothing to say. To be called now and then.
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
            members.iter().filter(|(node, _)| **node != us).for_each(|(node, member)| self.meet(*node, member));
        }
        let members = &self.members;
        let was_heard = |peer: &Peer| peer.heard.is_some_and(|heard| heard.elapsed() < STRANGER_TIME);
        self.peers.retain(|node, peer| members.contains_key(node) || was_heard(peer));
    }

    fn meet(&mut self, node: u64, member: &Member) {
        let Member { address, directory, .. } = member;
        if self.peers.get(&node).is_some_and(|peer| (&peer.address, &peer.directory) == (address, directory)) {
            return;
        }
        let mut link = || Link::new(&self.runtime, &self.shared, node, address, self.random.u64(..));
        let (control, entries) = (link(), link());
        self.peers
            .insert(node, Peer { address: address.clone(), directory: *directory, heard: None, control, entries });
    }

    /// Takes the message, unless it is of a node that has taken the id of a member.
    pub fn hear(&mut self, incoming: Incoming) -> Option<Message> {
        let Incoming { from, message } = incoming;
        let Hello { node, directory, address, .. } = &*from;
        if self.members.get(node).is_some_and(|member| member.directory != *directory) {
            return None;
        }
        if !self.peers.contains_key(node) {
            // It has joined in an entry that this node does not have yet, and may be the one that brings it.
            self.meet(*node, &Member { votes: false, address: address.clone(), directory: *directory });
        }
        self.peers.get_mut(node)?.heard = Some(Instant::now());
        Some(message)
    }

    /// Never waits. Raft takes care of what is lost.
    pub fn send(&self, message: Message) {
        let Some(peer) = self.peers.get(&message.to) else { return };
        match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgSnapshot => peer.entries.send(message),
            _ => peer.control.send(message),
        }
    }

    /// The nodes to which something was lost since the last call.
    pub fn take_unreachable(&self) -> Vec<u64> {
        let is_lost = |peer: &Peer| peer.control.state.take_lost() | peer.entries.state.take_lost();
        self.peers.iter().filter(|(_, peer)| is_lost(peer)).map(|(node, _)| *node).collect()
    }

    pub fn status(&self) -> Vec<PeerStatus> {
        let status = |(node, peer): (&u64, &Peer)| {
            let links = [&peer.control.state, &peer.entries.state];
            PeerStatus {
                node: *node,
                address: peer.address.clone(),
                is_connected: links.iter().all(|link| link.is_connected.load(Ordering::Relaxed)),
                trouble: links.iter().find_map(|link| link.trouble()),
                last_contact: peer.heard,
                queue_full: links.iter().map(|link| link.queue_full.load(Ordering::Relaxed)).sum(),
            }
        };
        self.peers.iter().map(status).collect()
    }
}
