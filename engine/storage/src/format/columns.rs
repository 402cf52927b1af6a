//! The body of a block: its records, split into columns that are each compressed as one zstd frame.
//!
//! ```text
//!   templates   for each distinct combination: class, kind, reason, flags, the frame's header, and the topic
//!   keys        for each record: the index of its template
//!   lengths     for each record: the size of its payload
//!   times       for each record: the difference from the previous record's time
//!   extras      for each record that has them: the size and bytes of the record's optional fields, the event id, and
//!               the difference from the previous sent time
//!   payloads    the payloads, concatenated
//! ```
//!
//! Numbers are LEB128, and differences are zigzag-encoded. Offsets are implicit. Records have no checksums of their
//! own, because the block header has one for the whole body.

use std::collections::HashMap;
use std::io;
use std::ops::Range;

use eventstream_core::frame::{FLAG_ID, FLAG_TIME, HEADER_BYTES, LENGTH_BYTES, Shape};
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{find_frame_compressed_size, get_frame_content_size};

use super::block::BlockHeader;
use super::record::{CLASS_AT, PREFIX_BYTES, RECORD_ALIGN, RECORD_BYTES_MAX, RECORD_BYTES_MIN, RecordView};

/// Total payload size at which a block is full. Larger blocks compress slightly better, but make seeks slower and lose
/// more records to corruption.
const PAYLOAD_BYTES_FULL: usize = 256 << 10;
/// Total record size at which a block is full, which bounds a reader's memory if the payloads are tiny.
const RECORD_BYTES_FULL: usize = 1 << 20;
const COLUMN_BYTES_MAX: u64 = (RECORD_BYTES_FULL + RECORD_BYTES_MAX) as u64;
const ZSTD_LEVEL: i32 = 1;

const ID_BYTES: usize = 16;
/// Size of the class, kind, reason and flags at the start of a template.
const CODES_BYTES: usize = RECORD_BYTES_MIN - CLASS_AT;

/// The uncompressed columns of one block.
#[derive(Default)]
struct Columns {
    templates: Vec<u8>,
    keys: Vec<u8>,
    lengths: Vec<u8>,
    times: Vec<u8>,
    extras: Vec<u8>,
    payloads: Vec<u8>,
}

impl Columns {
    const COUNT: usize = 6;

    /// Returns the columns in the order in which they are stored.
    fn all(&mut self) -> [&mut Vec<u8>; Self::COUNT] {
        [&mut self.templates, &mut self.keys, &mut self.lengths, &mut self.times, &mut self.extras, &mut self.payloads]
    }
}

/// Collects records with consecutive offsets, and compresses them as a block.
pub(crate) struct BlockEncoder {
    zstd: Compressor<'static>,
    columns: Columns,
    header: Option<BlockHeader>,
    keys: HashMap<Vec<u8>, u64>,
    template: Vec<u8>,
    record_bytes: usize,
    last_time_ns: u64,
    last_sent_ns: u64,
}

impl BlockEncoder {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            zstd: Compressor::new(ZSTD_LEVEL)?,
            columns: Columns::default(),
            header: None,
            keys: HashMap::new(),
            template: Vec::new(),
            record_bytes: 0,
            last_time_ns: 0,
            last_sent_ns: 0,
        })
    }

    /// Adds an encoded record. Returns `None` if it does not contain a well-formed frame.
    pub fn push(&mut self, bytes: &[u8]) -> Option<()> {
        let record = RecordView::parse(bytes)?;
        let (frame_header, event) = (record.frame.get(LENGTH_BYTES..)?.first_chunk()?, record.event());
        let (topic, payload) = (event.topic_bytes(), event.payload());
        if LENGTH_BYTES + Shape::from_header(*frame_header).payload_start() > record.frame.len() {
            return None;
        }
        let (first_offset, epoch, time_ns) = (record.offset, record.epoch, record.time_ns);
        let header = self.header.get_or_insert_with(|| BlockHeader {
            first_offset,
            epoch,
            first_time_ns: time_ns,
            earliest_ns: time_ns,
            ..BlockHeader::default()
        });
        header.next_offset = record.offset + 1;
        (header.earliest_ns, header.latest_ns) = (header.earliest_ns.min(time_ns), header.latest_ns.max(time_ns));
        header.contents.add(record.frame, record.reference.is_some());

        let Columns { templates, keys, lengths, times, extras, payloads } = &mut self.columns;
        self.template.clear();
        for part in [&bytes[CLASS_AT..RECORD_BYTES_MIN], frame_header, topic] {
            self.template.extend_from_slice(part);
        }
        let key = self.keys.get(&self.template).copied().unwrap_or_else(|| {
            let key = self.keys.len() as u64;
            self.keys.insert(self.template.clone(), key);
            templates.extend_from_slice(&self.template);
            header.topics.add(topic);
            key
        });
        put_number(keys, key);
        put_number(lengths, payload.len() as u64);
        put_difference(times, &mut self.last_time_ns, time_ns);
        let optional = &bytes[RECORD_BYTES_MIN..bytes.len() - record.frame.len().next_multiple_of(RECORD_ALIGN)];
        if !optional.is_empty() {
            put_number(extras, optional.len() as u64);
            extras.extend_from_slice(optional);
        }
        if let Some(id) = event.id() {
            extras.extend_from_slice(&id);
        }
        if let Some(sent_ns) = event.sent_time_ns() {
            put_difference(extras, &mut self.last_sent_ns, sent_ns);
        }
        payloads.extend_from_slice(payload);
        self.record_bytes += bytes.len();
        Some(())
    }

    pub fn is_full(&self) -> bool {
        self.columns.payloads.len() >= PAYLOAD_BYTES_FULL || self.record_bytes >= RECORD_BYTES_FULL
    }

    /// Returns the header and body of the block, and starts a new block. Returns `None` if there are no records.
    pub fn finish(&mut self) -> io::Result<Option<(BlockHeader, Vec<u8>)>> {
        let Some(header) = self.header.take() else { return Ok(None) };
        let mut body = Vec::new();
        for column in self.columns.all() {
            body.extend_from_slice(&self.zstd.compress(column)?);
            column.clear();
        }
        self.keys.clear();
        (self.record_bytes, self.last_time_ns, self.last_sent_ns) = (0, 0, 0);
        Ok(Some((header.with_body(&body), body)))
    }
}

/// One record of a decoded block. The ranges refer to the decoder's columns.
pub(crate) struct Row {
    pub offset: u64,
    pub time_ns: u64,
    /// Index of the record's topic in [`BlockDecoder::topics`].
    pub key: usize,
    pub payload: Range<usize>,
    optional: Range<usize>,
    id: Range<usize>,
    sent_ns: Option<u64>,
}

/// Decompresses a block in steps, so that a search can stop as soon as the block cannot match. Each step returns `None`
/// if the block is malformed.
#[derive(Default)]
pub(crate) struct BlockDecoder {
    zstd: Decompressor<'static>,
    header: BlockHeader,
    /// The compressed body. Fill it before calling [`open`](Self::open).
    pub body: Vec<u8>,
    frames: [Range<usize>; Columns::COUNT],
    columns: Columns,
    templates: Vec<Range<usize>>,
}

impl BlockDecoder {
    /// Returns the approximate size of the decoder's buffers.
    pub fn buffer_bytes(&self) -> usize {
        /// Size of a zstd decompression context, rounded up.
        const CONTEXT_BYTES: usize = 160 << 10;
        let Columns { templates, keys, lengths, times, extras, payloads } = &self.columns;
        let buffers = [&self.body, templates, keys, lengths, times, extras, payloads];
        CONTEXT_BYTES + buffers.into_iter().map(Vec::capacity).sum::<usize>()
    }

    /// Verifies the body's checksum and locates its columns.
    pub fn open(&mut self, header: &BlockHeader) -> Option<()> {
        header.has_body(&self.body).then_some(())?;
        self.header = *header;
        let mut start = 0;
        for frame in &mut self.frames {
            *frame = start..start + find_frame_compressed_size(self.body.get(start..)?).ok()?;
            start = frame.end;
        }
        Some(())
    }

    fn decompress(&mut self, columns: Range<usize>) -> Option<()> {
        for (column, frame) in self.columns.all()[columns.clone()].iter_mut().zip(&self.frames[columns]) {
            let frame = &self.body[frame.clone()];
            let bytes = get_frame_content_size(frame).ok()?.filter(|bytes| *bytes <= COLUMN_BYTES_MAX)?;
            column.clear();
            column.reserve(bytes as usize);
            self.zstd.decompress_to_buffer(frame, &mut **column).ok()?;
        }
        Some(())
    }

    /// Decompresses the templates, and returns the topic of each.
    pub fn topics(&mut self) -> Option<impl Iterator<Item = &[u8]>> {
        self.decompress(0..1)?;
        self.templates.clear();
        let column = &self.columns.templates;
        let mut cursor = ColumnCursor::new(column);
        while cursor.position < column.len() {
            let fixed = cursor.take(CODES_BYTES + HEADER_BYTES)?;
            let shape = Shape::from_header(*column[fixed.clone()].last_chunk()?);
            self.templates.push(fixed.start..cursor.take(shape.topic_length().into())?.end);
        }
        Some(self.templates.iter().map(|template| &column[template.start + CODES_BYTES + HEADER_BYTES..template.end]))
    }

    /// Decompresses the payloads and returns them, concatenated.
    pub fn payloads(&mut self) -> Option<&[u8]> {
        self.decompress(Columns::COUNT - 1..Columns::COUNT)?;
        Some(&self.columns.payloads)
    }

    /// Appends the records for which `selects` returns `true` to `out`. It is called with each row, in order, and the
    /// concatenated payloads. Call [`topics`](Self::topics) and [`payloads`](Self::payloads) first.
    pub fn select(&mut self, out: &mut Records, mut selects: impl FnMut(&Row, &[u8]) -> bool) -> Option<()> {
        self.decompress(1..Columns::COUNT - 1)?;
        let Columns { templates, keys, lengths, times, extras, payloads } = &self.columns;
        let [mut keys, mut lengths, mut times, mut extras, mut payload_cursor] =
            [keys, lengths, times, extras, payloads].map(|column| ColumnCursor::new(column));
        for offset in self.header.first_offset..self.header.next_offset {
            let key = keys.number()? as usize;
            let template = &templates[self.templates.get(key)?.clone()];
            let (record_flags, frame_flags) = (template[CODES_BYTES - 1], template[CODES_BYTES]);
            let optional_bytes = if record_flags == 0 { 0 } else { extras.number()? as usize };
            let row = Row {
                offset,
                time_ns: times.difference()?,
                key,
                payload: payload_cursor.take(lengths.number()? as usize)?,
                optional: extras.take(optional_bytes)?,
                id: extras.take(if frame_flags & FLAG_ID == 0 { 0 } else { ID_BYTES })?,
                sent_ns: if frame_flags & FLAG_TIME == 0 { None } else { Some(extras.difference()?) },
            };
            if selects(&row, payloads) {
                self.append(out, template, row);
            }
        }
        Some(())
    }

    /// Replaces the contents of `out` with all records of the block.
    pub fn decode(&mut self, header: &BlockHeader, out: &mut Records) -> Option<()> {
        out.clear();
        self.open(header)?;
        self.topics().map(drop)?;
        self.payloads()?;
        self.select(out, |_, _| true)
    }

    /// Rebuilds a record as a plain segment stores it, except that its checksum is zero.
    #[inline(always)]
    fn append(&self, out: &mut Records, template: &[u8], row: Row) {
        let (codes, rest) = template.split_at(CODES_BYTES);
        let (frame_header, topic) = rest.split_at(HEADER_BYTES);
        let frame_bytes = rest.len() + row.id.len() + row.sent_ns.map_or(0, |_| 8) + row.payload.len();
        let bytes = (RECORD_BYTES_MIN + row.optional.len() + LENGTH_BYTES + frame_bytes).next_multiple_of(RECORD_ALIGN);
        let mut head = [0; RECORD_BYTES_MIN];
        head[..4].copy_from_slice(&((bytes - PREFIX_BYTES) as u32).to_be_bytes());
        head[8..16].copy_from_slice(&row.offset.to_be_bytes());
        head[16..24].copy_from_slice(&row.time_ns.to_be_bytes());
        head[24..CLASS_AT].copy_from_slice(&self.header.epoch.to_be_bytes());
        head[CLASS_AT..].copy_from_slice(codes);
        let (start, buffer) = (out.bytes.len(), &mut out.bytes);
        buffer.reserve(bytes + RECORD_ALIGN);
        buffer.extend_from_slice(&head);
        if !row.optional.is_empty() {
            buffer.extend_from_slice(&self.columns.extras[row.optional]);
        }
        buffer.extend_from_slice(&(frame_bytes as u32).to_be_bytes());
        buffer.extend_from_slice(frame_header);
        if !row.id.is_empty() {
            buffer.extend_from_slice(&self.columns.extras[row.id]);
        }
        if let Some(sent_ns) = row.sent_ns {
            buffer.extend_from_slice(&sent_ns.to_be_bytes());
        }
        buffer.extend_from_slice(topic);
        buffer.extend_from_slice(&self.columns.payloads[row.payload]);
        // A fixed-size write is faster than one of the exact padding.
        buffer.extend_from_slice(&[0; RECORD_ALIGN]);
        buffer.truncate(start + bytes);
        out.ranges.push(start..start + bytes);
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
        let start = self.bytes.len();
        self.bytes.extend_from_slice(record);
        self.bytes[start + 4..start + PREFIX_BYTES].fill(0);
        self.ranges.push(start..self.bytes.len());
    }

    #[inline]
    pub fn get(&self, index: usize) -> Option<RecordView<'_>> {
        RecordView::parse(&self.bytes[self.ranges.get(index)?.clone()])
    }
}

fn put_number(column: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        column.push(number as u8 | 0x80);
        number >>= 7;
    }
    column.push(number as u8);
}

fn put_difference(column: &mut Vec<u8>, last: &mut u64, value: u64) {
    let difference = value.wrapping_sub(std::mem::replace(last, value)) as i64;
    put_number(column, (difference << 1 ^ difference >> 63) as u64);
}

/// Reads the values of one column in order.
struct ColumnCursor<'c> {
    column: &'c [u8],
    position: usize,
    /// The value to which the next difference applies.
    last: u64,
}

impl<'c> ColumnCursor<'c> {
    const fn new(column: &'c [u8]) -> Self {
        Self { column, position: 0, last: 0 }
    }

    #[inline(always)]
    fn take(&mut self, bytes: usize) -> Option<Range<usize>> {
        let end = self.position.checked_add(bytes).filter(|end| *end <= self.column.len())?;
        Some(std::mem::replace(&mut self.position, end)..end)
    }

    #[inline(always)]
    fn number(&mut self) -> Option<u64> {
        let (mut number, mut shift) = (0, 0);
        loop {
            let byte = *self.column.get(self.position)?;
            self.position += 1;
            number |= u64::from(byte & 0x7f).checked_shl(shift)?;
            if byte < 0x80 {
                return Some(number);
            }
            shift += 7;
        }
    }

    #[inline(always)]
    fn difference(&mut self) -> Option<u64> {
        let number = self.number()?;
        self.last = self.last.wrapping_add(number >> 1 ^ (number & 1).wrapping_neg());
        Some(self.last)
    }
}
