//! The layout of a block, and of a compressed segment. All integers are big-endian.
//!
//! ```text
//!   compressed segment                              block header, 136 bytes
//!     segment header                                  8   magic
//!     for each block: its header, body and filter     u64 first offset
//!     table: a copy of every block header             u64 next offset
//!     trailer                                         u64 time of the first record
//!                                                     u64 earliest time
//!                                                     u64 latest time
//!                                                     u32 size of the filter; 0 before version 5
//!                                                     u32 size of the body
//!                                                     u32 CRC32C of the body
//!                                                     u32 epoch
//!                                                     u32 contents     whether there are event ids or references
//!                                                                      and whether the body is opaque
//!                                                     64  Bloom filter of the topics
//!                                                     u32 checksum     CRC32C of the above, seeded with the salt
//! ```
//!
//! The body is described in [`body`](super::body), and the filter in `eventstream_record::columns`. The filter has its
//! own checksums, so its corruption loses nothing.
//!
//! The trailer is a block header with a different magic. It
//! summarizes the whole segment, and its body is the table.
//!
//! Startup reads only the segment header and the trailer, and a reader adds the table. If these are corrupt, the blocks
//! are found by their own headers, so corruption never costs more than the blocks that it hits.

use eventstream_core::frame::{FLAG_ID, LENGTH_BYTES};

use super::super::topics::BlockTopics;
use super::body::BODY_BYTES_MAX;

pub(crate) const BLOCK_HEADER_BYTES: usize = 8 + 6 * 8 + 3 * 4 + BlockTopics::BYTES + 4;
pub(crate) const BLOCK_MAGIC: [u8; 8] = *b"esc-blk\n";
pub(crate) const TRAILER_MAGIC: [u8; 8] = *b"esc-end\n";

/// The optional fields that occur in a set of records. Startup skips the records that lack the field it needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents(pub(crate) u32);

/// The bit for [`BlockHeader::is_opaque`], which is stored with the contents.
const OPAQUE: u32 = 2;

impl Contents {
    /// Event ids.
    pub const IDS: Self = Self(FLAG_ID as u32);
    /// References to dead letters, which replayed events have.
    pub const REFERENCES: Self = Self(1);
    pub(crate) const UNKNOWN: Self = Self(u32::MAX);

    /// Adds the fields of a record. `frame` includes its length prefix.
    #[inline]
    pub(crate) fn add(&mut self, frame: &[u8], has_reference: bool) {
        self.0 |= u32::from(frame.get(LENGTH_BYTES).map_or(0, |flags| flags & FLAG_ID)) | u32::from(has_reference);
    }

    pub(crate) const fn includes(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// Describes a block of records with consecutive offsets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BlockHeader {
    pub first_offset: u64,
    pub next_offset: u64,
    pub first_time_ns: u64,
    pub earliest_ns: u64,
    pub latest_ns: u64,
    pub body_bytes: u64,
    pub filter_bytes: u32,
    pub body_checksum: u32,
    pub epoch: u32,
    pub contents: Contents,
    /// Whether the body is compressed, and has only binary payloads. Closing its segment need not even decode it.
    pub is_opaque: bool,
    pub topics: BlockTopics,
}

impl BlockHeader {
    pub const fn record_count(&self) -> u64 {
        self.next_offset - self.first_offset
    }

    /// Returns the size of the block with its header and its filter.
    pub const fn block_bytes(&self) -> u64 {
        BLOCK_HEADER_BYTES as u64 + self.body_bytes + self.filter_bytes as u64
    }

    /// Returns a header that summarizes this block and a later one. It has no valid body.
    pub fn followed_by(self, next: &Self) -> Self {
        Self {
            next_offset: next.next_offset,
            earliest_ns: self.earliest_ns.min(next.earliest_ns),
            latest_ns: self.latest_ns.max(next.latest_ns),
            contents: Contents(self.contents.0 | next.contents.0),
            is_opaque: false,
            topics: self.topics.union(&next.topics),
            ..self
        }
    }

    pub fn with_body(self, body: &[u8]) -> Self {
        Self { body_bytes: body.len() as u64, filter_bytes: 0, body_checksum: crc32c::crc32c(body), ..self }
    }

    pub fn has_body(&self, body: &[u8]) -> bool {
        body.len() as u64 == self.body_bytes && crc32c::crc32c(body) == self.body_checksum
    }

    pub fn encode(&self, magic: [u8; 8], salt: u32) -> Vec<u8> {
        let Self { first_offset, next_offset, first_time_ns, earliest_ns, latest_ns, body_bytes, .. } = *self;
        let mut bytes = magic.to_vec();
        let words = [
            first_offset,
            next_offset,
            first_time_ns,
            earliest_ns,
            latest_ns,
            u64::from(self.filter_bytes) << 32 | body_bytes,
        ];
        bytes.extend(words.into_iter().flat_map(u64::to_be_bytes));
        let contents = self.contents.0 | if self.is_opaque { OPAQUE } else { 0 };
        bytes.extend([self.body_checksum, self.epoch, contents].into_iter().flat_map(u32::to_be_bytes));
        bytes.extend(self.topics.0);
        bytes.extend(crc32c::crc32c_append(salt, &bytes).to_be_bytes());
        bytes
    }

    /// Splits a block whose checksums have been verified into its header and its body.
    pub fn split(block: &[u8], salt: u32) -> Option<(Self, &[u8])> {
        let header = Self::decode(block, BLOCK_MAGIC, salt)?;
        Some((header, block[BLOCK_HEADER_BYTES..].get(..header.body_bytes as usize)?))
    }

    /// Decodes the header at the start of `bytes`. Returns `None` if it is truncated or corrupt.
    pub fn decode(bytes: &[u8], magic: [u8; 8], salt: u32) -> Option<Self> {
        let (checked, checksum) = bytes.first_chunk::<BLOCK_HEADER_BYTES>()?.split_last_chunk()?;
        let fields = checked.strip_prefix(&magic)?;
        if crc32c::crc32c_append(salt, checked) != u32::from_be_bytes(*checksum) {
            return None;
        }
        let (words, rest) = fields.split_at(6 * 8);
        let (halves, topics) = rest.split_last_chunk()?;
        let [first_offset, next_offset, first_time_ns, earliest_ns, latest_ns, sizes] =
            std::array::from_fn(|index| u64::from_be_bytes(words.as_chunks().0[index]));
        let [body_checksum, epoch, contents] =
            std::array::from_fn(|index| u32::from_be_bytes(halves.as_chunks().0[index]));
        let (filter_bytes, body_bytes) = ((sizes >> 32) as u32, u64::from(sizes as u32));
        (first_offset < next_offset && (magic != BLOCK_MAGIC || body_bytes.max(filter_bytes.into()) <= BODY_BYTES_MAX))
            .then_some(Self {
                first_offset,
                next_offset,
                first_time_ns,
                earliest_ns,
                latest_ns,
                filter_bytes,
                body_bytes,
                body_checksum,
                epoch,
                contents: Contents(contents & !OPAQUE),
                is_opaque: contents & OPAQUE != 0,
                topics: BlockTopics(*topics),
            })
    }
}
