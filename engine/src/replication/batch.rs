//! What nodes send each other: frames as they are on the wire, and two bytes for each as the answer.

use crate::acks::AckStatus;
use crate::frame::LENGTH_BYTES;

/// A batch is sent before it becomes larger. A frame above that goes alone.
pub const BATCH_BYTES: usize = 128 << 10;

/// The status of an event that waited too long to be checked for duplicates. Its node makes it a dead letter. Only a node that reports
/// how long its events waited gets this status, and a client never does.
pub const EXPIRED: AckStatus = AckStatus { status: 0, reason: 1 };

/// Appends a frame, given as the bytes after its length field.
pub fn push_frame(batch: &mut Vec<u8>, body: &[u8]) {
    batch.extend_from_slice(&(body.len() as u32).to_be_bytes());
    batch.extend_from_slice(body);
}

/// Splits a batch into its frames, each with its length field.
pub fn frames_of(mut batch: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (frame, rest) = batch.split_at_checked(frame_bytes(u32::from_be_bytes(*batch.first_chunk()?) as usize))?;
        batch = rest;
        Some(frame)
    })
}

pub const fn frame_bytes(body: usize) -> usize {
    LENGTH_BYTES + body
}

/// What became of a batch's events, in their order.
#[derive(Debug, Default)]
pub struct Statuses(Vec<u8>);

impl Statuses {
    /// Without any status.
    pub fn new(events: usize) -> Self {
        Self(vec![0; 2 * events])
    }

    pub fn set(&mut self, event: usize, status: AckStatus) {
        if let Some(place) = self.0.get_mut(2 * event..2 * event + 2) {
            place.copy_from_slice(&[status.status, status.reason]);
        }
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// The status of an event in an answer. One that is missing says that the leader did not understand the event.
    pub fn of(answer: &[u8], event: usize) -> AckStatus {
        match answer.get(2 * event..2 * event + 2) {
            Some([status, reason]) if (*status, *reason) != (0, 0) => AckStatus { status: *status, reason: *reason },
            _ => AckStatus::lost(crate::metrics::LostReason::LogRefused),
        }
    }
}
