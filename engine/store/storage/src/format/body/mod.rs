//! The body of a block: six lists, which `eventstream_record::columns` packs together with the columns of the payloads.
//!
//! ```text
//!   templates   for each distinct combination: class, kind, reason, flags, the frame's header, and the topic
//!   keys        for each record: the index of its template; empty if there is only one
//!   lengths     for each payload that is not in the columns: its size
//!   times       for each run of records with the same time: the difference from the previous time, and its length
//!   extras      for each record that has them: the size and bytes of the record's optional fields, the event id, and
//!               the difference from the previous sent time
//!   payloads    the payloads that are not in the columns, concatenated
//! ```
//!
//! From version 6 on, `payloads` can be empty, and followed by lists that replace it: one with a byte for each template,
//! which is the number of its *frame*, and then each frame with the payloads of its templates, in the order of the rows.
//!
//! Numbers are LEB128, and differences are zigzag-encoded. Offsets are implicit. Records have no checksums of their own,
//! because the block header has one for the whole body. Zeros pad the body to a multiple of 8 bytes.
//!
//! Before version 5, `keys` is never empty, and `times` has only a difference for each record. Version 3 has neither
//! columns nor padding.

mod decoder;
mod encoder;
mod templates;
mod whole;

use std::ops::Range;

use eventstream_record::columns::{JSON_BYTES_MAX, ROWS_MAX};

pub(crate) use self::decoder::BlockDecoder;
pub(crate) use self::encoder::BlockEncoder;
pub(crate) use self::whole::is_text;
use super::record::{CLASS_AT, PREFIX_BYTES, RECORD_BYTES_MAX, RECORD_BYTES_MIN, RecordView};

/// Number of records at which a block is full. Larger blocks compress slightly better, but need more memory in each
/// reader, make seeks slower, and lose more records to corruption.
pub(crate) const BLOCK_RECORDS_FULL: u64 = 8192;
/// Size of the records, without the payloads in columns, at which a block is full.
const ENVELOPE_BYTES_FULL: usize = 1 << 20;
/// Maximum total size of a block's records, and thus of each of its lists. It allows merging with a full block.
const DECODED_BYTES_MAX: usize = JSON_BYTES_MAX + 3 * ENVELOPE_BYTES_FULL + RECORD_BYTES_MAX;
/// Maximum size of a body. It allows for data that grows when it is encoded.
pub(crate) const BODY_BYTES_MAX: u64 = 2 * DECODED_BYTES_MAX as u64;
/// Maximum number of records in a block.
pub(crate) const BLOCK_RECORDS_MAX: u64 = ROWS_MAX as u64;

const ID_BYTES: usize = 16;
/// Size of the class, kind, reason and flags at the start of a template.
const CODES_BYTES: usize = RECORD_BYTES_MIN - CLASS_AT;

/// The parts of a record that are in the list of extras.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Extras<'a> {
    optional: &'a [u8],
    id: &'a [u8],
    sent_ns: Option<u64>,
}

/// The uncompressed lists of one block.
#[derive(Default)]
struct Lists {
    templates: Vec<u8>,
    keys: Vec<u8>,
    lengths: Vec<u8>,
    times: Vec<u8>,
    extras: Vec<u8>,
    payloads: Vec<u8>,
}

impl Lists {
    const COUNT: usize = 6;
    const TEMPLATES: usize = 0;
    const KEYS: usize = 1;
    const LENGTHS: usize = 2;
    const TIMES: usize = 3;
    const EXTRAS: usize = 4;
    const PAYLOADS: usize = 5;
    const PLACEMENT: usize = 6;
    const FIRST_FRAME: usize = 7;

    /// Returns the lists in the order in which they are stored.
    fn all(&mut self) -> [&mut Vec<u8>; Self::COUNT] {
        [&mut self.templates, &mut self.keys, &mut self.lengths, &mut self.times, &mut self.extras, &mut self.payloads]
    }
}

/// A list of encoded records that have already been verified. Their checksums are zero.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Records {
    pub bytes: Vec<u8>,
    pub ranges: Vec<Range<usize>>,
}

impl Records {
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.ranges.clear();
    }

    pub fn push(&mut self, record: &[u8]) {
        self.push_with(|bytes| bytes.extend_from_slice(record));
    }

    /// Adds the record that `write` appends.
    #[inline]
    pub fn push_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.bytes.len();
        write(&mut self.bytes);
        self.bytes[start + 4..start + PREFIX_BYTES].fill(0);
        self.ranges.push(start..self.bytes.len());
    }

    #[inline]
    pub fn get(&self, index: usize) -> Option<RecordView<'_>> {
        RecordView::parse(&self.bytes[self.ranges.get(index)?.clone()])
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.ranges.iter().map(|range| &self.bytes[range.clone()])
    }

    pub fn buffer_bytes(&self) -> usize {
        self.bytes.capacity() + size_of::<Range<usize>>() * self.ranges.capacity()
    }
}
