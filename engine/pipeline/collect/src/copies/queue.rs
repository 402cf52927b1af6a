//! The queue of datagrams from one ingest agent to the `copies` thread, for one route.
//!
//! It is a ring of bytes, so that a flood of small datagrams can wait as long as one of large datagrams. The datagrams
//! are copied into it, and so never hold on to the NIC's frames.

use std::sync::Arc;

use eventstream_core::memory::Peer;
use eventstream_core::runtime::waker::Waker;
use eventstream_metrics::CopyDrop;

use super::route::add;
use super::{CopyHub, CopyRoute, hops};

/// Holds 100 ms of full-sized datagrams at 50,000 per second.
const QUEUE_BYTES: usize = 8 << 20;
const HEAD_BYTES: usize = Peer::BYTES + 9;

/// The description that precedes each payload in the queue.
#[derive(Clone, Copy)]
pub(super) struct Head {
    pub source: Peer,
    /// One bit for each receiver of the route.
    pub receivers: u32,
    pub payload_bytes: u32,
    pub hop_limit: u8,
}

impl Head {
    fn to_bytes(self) -> [u8; HEAD_BYTES] {
        let mut bytes = [self.hop_limit; HEAD_BYTES];
        bytes[1..5].copy_from_slice(&self.receivers.to_ne_bytes());
        bytes[5..9].copy_from_slice(&self.payload_bytes.to_ne_bytes());
        bytes[9..].copy_from_slice(&self.source.to_bytes());
        bytes
    }

    fn from_bytes([hop_limit, r0, r1, r2, r3, p0, p1, p2, p3, source @ ..]: [u8; HEAD_BYTES]) -> Self {
        let (receivers, payload_bytes) = (u32::from_ne_bytes([r0, r1, r2, r3]), u32::from_ne_bytes([p0, p1, p2, p3]));
        Self { source: Peer::from_bytes(&source), receivers, payload_bytes, hop_limit }
    }
}

/// Counts that the agent has not yet added to a receiver's totals.
#[derive(Clone, Default)]
struct Counts {
    offered: u64,
    queued: u64,
    dropped: [u64; CopyDrop::ALL.len()],
}

/// The ingest agent's end of the queue.
pub struct CopyQueue {
    route: Arc<CopyRoute>,
    ring: rtrb::Producer<u8>,
    waker: Option<Waker>,
    counts: Vec<Counts>,
}

impl CopyQueue {
    /// Creates a queue. To keep the datagrams in order, first drop the queue that it replaces.
    pub fn new(route: Arc<CopyRoute>, hub: &CopyHub) -> Self {
        let (ring, consumer) = rtrb::RingBuffer::new(QUEUE_BYTES);
        let waker = hub.add(QueueReader { route: route.clone(), ring: consumer, head: None });
        Self { counts: vec![Counts::default(); route.receivers.len()], route, ring, waker }
    }

    pub fn is_for(&self, route: &Arc<CopyRoute>) -> bool {
        Arc::ptr_eq(&self.route, route)
    }

    /// Queues a datagram that arrived with `hop_limit`, which is 0 if unknown.
    pub fn push(&mut self, payload: &[u8], source: Peer, hop_limit: u8) {
        let (sender, hop_limit, bytes) =
            (source.socket_address().ip(), hops::next(hop_limit), HEAD_BYTES + payload.len());
        let fits = self.ring.cached_slots() >= bytes || self.ring.slots() >= bytes;
        let mut receivers = 0;
        for (index, (receiver, counts)) in self.route.receivers.iter().zip(&mut self.counts).enumerate() {
            if !receiver.wants(sender) {
                continue;
            }
            counts.offered += 1;
            let reason = match hop_limit {
                None => CopyDrop::Loop,
                _ if receiver.socket.is_none() => CopyDrop::NoSocket,
                _ if !receiver.can_send_as(source) => CopyDrop::AddressFamily,
                _ if !fits => CopyDrop::QueueFull,
                _ => {
                    counts.queued += 1;
                    receivers |= 1 << index;
                    continue;
                }
            };
            counts.dropped[reason as usize] += 1;
        }
        if let Some(hop_limit) = hop_limit.filter(|_| receivers != 0) {
            let head = Head { source, receivers, payload_bytes: payload.len() as u32, hop_limit };
            let pushed =
                self.ring.push_entire_slice(&head.to_bytes()).and_then(|()| self.ring.push_entire_slice(payload));
            debug_assert!(pushed.is_ok());
            self.waker.iter().for_each(Waker::wake);
        }
    }

    /// Adds the agent's counts to the totals.
    pub fn publish(&mut self) {
        for (receiver, counts) in self.route.receivers.iter().zip(&mut self.counts) {
            if counts.offered > 0 {
                let (totals, Counts { offered, queued, dropped }) = (&receiver.totals, std::mem::take(counts));
                add(&totals.offered, offered);
                add(&totals.queued, queued);
                totals.dropped.iter().zip(dropped).for_each(|(total, count)| add(total, count));
            }
        }
    }
}

impl Drop for CopyQueue {
    fn drop(&mut self) {
        self.publish();
        // The thread frees the queue.
        self.waker.iter().for_each(Waker::wake);
    }
}

/// The `copies` thread's end of the queue.
pub(super) struct QueueReader {
    pub route: Arc<CopyRoute>,
    ring: rtrb::Consumer<u8>,
    /// The head of a datagram whose payload has not been read yet.
    head: Option<Head>,
}

impl QueueReader {
    /// Moves the next payload to the start of `buffer`. Returns `None` if there is none, or if it does not fit.
    pub fn pop(&mut self, buffer: &mut [u8]) -> Option<Head> {
        let head = self.head.or_else(|| {
            let mut bytes = [0; HEAD_BYTES];
            self.ring.pop_entire_slice(&mut bytes).ok().map(|()| Head::from_bytes(bytes))
        })?;
        self.head = Some(head);
        self.ring.pop_entire_slice(buffer.get_mut(..head.payload_bytes as usize)?).ok()?;
        self.head.take()
    }

    /// Returns whether the agent has dropped its end, after which the queue only shrinks.
    pub fn is_closed(&self) -> bool {
        let is_closed = self.ring.is_abandoned();
        // Acquire: pairs with the Release in the producer's drop, so that its last datagrams are visible.
        std::sync::atomic::fence(std::sync::atomic::Ordering::Acquire);
        is_closed
    }
}

#[cfg(test)]
mod tests {
    use eventstream_config::Config;

    use super::super::CopyTotals;
    use super::*;

    #[test]
    fn a_full_queue_drops_whole_datagrams_and_counts_them() {
        // No thread is started, so nothing is sent.
        let input = "inputs: [{udp_port: 9, format: lines, topic: t, copy_to: [{address: '192.0.2.9:9'}]}]";
        let (config, totals, hub) = (Config::parse(input, "").unwrap(), CopyTotals::default(), CopyHub::default());
        let mut queue = CopyQueue::new(CopyRoute::new(&config.inputs[0], &totals, None).unwrap(), &hub);
        (0..200).for_each(|_| queue.push(&[7; 60_000], Peer::NONE, 64));
        drop(queue);
        let (counts, fitting) = (totals.report().remove(0), (QUEUE_BYTES / (HEAD_BYTES + 60_000)) as u64);
        assert_eq!((counts.offered, counts.waiting, counts.dropped["queue_full"]), (200, fitting, 200 - fitting));
    }
}
