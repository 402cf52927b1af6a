//! The format of forwarded batches. A request is a sequence of frames in wire format, and the response has a two-byte
//! status per frame.

use eventstream_core::acks::AckStatus;
use eventstream_core::frame::{LENGTH_BYTES, ParsedFrame};

/// Maximum size of a batch. A larger frame is sent in a batch by itself.
pub(crate) const BATCH_BYTES: usize = 128 << 10;
/// Size of a slot that holds a full batch and its user tags, each of which is smaller than its frame.
pub const BATCH_SLOT_BYTES: usize = 2 * BATCH_BYTES;

/// The status of an event that waited so long that it can no longer be checked for duplicates. The forwarding node
/// dead-letters the event.
///
/// The leader sends this status only to nodes that report the age of their events. Clients never receive it.
pub(crate) const EXPIRED: AckStatus = AckStatus { status: 0, reason: 1 };

/// The status of an event that exceeds the leader's `limits`. The forwarding node dead-letters it too.
pub(crate) const OVER_LIMITS: AckStatus = AckStatus { status: 0, reason: 2 };

/// Appends a frame. The argument excludes the frame's length field.
pub(crate) fn push_frame(batch: &mut Vec<u8>, body: &[u8]) {
    batch.extend_from_slice(&(body.len() as u32).to_be_bytes());
    batch.extend_from_slice(body);
}

/// Splits a batch into its frames, each with its length field.
pub(crate) fn frames_of(mut batch: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (frame, rest) = batch.split_at_checked(frame_bytes(u32::from_be_bytes(*batch.first_chunk()?) as usize))?;
        batch = rest;
        Some(frame)
    })
}

/// Returns one of a batch's parsed frames, without its length field.
pub(crate) fn body_of<'a>(batch: &'a [u8], frame: &ParsedFrame) -> &'a [u8] {
    &batch[frame.offset as usize..][..frame.length as usize]
}

pub const fn frame_bytes(body: usize) -> usize {
    LENGTH_BYTES + body
}

/// One event's part of a response. It is all zeros until the event has completed.
pub(crate) type EncodedStatus = [u8; 2];

pub(crate) const fn encode_status(status: AckStatus) -> EncodedStatus {
    [status.status, status.reason]
}

/// Returns the status of one event in a response. A missing status means that the leader could not parse the event.
pub(crate) fn decode_status(answer: &[u8], event: usize) -> AckStatus {
    match answer.as_chunks().0.get(event) {
        None | Some([0, 0]) => AckStatus::lost(eventstream_metrics::LostReason::LogRefused),
        Some(&[status, reason]) => AckStatus { status, reason },
    }
}
