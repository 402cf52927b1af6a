//! Tracks dead letters with a pending claim or ack. Their events complete only once the dead letter is on disk.

use std::collections::VecDeque;

use eventstream_core::acks::{AckRequest, AckSender, AckStatus};
use eventstream_core::dedup::{ClaimToken, DedupTable};

/// The claim and ack to settle once a dead letter is durable.
#[derive(Debug)]
pub(super) struct PendingAck {
    pub status: AckStatus,
    pub token: Option<ClaimToken>,
    pub request: Option<AckRequest>,
}

impl PendingAck {
    /// Settles the claim and sends the ack. If `evicted` is set, the claim is released, so that a resend is treated as
    /// a new event.
    pub fn settle(self, evicted: bool, claims: Option<&DedupTable>, acks: &mut AckSender) {
        if let (Some(token), Some(claims)) = (self.token, claims) {
            if evicted { claims.release(token) } else { claims.dead_letter(token) }
        }
        if let Some(request) = self.request {
            acks.acknowledge(request, self.status);
        }
    }
}

/// The pending dead letters of one queue.
#[derive(Debug, Default)]
pub(super) struct Unsettled {
    /// Pending dead letters with their offsets, in ascending order.
    letters: VecDeque<(u64, PendingAck)>,
    /// Offsets of the dead letters that a restart has left unacknowledged, in ascending order.
    pub returned: Vec<u64>,
    /// The offset after the last dead letter whose publisher has requested an ack.
    pub awaited_offset: u64,
}

impl Unsettled {
    pub fn push(&mut self, offset: u64, waiting: PendingAck) {
        if waiting.request.is_some() {
            self.awaited_offset = offset + 1;
        }
        if waiting.token.is_some() || waiting.request.is_some() {
            self.letters.push_back((offset, waiting));
        }
    }

    /// Settles the dead letters that cannot be written before a restart. A publisher gets no ack, and so sends its
    /// event again.
    pub fn settle_for_restart(&mut self, claims: Option<&DedupTable>, acks: &mut AckSender) {
        for (offset, waiting) in self.letters.drain(..) {
            let is_returned = waiting.request.is_some();
            self.returned.extend(is_returned.then_some(offset));
            PendingAck { status: AckStatus::RETURNED, ..waiting }.settle(is_returned, claims, acks);
        }
    }

    /// Settles all dead letters below the `durable` offset.
    pub fn settle(&mut self, durable: u64, claims: Option<&DedupTable>, acks: &mut AckSender) {
        while let Some((_, waiting)) = self.letters.pop_front_if(|(offset, _)| *offset < durable) {
            waiting.settle(false, claims, acks);
        }
    }
}
