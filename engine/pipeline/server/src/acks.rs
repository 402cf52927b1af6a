//! Reads acks from the agents that complete events, and writes them to the clients' sockets.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Input**: [`Ack`]s, in the order in which the events completed.
//! - **Output**: `$esc/ack` frames.
//! - **Overload**: each frame that requests an ack reserves an entry until the ack is sent or discarded. The number of
//!   entries equals the capacity of each ring. While all entries, or a connection's share of them, are in use, the
//!   agent reads no more frames that request an ack. It also stops reading from a client that does not read its acks,
//!   and closes the connection after `tcp.ack_wait_ms`.
//! - **Invariant**: requested = sent + undeliverable + outstanding.
//!
//! Acks are queued in a linked list per connection, and are encoded only when the socket is writable. Connections
//! therefore need no send buffer. After a partial write, the frame is encoded again and the remainder is sent.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::acks::{Ack, AckStatus, AcksWanted};
use eventstream_core::frame::{HEADER_BYTES, LENGTH_BYTES, Priority};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, Counters};
use eventstream_replication::Topics;
use rustix::io::Errno;
use rustix::net::SendFlags;

const TOPIC: &[u8] = eventstream_protocol::control::ACK.as_bytes();
/// Size of one encoded ack: status, reason, ordinal and id.
const ACK_BYTES: usize = 1 + 1 + 8 + 16;
/// Maximum number of acks per frame. This is 13 KiB, which a writable socket usually accepts in one write.
const FRAME_ACKS: u32 = 512;
const FRONT_BYTES: usize = LENGTH_BYTES + HEADER_BYTES + TOPIC.len();
/// One connection may use at most `1 / SHARE` of the ack entries.
const SHARE: u64 = 4;
/// Marks the end of a linked list.
const NONE: u32 = u32::MAX;

/// The rings on which a TCP agent receives acks.
pub struct AckInlet {
    /// One ring from each agent that completes events. All have the same capacity.
    pub links: Vec<spsc::Consumer<Ack>>,
    pub wanted: AcksWanted,
    /// Capacity of each ring, which is also the maximum number of outstanding acks.
    pub depth: usize,
}

/// The ack state of one connection.
#[derive(Debug)]
pub(super) struct ConnectionAcks {
    /// Number of acks requested so far, which is also the ordinal of the next request.
    requested: u64,
    /// Number of requested acks whose events have not completed.
    in_flight: u32,
    /// Number of acks queued for the socket, in the linked list from `head` to `tail`.
    queued: u32,
    head: u32,
    tail: u32,
    /// The number of acknowledgements in the frame that was partially sent.
    sending: u32,
    sent_bytes: usize,
    /// The time at which the connection is closed if the client still has not read its acks.
    deadline: Option<Nanos>,
    /// Whether sending has been abandoned, so that further acks are discarded.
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

    /// Returns whether any acks remain to be sent.
    pub(super) fn is_outstanding(&self) -> bool {
        !self.given_up && (self.in_flight > 0 || self.queued > 0)
    }

    /// Returns whether an ack frame is partially sent. Nothing else may be written until it is complete.
    pub(super) fn is_mid_frame(&self) -> bool {
        self.sent_bytes > 0
    }

    pub(super) fn waits_for_client(&self) -> bool {
        self.deadline.is_some()
    }

    pub(super) fn is_late(&self, now: Nanos) -> bool {
        self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// Extends the deadline by `by`, to account for a period in which the engine sent nothing.
    pub(super) fn postpone(&mut self, by: Nanos) {
        self.deadline = self.deadline.map(|deadline| deadline + by);
    }
}

#[derive(Clone, Copy)]
struct AckEntry {
    ack: Option<Ack>,
    /// Index of the next entry in the same list.
    next: u32,
}

/// The ack queues of all connections of one TCP agent.
pub(super) struct Acks {
    links: Vec<spsc::Consumer<Ack>>,
    wanted: AcksWanted,
    is_wanted: bool,
    /// It grows only within its capacity, so that unused entries are not resident.
    entries: Vec<AckEntry>,
    free: u32,
    in_flight: u64,
    queued: u64,
    /// Index of the ring that carries the cluster's acks. `in_cluster` counts the acks expected on that ring. They may
    /// use at most a quarter of the ack entries, so that a stalled cluster does not block other topics.
    cluster_link: Option<usize>,
    in_cluster: u64,
    /// Buffer for encoding an ack frame.
    frame: Vec<u8>,
    outstanding: Arc<AtomicU64>,
    /// How long a client may leave acknowledgements unread.
    pub(super) ack_wait_ns: Nanos,
}

impl Acks {
    pub(super) fn new(inlet: AckInlet, ack_wait_ns: Nanos) -> Self {
        Self {
            links: inlet.links,
            wanted: inlet.wanted,
            is_wanted: false,
            entries: Vec::with_capacity(inlet.depth),
            free: NONE,
            in_flight: 0,
            queued: 0,
            cluster_link: None,
            in_cluster: 0,
            frame: Vec::with_capacity(FRONT_BYTES + FRAME_ACKS as usize * ACK_BYTES),
            outstanding: Arc::default(),
            ack_wait_ns,
        }
    }

    /// Returns the gauge that counts outstanding acks. An ack is outstanding from when it is requested until it is sent
    /// or discarded. The gauge is updated during housekeeping.
    pub(super) fn outstanding_gauge(&self) -> Arc<AtomicU64> {
        self.outstanding.clone()
    }

    /// Returns the number of additional acks that may be requested across all connections.
    pub(super) fn room(&self) -> u64 {
        self.entries.capacity() as u64 - self.in_flight - self.queued
    }

    /// Returns how many more acks `connection` may request before it exceeds its share.
    pub(super) fn share_left(&self, connection: &ConnectionAcks) -> u64 {
        self.share().saturating_sub(u64::from(connection.in_flight) + u64::from(connection.queued))
    }

    pub(super) fn room_for(&self, connection: &ConnectionAcks) -> u64 {
        self.room().min(self.share_left(connection))
    }

    /// Marks the last ring as the one from the cluster.
    pub(super) fn expect_cluster(&mut self) {
        self.cluster_link = self.links.len().checked_sub(1);
    }

    /// Returns the replicated topics, and the number of additional acks that may be requested for them.
    pub(super) fn cluster_room<'t>(&self, topics: Option<&'t Topics>) -> Option<(&'t Topics, u64)> {
        topics.map(|topics| (topics, self.share().saturating_sub(self.in_cluster)))
    }

    pub(super) fn is_cluster_full(&self) -> bool {
        self.cluster_link.is_some() && self.in_cluster >= self.share()
    }

    fn share(&self) -> u64 {
        (self.entries.capacity() as u64 / SHARE).max(1)
    }

    pub(super) fn add_to_cluster(&mut self, count: u64) {
        self.in_cluster += count;
    }

    /// Returns whether any event that requested an ack has not completed yet.
    pub(super) fn are_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    /// Registers `count` ack requests before their events are published. Returns the ordinal of the first.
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

    /// Returns the next available ack. The search starts at the ring with index `link`, and `link` is advanced past any
    /// empty rings.
    pub(super) fn next(&mut self, link: &mut usize) -> Option<Ack> {
        while let Some(ring) = self.links.get_mut(*link) {
            if let Some(ack) = ring.take() {
                self.in_flight -= 1;
                // The ack of a replicated event that was dead-lettered arrives on a different ring.
                self.in_cluster = self.in_cluster.saturating_sub(u64::from(self.cluster_link == Some(*link)));
                return Some(ack);
            }
            ring.release();
            *link += 1;
        }
        None
    }

    /// Queues an ack whose status is known immediately, without passing through a ring.
    pub(super) fn answer(&mut self, connection: &mut ConnectionAcks, ack: Ack, counters: &mut Counters) {
        self.in_flight -= 1;
        self.queue(connection, ack, counters);
    }

    /// Queues an acknowledgement for its connection.
    pub(super) fn queue(&mut self, connection: &mut ConnectionAcks, ack: Ack, counters: &mut Counters) {
        connection.in_flight -= 1;
        if self.free == NONE && self.entries.len() < self.entries.capacity() {
            self.free = self.entries.len() as u32;
            self.entries.push(AckEntry { ack: None, next: NONE });
        }
        let index = self.free;
        let is_deliverable = !connection.given_up && ack.told != AckStatus::RETURNED;
        let Some(entry) = self.entries.get_mut(index as usize).filter(|_| is_deliverable) else {
            return counters.add(Counter::ACKS_UNDELIVERABLE, 1);
        };
        self.free = std::mem::replace(&mut entry.next, NONE);
        entry.ack = Some(ack);
        match self.entries.get_mut(connection.tail as usize) {
            Some(last) => last.next = index,
            None => connection.head = index,
        }
        connection.tail = index;
        connection.queued += 1;
        self.queued += 1;
    }

    /// Sends as many queued acks as the socket accepts.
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
                // The next read reports the connection's error.
                Err(_) => return self.give_up(connection, counters),
            }
        }
    }

    /// Starts the deadline for the client to read its acks. Called when the socket's send buffer is full.
    pub(super) fn wait_for_client(&mut self, connection: &mut ConnectionAcks, now: Nanos) {
        connection.deadline.get_or_insert(now + self.ack_wait_ns);
    }

    /// Encodes the acks at the front of the queue. Produces the same bytes on every call until the frame has been sent.
    fn encode(&mut self, connection: &ConnectionAcks) {
        let length = HEADER_BYTES + TOPIC.len() + connection.sending as usize * ACK_BYTES;
        self.frame.clear();
        self.frame.extend_from_slice(&(length as u32).to_be_bytes());
        self.frame.push(Priority::Critical as u8);
        self.frame.extend_from_slice(&(TOPIC.len() as u16).to_be_bytes());
        self.frame.extend_from_slice(TOPIC);
        let mut next = connection.head;
        for _ in 0..connection.sending {
            let Some(AckEntry { ack: Some(ack), next: following }) = self.entries.get(next as usize) else { break };
            // Outstanding ordinals are always among the last 2^32, so the low 32 bits identify them.
            let since = (connection.requested as u32).wrapping_sub(ack.ordinal);
            self.frame.extend_from_slice(&[ack.told.status, ack.told.reason]);
            self.frame.extend_from_slice(&(connection.requested - u64::from(since)).to_be_bytes());
            self.frame.extend_from_slice(&ack.id);
            next = *following;
        }
    }

    /// Removes the first `count` queued acknowledgements.
    fn remove_queued(&mut self, connection: &mut ConnectionAcks, count: u32) {
        for _ in 0..count {
            let index = connection.head;
            let Some(entry) = self.entries.get_mut(index as usize) else { break };
            entry.ack = None;
            connection.head = std::mem::replace(&mut entry.next, self.free);
            self.free = index;
            connection.queued -= 1;
            self.queued -= 1;
        }
        if connection.queued == 0 {
            connection.tail = NONE;
        }
        (connection.sending, connection.sent_bytes) = (0, 0);
    }

    /// Returns the remainder of a partially sent frame, which must be written before anything else.
    #[cold]
    pub(super) fn rest_of_frame(&mut self, connection: &ConnectionAcks) -> &[u8] {
        if !connection.is_mid_frame() {
            return &[];
        }
        self.encode(connection);
        &self.frame[connection.sent_bytes..]
    }

    /// Stops sending acks on this connection. All acks in a partially sent frame count as undeliverable, although the
    /// client may have read some.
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
