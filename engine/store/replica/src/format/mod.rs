//! The on-disk layout of segments (format 3) and of the metadata files next to them. All integers are big-endian.
//!
//! ```text
//!   segment header, 128 bytes                        entry
//!     8   magic                                        u32 checksum   of the rest of the header, seeded with the salt
//!     u32 version        3                             u32 length     of the payload
//!     u32 epoch          of all its entries            u32 checksum   of the payload
//!     u64 number         of the segment                u32 events     number of offsets that the entry occupies
//!     u64 base index     of its first entry            36  tip        state of the log after the entry
//!     u32 salt                                         u8  kind
//!     36  tip            before its first entry        3   zeros
//!     zeros                                            u64 commit     the highest index known to be committed
//!     u32 checksum       CRC32C of the above           u64 synced     the last index that was durable before this write
//!                                                      payload, zero-padded to a multiple of 8
//! ```
//!
//! The magic, version and checksum are at the same positions as in format 2, so a binary that supports only format 2
//! reports a newer version instead of corruption.
//!
//! The entry header has its own checksum. Scanning for entries after a corrupt region therefore has a constant cost per
//! position, whatever length a forged header claims. The random salt prevents a payload from forging a header.

mod checkpoint;
mod entry;
mod epoch;
mod fields;
mod header;
mod identity;
mod receipts;
mod runs;
mod state;
mod synced;
mod tip;
mod vote;

pub use checkpoint::{Checkpoint, IdList};
pub(crate) use entry::encode_entry;
pub use entry::{Entry, HEAD_BYTES, Head, Kind, Stamp, entry_bytes, lost_checksum};
pub use epoch::{FIRST_EPOCH, FORMER_IDS_KEY, epoch_of, first_term, former_id_line, log_ids};
pub use fields::{Fields, put_u32, put_u64s, seal, unseal};
pub use header::{HEADER_BYTES, SegmentHeader, SegmentName};
pub use identity::{IDENTITY_FILE, Identity};
pub use receipts::{Receipt, Receipts, Sequence};
pub(crate) use runs::directory;
pub use runs::{MAIN_STREAM, NewRuns, Run, StreamEnds, for_each_listed_id};
pub use state::{Index, LAYOUT_KEY, Mark, Member, Members, POSITIONS_BYTES_MAX, State};
pub use synced::{CATCHING_UP_FILE, SYNCED_FILE, Synced};
pub use tip::Tip;
pub use vote::{VOTE_COPY_POSITIONS, VOTE_FILE, Vote};

/// Alignment of entries within a segment, in bytes.
pub const ALIGN: usize = 8;
