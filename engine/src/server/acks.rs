//! Sends acknowledgements to clients: from the rings of the agents that end events to the sockets.
//!
//! - **Thread**: the ingest agent's. **In**: [`Ack`]s, in the order in which events ended. **Out**: `$esc/ack` frames.
//! - **Overload**: each frame that requests an acknowledgement takes a place until that is sent or given up. There are as many places as
//!   each ring has room for. While all of them, or a connection's share, are taken, no further such frame is read. The agent stops reading
//!   a client that leaves acknowledgements unread, and closes its connection after `tcp.ack_wait_ms`.
//! - **Invariant**: requested = sent + undeliverable + outstanding.
//!
//! Acknowledgements wait in one list for each connection, and are encoded when the socket has room. So connections need no send buffer,
//! and after a partial write the rest is encoded again.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::io::Errno;
use rustix::net::SendFlags;

use crate::acks::{Ack, AcksWanted};
use crate::frame::{HEADER_BYTES, LENGTH_BYTES, Priority};
use crate::metrics::{Counter, Counters};
use crate::queue::spsc;
use crate::replication::Topics;
use crate::runtime::clock::Nanos;

const TOPIC: &[u8] = eventstream_protocol::control::ACK.as_bytes();
/// Status, reason, ordinal and id.
const ACK_BYTES: usize = 1 + 1 + 8 + 16;
/// Acknowledgements in one frame at most: 13 KiB, which a writable socket mostly takes whole.
const FRAME_ACKS: u32 = 512;
const FRONT_BYTES: usize = LENGTH_BYTES + HEADER_BYTES + TOPIC.len();
/// The part of all places that one connection may have.
const SHARE: u64 = 4;
/// No place.
const NONE: u32 = u32::MAX;

/// Where an agent's acknowledgements come from.
pub struct AckInlet {
    /// One from each agent that ends events, all equally deep.
    pub links: Vec<spsc::Consumer<Ack>>,
    pub wanted: AcksWanted,
    /// Depth of the links, and so the largest number of outstanding acknowledgements.
    pub depth: usize,
}

/// The acknowledgements of one connection.
#[derive(Debug)]
pub(super) struct ConnectionAcks {
    /// Acknowledgements requested so far, which is the ordinal of the next request.
    requested: u64,
    /// Acknowledgements whose events have not ended.
    in_flight: u32,
    /// Acknowledgements that wait for the socket, in a list of places.
    queued: u32,
    head: u32,
    tail: u32,
    /// The number of acknowledgements in the frame that was partially sent.
    sending: u32,
    sent_bytes: usize,
    /// When the connection is closed unless the client reads.
    deadline: Option<Nanos>,
    /// Nothing is sent any more.
    given_up: bool,
}

impl Default for ConnectionAcks {
    fn default() -> Self {
        Self {
            requested: 0,
            in_flight: 0,
            queued: 0,
            head: NONE,
            tail: NONE,
            sending: 0,
            sent_bytes: 0,
            deadline: None,
            given_up: false,
        }
    }
}

impl ConnectionAcks {
    pub(super) fn has_queued(&self) -> bool {
        self.queued > 0
    }

    pub(super) fn in_flight(&self) -> u32 {
        self.in_flight
    }

    pub(super) fn has_requested(&self) -> bool {
        self.requested > 0
    }

    /// Whether further acknowledgements will be sent.
    pub(super) fn is_outstanding(&self) -> bool {
        !self.given_up && (self.in_flight > 0 || self.queued > 0)
    }

    /// A frame has been sent in part: nothing else may be written before its rest.
    pub(super) fn is_mid_frame(&self) -> bool {
        self.sent_bytes > 0
    }

    pub(super) fn waits_for_client(&self) -> bool {
        self.deadline.is_some()
    }

    pub(super) fn is_late(&self, now: Nanos) -> bool {
        self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// Moves the deadline by a time in which nothing was sent.
    pub(super) fn postpone(&mut self, by: Nanos) {
        self.deadline = self.deadline.map(|deadline| deadline + by);
    }
}

#[derive(Clone, Copy)]
struct Place {
    ack: Option<Ack>,
    /// The next place of the same list.
    next: u32,
}

/// The acknowledgements of all connections of the agent.
pub(super) struct Acks {
    links: Vec<spsc::Consumer<Ack>>,
    wanted: AcksWanted,
    is_wanted: bool,
    places: Box<[Place]>,
    free: u32,
    in_flight: u64,
    queued: u64,
    /// The link from the cluster, and acknowledgements that are to come over it. It may have a quarter of the places: while the cluster stands
    /// still, the others are for events of other topics.
    cluster_link: Option<usize>,
    in_cluster: u64,
    /// The encoded frame.
    frame: Vec<u8>,
    outstanding: Arc<AtomicU64>,
    /// How long a client may leave acknowledgements unread.
    pub(super) ack_wait_ns: Nanos,
}

impl Acks {
    pub(super) fn new(inlet: AckInlet, ack_wait_ns: Nanos) -> Self {
        let count = inlet.depth as u32;
        let place = |index: u32| Place { ack: None, next: if index + 1 < count { index + 1 } else { NONE } };
        Self {
            links: inlet.links,
            wanted: inlet.wanted,
            is_wanted: false,
            places: (0..count).map(place).collect(),
            free: if count > 0 { 0 } else { NONE },
            in_flight: 0,
            queued: 0,
            cluster_link: None,
            in_cluster: 0,
            frame: Vec::with_capacity(FRONT_BYTES + FRAME_ACKS as usize * ACK_BYTES),
            outstanding: Arc::default(),
            ack_wait_ns,
        }
    }

    /// Acknowledgements requested and neither sent nor given up, as of the last housekeeping.
    pub(super) fn outstanding_gauge(&self) -> Arc<AtomicU64> {
        self.outstanding.clone()
    }

    /// How many further acknowledgements all connections together may request.
    pub(super) fn room(&self) -> u64 {
        self.places.len() as u64 - self.in_flight - self.queued
    }

    /// How many further acknowledgements this connection may request by its own share.
    pub(super) fn share_left(&self, connection: &ConnectionAcks) -> u64 {
        let share = (self.places.len() as u64 / SHARE).max(1);
        share.saturating_sub(u64::from(connection.in_flight) + u64::from(connection.queued))
    }

    pub(super) fn room_for(&self, connection: &ConnectionAcks) -> u64 {
        self.room().min(self.share_left(connection))
    }

    /// The last link is that from the cluster.
    pub(super) fn expect_cluster(&mut self) {
        self.cluster_link = self.links.len().checked_sub(1);
    }

    /// With the number of further acknowledgements that frames of replicated topics may request.
    pub(super) fn cluster_room<'t>(&self, topics: Option<&'t Topics>) -> Option<(&'t Topics, u64)> {
        topics.map(|topics| (topics, self.cluster_share().saturating_sub(self.in_cluster)))
    }

    pub(super) fn is_cluster_full(&self) -> bool {
        self.cluster_link.is_some() && self.in_cluster >= self.cluster_share()
    }

    fn cluster_share(&self) -> u64 {
        (self.places.len() as u64 / SHARE).max(1)
    }

    pub(super) fn add_to_cluster(&mut self, count: u64) {
        self.in_cluster += count;
    }

    /// Whether events that request an acknowledgement have not ended.
    pub(super) fn are_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    /// Notes `count` requests before their events are published. Returns the ordinal of the first.
    pub(super) fn add_requests(&mut self, connection: &mut ConnectionAcks, count: u64, counters: &mut Counters) -> u64 {
        if !self.is_wanted {
            self.is_wanted = true;
            self.wanted.begin();
        }
        counters.add(Counter::ACKS_ASKED, count);
        self.in_flight += count;
        connection.in_flight += count as u32;
        connection.requested += count;
        connection.requested - count
    }

    /// Takes the next acknowledgement off the ring at `link` or a later one, and sets `link` to that ring.
    pub(super) fn next(&mut self, link: &mut usize) -> Option<Ack> {
        while let Some(ring) = self.links.get_mut(*link) {
            if let Some(ack) = ring.take() {
                self.in_flight -= 1;
                // One that became a dead letter comes over another link.
                self.in_cluster = self.in_cluster.saturating_sub(u64::from(self.cluster_link == Some(*link)));
                return Some(ack);
            }
            ring.release();
            *link += 1;
        }
        None
    }

    /// Queues an acknowledgement that is known as soon as it is requested.
    pub(super) fn answer(&mut self, connection: &mut ConnectionAcks, ack: Ack, counters: &mut Counters) {
        self.in_flight -= 1;
        self.queue(connection, ack, counters);
    }

    /// Queues an acknowledgement for its connection.
    pub(super) fn queue(&mut self, connection: &mut ConnectionAcks, ack: Ack, counters: &mut Counters) {
        connection.in_flight -= 1;
        let index = self.free;
        let Some(place) = self.places.get_mut(index as usize).filter(|_| !connection.given_up) else {
            return counters.add(Counter::ACKS_UNDELIVERABLE, 1);
        };
        self.free = std::mem::replace(&mut place.next, NONE);
        place.ack = Some(ack);
        match self.places.get_mut(connection.tail as usize) {
            Some(last) => last.next = index,
            None => connection.head = index,
        }
        connection.tail = index;
        connection.queued += 1;
        self.queued += 1;
    }

    /// Sends as many queued acknowledgements as the socket takes.
    pub(super) fn send(
        &mut self,
        connection: &mut ConnectionAcks,
        socket: impl AsFd,
        counters: &mut Counters,
        now: Nanos,
    ) {
        while connection.queued > 0 {
            if connection.sending == 0 {
                connection.sending = connection.queued.min(FRAME_ACKS);
            }
            self.encode(connection);
            match rustix::net::send(
                &socket,
                &self.frame[connection.sent_bytes..],
                SendFlags::NOSIGNAL | SendFlags::DONTWAIT,
            ) {
                Ok(count) => {
                    connection.deadline = None;
                    connection.sent_bytes += count;
                    if connection.sent_bytes == self.frame.len() {
                        counters.add(Counter::ACKS_SENT, connection.sending.into());
                        self.remove_queued(connection, connection.sending);
                    }
                }
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    return self.wait_for_client(connection, now);
                }
                // The next read finds out what is wrong with the connection.
                Err(_) => return self.give_up(connection, counters),
            }
        }
    }

    /// Starts the client's deadline, because the socket takes nothing now.
    pub(super) fn wait_for_client(&mut self, connection: &mut ConnectionAcks, now: Nanos) {
        connection.deadline.get_or_insert(now + self.ack_wait_ns);
    }

    /// Encodes the first queued acknowledgements: the same bytes each time, until all of them are sent.
    fn encode(&mut self, connection: &ConnectionAcks) {
        let length = HEADER_BYTES + TOPIC.len() + connection.sending as usize * ACK_BYTES;
        self.frame.clear();
        self.frame.extend_from_slice(&(length as u32).to_be_bytes());
        self.frame.push(Priority::Critical as u8);
        self.frame.extend_from_slice(&(TOPIC.len() as u16).to_be_bytes());
        self.frame.extend_from_slice(TOPIC);
        let mut next = connection.head;
        for _ in 0..connection.sending {
            let Some(Place { ack: Some(ack), next: behind }) = self.places.get(next as usize) else { break };
            // Outstanding ordinals are among the last 2^32, so the low half identifies one.
            let since = (connection.requested as u32).wrapping_sub(ack.ordinal);
            self.frame.extend_from_slice(&[ack.told.status, ack.told.reason]);
            self.frame.extend_from_slice(&(connection.requested - u64::from(since)).to_be_bytes());
            self.frame.extend_from_slice(&ack.id);
            next = *behind;
        }
    }

    /// Removes the first `count` queued acknowledgements.
    fn remove_queued(&mut self, connection: &mut ConnectionAcks, count: u32) {
        for _ in 0..count {
            let index = connection.head;
            let Some(place) = self.places.get_mut(index as usize) else { break };
            place.ack = None;
            connection.head = std::mem::replace(&mut place.next, self.free);
            self.free = index;
            connection.queued -= 1;
            self.queued -= 1;
        }
        if connection.queued == 0 {
            connection.tail = NONE;
        }
        (connection.sending, connection.sent_bytes) = (0, 0);
    }

    /// The rest of a partially sent frame, which must come before anything else.
    #[cold]
    pub(super) fn rest_of_frame(&mut self, connection: &ConnectionAcks) -> &[u8] {
        if !connection.is_mid_frame() {
            return &[];
        }
        self.encode(connection);
        &self.frame[connection.sent_bytes..]
    }

    /// Stops sending. All acknowledgements in a partially sent frame count as undeliverable, though the client may have read some.
    pub(super) fn give_up(&mut self, connection: &mut ConnectionAcks, counters: &mut Counters) {
        counters.add(Counter::ACKS_UNDELIVERABLE, connection.queued.into());
        self.remove_queued(connection, connection.queued);
        connection.deadline = None;
        connection.given_up = true;
    }

    pub(super) fn housekeeping(&mut self) {
        self.outstanding.store(self.in_flight + self.queued, Ordering::Release);
        if self.is_wanted && self.in_flight == 0 {
            self.is_wanted = false;
            self.wanted.end();
        }
    }
}
