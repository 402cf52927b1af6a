//! Ingests jumbo datagrams, which the kernel delivers in several UMEM frames.
//!
//! An event must be contiguous, so the frames are copied to one slot of the intake's jumbo pool, and are then free again.
//!
//! - **Thread**: the queue's ingest agent.
//! - **Overload**: if the jumbo pool has no free slot, the packet and all later ones wait, so that they stay in order.

use eventstream_metrics::{Counter, MalformedReason};
use eventstream_nic::{PACKET_HEADROOM_BYTES, Received, Rings};

use super::{XdpBackend, datagram_in};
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
    /// Returns `false` if the packet went back into the batch to wait for a slot.
    #[cold]
    pub(super) fn ingest_incomplete(&mut self, intake: &mut Intake, frame: Received, arrival: Arrival) -> bool {
        if !self.queue.is_placeholder(&frame) {
            reject(intake, frame);
            return true;
        }
        let Some((mut slot, jumbo)) = intake.jumbo_pool.as_mut().and_then(|pool| Some((pool.acquire()?, pool))) else {
            self.batch.push_front(frame);
            return false;
        };
        let length = self.queue.reassemble(&mut intake.pool, frame, &mut jumbo.bytes_mut(&mut slot)[PACKET_AT..]);
        let packet = Received { slot, offset: PACKET_AT, length: length.unwrap_or(0) };
        intake.in_jumbo_pool(|intake| {
            match datagram_in(&intake.pool, packet, self.interface, self.queue.polled_index(), arrival) {
                Ok(datagram) => intake.accept_one(datagram),
                Err(packet) => reject(intake, packet),
            }
        });
        true
    }
}

/// Counts a packet as malformed and frees its slot.
fn reject(intake: &mut Intake, packet: Received) {
    intake.counters.add(Counter::datagram_malformed(MalformedReason::PacketHeaders), 1);
    intake.pool.give_back(packet.slot);
}
