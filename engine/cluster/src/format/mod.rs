//! Format 3 of a segment, byte by byte, and the small files beside the segments. All integers are big-endian.
//!
//! ```text
//!   segment header, 128 bytes                        entry
//!     8   magic                                        u32 checksum   of the head's rest, begun with the salt
//!     u32 version        3                             u32 length     of the payload
//!     u32 epoch          of all its entries            u32 checksum   of the payload
//!     u64 number         of the segment                u32 events     how many offsets the entry takes
//!     u64 base index     of its first entry            36  tip        where the log stands after the entry
//!     u32 salt                                         u8  kind
//!     36  tip            before its first entry        3   zeros
//!     zeros                                            u64 commit     the highest index known to be committed
//!     u32 checksum       CRC32C of the above           u64 synced     the last index that was durable before this write
//!                                                      payload, and zeros up to a multiple of 8
//! ```
//!
//! Magic, version and checksum stand where format 2 has them, so a program that knows only format 2 says that the segment is of a later
//! version, and does not take it for damaged.
//!
//! The head has a checksum of its own. A search for entries behind damage therefore costs the same at each position, whatever length a
//! forged head claims, and the random salt keeps a payload from forging one.

mod entry;
mod epoch;
mod fields;
mod header;
mod identity;
mod state;
mod synced;
mod tip;
mod vote;

pub use entry::{HEAD_BYTES, Head, Kind, Stamp, encode_entry, entry_bytes};
pub use epoch::{FIRST_EPOCH, epoch_of, first_term};
pub(crate) use fields::{seal, unseal};
pub use header::{HEADER_BYTES, SegmentHeader, SegmentName};
pub use identity::{IDENTITY_FILE, Identity};
pub use state::{Index, Mark, Member, Members, POSITIONS_BYTES_MAX, State, decode_change};
pub use synced::{CATCHING_UP_FILE, SYNCED_FILE, Synced};
pub use tip::Tip;
pub use vote::{VOTE_COPY_POSITIONS, VOTE_FILE, Vote};

/// Entries begin at multiples of this.
pub const ALIGN: usize = 8;
