//! Ingests jumbo datagrams, which the kernel delivers in several UMEM frames.
//!
//! An event must be contiguous, so the frames are copied to one slot of the intake's jumbo pool, and are then free again.
//!
//! - **Thread**: the queue's ingest agent.
//! - **Overload**: if the jumbo pool has no free slot, the packet and all later ones wait, so that they stay in order.

use eventstream_core::memory::Slot;
use eventstream_metrics::{Counter, MalformedReason};
use eventstream_nic::{PACKET_HEADROOM_BYTES, Received, Rings};

use super::{LocatedDatagram, XdpBackend, datagram_in, group_in, hop_limit_in};
use crate::inputs::{Destination, Multicast};
use crate::{Arrival, Intake};

/// Position of a packet in its jumbo slot. As in a UMEM frame, this leaves space for an input's frame header.
const PACKET_AT: usize = PACKET_HEADROOM_BYTES as usize;

impl<R: Rings> XdpBackend<R> {
    /// Makes the backend reassemble multi-buffer packets. Its intake must have a jumbo pool.
    pub fn reassembling(mut self) -> Self {
        self.queue.keep_fragments();
        self
    }

    /// Handles a frame that does not hold a complete datagram. It either starts a multi-buffer packet or is malformed.
    /// Returns the number of events, or `None` if the packet went back into the batch to wait for a slot.
    #[cold]
    #[inline(never)]
    pub(super) fn ingest_incomplete(
        &mut self,
        intake: &mut Intake,
        frame: Received,
        arrival: Arrival,
    ) -> Option<usize> {
        if !self.queue.is_placeholder(&frame) {
            return Some(reject(intake, frame.slot));
        }
        let (umem, jumbo) = intake.pools();
        let Some((mut slot, jumbo)) = jumbo.and_then(|pool| Some((pool.acquire()?, pool))) else {
            self.batch.push_front(frame);
            return None;
        };
        let length = self.queue.reassemble(umem, frame, &mut jumbo.bytes_mut(&mut slot)[PACKET_AT..]);
        intake.in_jumbo_pool(|intake| self.ingest_jumbo(intake, slot, length.unwrap_or(0), arrival))
    }

    fn ingest_jumbo(&self, intake: &mut Intake, slot: Slot, length: usize, arrival: Arrival) -> usize {
        let Some(found) = datagram_in(&intake.pool, &slot, PACKET_AT, length) else { return reject(intake, slot) };
        let LocatedDatagram { payload_at, payload_bytes, peer, port, source_at, is_v6 } = found;
        let at = PACKET_AT + payload_at;
        if intake.is_for_frames(port) {
            intake.datagram_with_prefetch(slot, at, payload_bytes, arrival, peer, |_| {})
        } else {
            let group = group_in(intake.pool.bytes(&slot), PACKET_AT + source_at, is_v6);
            let multicast = group.map(|group| Multicast { group, source: peer.address, interface: self.interface });
            let to = Destination { port, multicast: multicast.as_ref() };
            intake.hop_limit = hop_limit_in(intake.pool.bytes(&slot), PACKET_AT + source_at, is_v6);
            intake.payload(to, slot, at..at + payload_bytes, arrival, peer, |_| {})
        }
    }
}

/// Counts a packet as malformed and frees its slot. Always returns 0, the number of events produced.
fn reject(intake: &mut Intake, slot: Slot) -> usize {
    intake.counters.add(Counter::datagram_malformed(MalformedReason::PacketHeaders), 1);
    intake.pool.give_back(slot);
    0
}
