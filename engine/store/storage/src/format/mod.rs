//! The segment format: a header, then records, then zeros or the end of the file. All integers are big-endian.
//!
//! ```text
//!   segment header, 128 bytes                       record
//!     8   magic                                       u32 length     bytes after the checksum; multiple of 8, 0 at end
//!     u32 version                                     u32 checksum   see below
//!     u32 epoch                                       u64 offset
//!     u64 number         of the segment               u64 time       nanoseconds since the UNIX epoch
//!     u64 base offset    of its first record          u32 epoch      same as the segment's
//!     u64 created        ns since the UNIX epoch      u8  class
//!     u32 salt                                        u8  kind
//!     u8  length of the stream's name                 u8  reason     0, or why an event was dead-lettered
//!     79  the stream's name                           u8  flags      which optional fields are present
//!     u32 checksum       CRC32C of the above          [u64 tag of the user who published the event]
//!                                                     [u64 arrival]
//!                                                     [16 reference: u64 offset, u32 epoch, u8 queue, 3 zeros]
//!                                                     [u64 origin: the log offset of a consumer group's dead letter]
//!                                                     [u8 length and consumer group name, zero-padded to align]
//!                                                     [u8 length and rejection message, zero-padded to align]
//!                                                     frame as received, including its length prefix
//!                                                     zero padding to a multiple of 8
//! ```
//!
//! The fixed fields from the offset to the flags form the record's *head*, and everything after them is its *body*. The
//! checksum is the CRC32C of the body, XORed with the segment's salt, and then continued over the head.
//!
//! Records start at multiples of 8, so that a reader can scan for the next record after a corrupt one. The salt is
//! random, so a sender cannot craft a payload that would be mistaken for a record. The salt is stored in both the
//! header and the file name, as is everything else needed to read a segment whose header is corrupt.
//!
//! In version 2, a segment has only records. From version 4 on, a *block* of records can stand wherever a record
//! can; see `block.rs`. A closed segment may be replaced by a compressed one with the same name, which has only blocks
//! and a table of them. The top bit of the name's length then marks it. Version 3 is the earlier compressed form.
//! Version 6 is a compressed segment in which a block has text in frames; any other still has version 5.
//! Version 7 is like version 6, and is the only one whose records can have a user.

mod block;
mod body;
mod header;
mod position;
mod reason;
mod record;
pub mod rows;

pub use block::Contents;
pub use header::{HEADER_BYTES, SegmentHeader, SegmentName};
pub use position::Position;
#[cfg(test)]
pub(crate) use reason::reason_of;
pub(crate) use reason::{PAYLOAD_OMITTED, is_without_payload, is_without_quorum};
pub use reason::{parse_reason, reason_of_letter, rejection_text};
pub use record::{
    Kind, LetterOrigin, LetterQueue, PREFIX_BYTES, RECORD_BYTES_MAX, REJECTION_BYTES_MAX, Record, RecordView,
    Reference, encode, event_bytes, topic_of,
};
pub(crate) use record::{RECORD_ALIGN, RECORD_BYTES_MIN, encoded_bytes};

pub(super) use block::{BLOCK_HEADER_BYTES, BLOCK_MAGIC, BlockHeader, TRAILER_MAGIC};
pub(super) use body::{BLOCK_RECORDS_FULL, BLOCK_RECORDS_MAX, BlockDecoder, BlockEncoder, Records, is_text};
pub(super) use header::Form;
pub(super) use record::{
    HEAD_BYTES, Place, Prefix, checksum, checksum_body, encode_unplaced, has_user, place, unplaced_bytes,
    unplaced_frame, unplaced_time,
};
