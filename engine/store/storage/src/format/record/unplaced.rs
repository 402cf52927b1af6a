//! The event records that a worker encodes, before the log has given them their positions. The user is their only
//! optional field.

use eventstream_core::clock::Nanos;
use eventstream_core::frame::{Class, LENGTH_BYTES};
use eventstream_core::user::UserTag;

use super::{FLAG_USER, Kind, RECORD_ALIGN, RECORD_BYTES_MIN, TIME_AT, event_bytes, unplaced_head, user_bytes};

/// Like [`event_bytes`], for an event of `user`.
#[inline(always)]
pub(crate) const fn unplaced_bytes(length: usize, user: UserTag) -> usize {
    event_bytes(length) + user_bytes(user)
}

/// Appends an event record of [`unplaced_bytes`] without its position or checksum. Call
/// [`checksum_body`](super::checksum_body) and then [`place`](super::place) to complete it. Until then, its time is
/// `received_ns`, by the engine's clock.
#[inline]
pub(crate) fn encode_unplaced(out: &mut Vec<u8>, class: Class, body: &[u8], user: UserTag, received_ns: Nanos) {
    let (start, bytes) = (out.len(), unplaced_bytes(body.len(), user));
    let length = (body.len() as u32).to_be_bytes();
    let mut head = [0; RECORD_BYTES_MIN + UserTag::BYTES + LENGTH_BYTES];
    head[..RECORD_BYTES_MIN].copy_from_slice(&unplaced_head(bytes, [class as u8, Kind::Event as u8, 0, 0]));
    head[TIME_AT..TIME_AT + 8].copy_from_slice(&received_ns.to_be_bytes());
    if user.is_none() {
        head[RECORD_BYTES_MIN..][..LENGTH_BYTES].copy_from_slice(&length);
        out.extend_from_slice(&head[..RECORD_BYTES_MIN + LENGTH_BYTES]);
    } else {
        head[RECORD_BYTES_MIN - 1] = FLAG_USER;
        head[RECORD_BYTES_MIN..][..UserTag::BYTES].copy_from_slice(&user.to_bytes());
        head[RECORD_BYTES_MIN + UserTag::BYTES..].copy_from_slice(&length);
        out.extend_from_slice(&head);
    }
    out.extend_from_slice(body);
    // A whole word of padding avoids a loop whose length the CPU cannot predict.
    if out.capacity() - out.len() >= RECORD_ALIGN {
        out.extend_from_slice(&[0; RECORD_ALIGN]);
    }
    out.resize(start + bytes, 0);
}

/// Returns whether an encoded record has a user.
#[inline(always)]
pub(crate) fn has_user(record: &[u8]) -> bool {
    record.get(RECORD_BYTES_MIN - 1).is_some_and(|flags| flags & FLAG_USER != 0)
}

/// Returns the frame of a record from [`encode_unplaced`], with its length prefix and its padding.
#[inline(always)]
pub(crate) fn unplaced_frame(record: &[u8]) -> &[u8] {
    &record[RECORD_BYTES_MIN + usize::from(has_user(record)) * UserTag::BYTES..]
}

/// Returns the time that [`encode_unplaced`] has given to a record.
#[inline]
pub(crate) fn unplaced_time(record: &[u8]) -> Nanos {
    record[TIME_AT..].first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}
