//! Decompresses a block in steps, so that a search does only the work that it needs. A *row* is the index of a record
//! within its block.

use std::ops::Range;

use eventstream_core::frame::{FLAG_ID, FLAG_TIME, HEADER_BYTES, LENGTH_BYTES, Shape};
use eventstream_record::columns::{ColumnReader, Cursor};
use zstd::bulk::Decompressor;
use zstd::zstd_safe::{find_frame_compressed_size, get_frame_content_size};

use super::{BLOCK_RECORDS_MAX, CODES_BYTES, DECODED_BYTES_MAX, ID_BYTES, Lists, Records};
use crate::format::block::BlockHeader;
use crate::format::record::{CLASS_AT, PREFIX_BYTES, RECORD_ALIGN, RECORD_BYTES_MIN};

/// The parts of a record that are in the list of extras.
struct Extras {
    optional: Range<usize>,
    id: Range<usize>,
    sent_ns: Option<u64>,
}

/// Each method that returns `None` has found the block to be corrupt or malformed.
#[derive(Default)]
pub(crate) struct BlockDecoder {
    zstd: Decompressor<'static>,
    header: BlockHeader,
    /// The compressed body. Fill it before calling [`open`](Self::open).
    pub body: Vec<u8>,
    /// The location of each list in the body, until it has been decompressed.
    frames: [Option<Range<usize>>; Lists::COUNT],
    lists: Lists,
    pub columns: ColumnReader,
    templates: Vec<Range<usize>>,
    /// For each row, the index of its template and its time.
    rows: Vec<(u32, u64)>,
    /// For each row, the location of its payload if that is not in the columns.
    payloads: Vec<Range<u32>>,
}

impl BlockDecoder {
    /// Returns the approximate size of the decoder's buffers.
    pub fn buffer_bytes(&self) -> usize {
        /// Size of two zstd decompression contexts, rounded up.
        const CONTEXT_BYTES: usize = 320 << 10;
        let Lists { templates, keys, lengths, times, extras, payloads } = &self.lists;
        let buffers = [&self.body, templates, keys, lengths, times, extras, payloads].map(Vec::capacity);
        let rows = 16 * self.rows.capacity() + 8 * self.payloads.capacity();
        CONTEXT_BYTES + buffers.into_iter().sum::<usize>() + rows + self.columns.buffer_bytes()
    }

    /// Verifies the body's checksum, and decompresses the topics.
    pub fn open(&mut self, header: &BlockHeader) -> Option<()> {
        (header.has_body(&self.body) && header.record_count() <= BLOCK_RECORDS_MAX).then_some(())?;
        self.header = *header;
        let mut start = 0;
        for frame in &mut self.frames {
            let end = start + find_frame_compressed_size(self.body.get(start..)?).ok()?;
            *frame = Some(std::mem::replace(&mut start, end)..end);
        }
        self.columns.open(self.body.get(start..)?, header.record_count() as usize)?;
        self.decompress(Lists::TEMPLATES)?;
        self.templates.clear();
        self.rows.clear();
        self.payloads.clear();
        let mut cursor = Cursor::new(&self.lists.templates);
        while !cursor.is_at_end() && self.templates.len() < self.row_count() {
            let fixed = cursor.take(CODES_BYTES + HEADER_BYTES)?;
            let shape = Shape::from_header(*self.lists.templates[fixed.clone()].last_chunk()?);
            self.templates.push(fixed.start..cursor.take(shape.topic_length().into())?.end);
        }
        Some(())
    }

    fn decompress(&mut self, index: usize) -> Option<()> {
        let Some(frame) = self.frames[index].take() else { return Some(()) };
        let (frame, list) = (&self.body[frame], self.lists.all().into_iter().nth(index)?);
        let bytes = get_frame_content_size(frame).ok()?.filter(|bytes| *bytes <= DECODED_BYTES_MAX as u64)?;
        list.clear();
        list.reserve(bytes as usize);
        self.zstd.decompress_to_buffer(frame, list).ok().map(drop)
    }

    fn row_count(&self) -> usize {
        self.header.record_count() as usize
    }

    /// Returns the topic of each template.
    pub fn topics(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.templates.len()).map(|key| self.topic(key))
    }

    #[inline(always)]
    pub fn topic(&self, key: usize) -> &[u8] {
        let template = &self.templates[key];
        &self.lists.templates[template.start + CODES_BYTES + HEADER_BYTES..template.end]
    }

    /// Prepares [`row`](Self::row).
    pub fn load_rows(&mut self) -> Option<()> {
        if !self.rows.is_empty() {
            return Some(());
        }
        self.decompress(Lists::KEYS).and_then(|()| self.decompress(Lists::TIMES))?;
        let (mut keys, mut times, mut time_ns) = (Cursor::new(&self.lists.keys), Cursor::new(&self.lists.times), 0);
        self.rows.resize(self.row_count(), (0, 0));
        for row in &mut self.rows {
            let key = keys.number().filter(|key| *key < self.templates.len() as u64)?;
            *row = (key as u32, add_difference(&mut times, &mut time_ns)?);
        }
        Some(())
    }

    /// Returns the index of a row's template, and the row's time.
    #[inline(always)]
    pub fn row(&self, row: u32) -> (usize, u64) {
        let (key, time_ns) = self.rows[row as usize];
        (key as usize, time_ns)
    }

    /// Returns the payloads that are not in the columns, concatenated.
    pub fn whole_payloads(&mut self) -> Option<&[u8]> {
        self.decompress(Lists::PAYLOADS)?;
        Some(&self.lists.payloads)
    }

    /// Prepares [`payload`](Self::payload) for those of `rows` that are not in the columns.
    pub fn load_whole(&mut self, rows: &[u32]) -> Option<()> {
        if !self.payloads.is_empty() || rows.iter().all(|row| self.columns.is_split(*row)) {
            return Some(());
        }
        self.decompress(Lists::LENGTHS).and_then(|()| self.decompress(Lists::PAYLOADS))?;
        let (mut lengths, mut payloads) = (Cursor::new(&self.lists.lengths), Cursor::new(&self.lists.payloads));
        for row in 0..self.row_count() as u32 {
            let payload = payloads.take(if self.columns.is_split(row) { 0 } else { lengths.number()? as usize })?;
            self.payloads.push(payload.start as u32..payload.end as u32);
        }
        Some(())
    }

    /// Prepares [`payload`](Self::payload) for `rows`, which must be in ascending order.
    pub fn load_payloads(&mut self, rows: &[u32]) -> Option<()> {
        self.load_whole(rows).and_then(|()| self.columns.print(rows))
    }

    #[inline(always)]
    pub fn payload(&self, row: u32) -> &[u8] {
        if self.columns.is_split(row) {
            return self.columns.payload(row);
        }
        let payload = &self.payloads[row as usize];
        &self.lists.payloads[payload.start as usize..payload.end as usize]
    }

    /// Appends the records of `rows`, which must be in ascending order.
    pub fn append(&mut self, rows: &[u32], out: &mut Records) -> Option<()> {
        self.load_rows().and_then(|()| self.load_payloads(rows)).and_then(|()| self.decompress(Lists::EXTRAS))?;
        let (mut cursor, mut sent_ns, mut next_row) = (Cursor::new(&self.lists.extras), 0, 0);
        let mut read_extras = |row| {
            let template = &self.lists.templates[self.templates[self.row(row).0].start..];
            let (record_flags, frame_flags) = (template[CODES_BYTES - 1], template[CODES_BYTES]);
            let optional_bytes = if record_flags == 0 { 0 } else { cursor.number()? as usize };
            Some(Extras {
                optional: cursor.take(optional_bytes)?,
                id: cursor.take(if frame_flags & FLAG_ID == 0 { 0 } else { ID_BYTES })?,
                sent_ns: if frame_flags & FLAG_TIME == 0 {
                    None
                } else {
                    Some(add_difference(&mut cursor, &mut sent_ns)?)
                },
            })
        };
        let bytes_max = out.bytes.len() + DECODED_BYTES_MAX;
        for &row in rows {
            (std::mem::replace(&mut next_row, row + 1)..row).try_for_each(|skipped| read_extras(skipped).map(drop))?;
            self.append_record(row, read_extras(row)?, out);
            (out.bytes.len() <= bytes_max).then_some(())?;
        }
        Some(())
    }

    /// Replaces the contents of `out` with all records of the block.
    pub fn decode(&mut self, header: &BlockHeader, out: &mut Records) -> Option<()> {
        out.clear();
        self.open(header)?;
        self.append(&Vec::from_iter(0..self.row_count() as u32), out)
    }

    /// Rebuilds a record as a plain segment stores it, except that its checksum is zero.
    #[inline(always)]
    fn append_record(&self, row: u32, Extras { optional, id, sent_ns }: Extras, out: &mut Records) {
        let ((key, time_ns), payload) = (self.row(row), self.payload(row));
        let (codes, rest) = self.lists.templates[self.templates[key].clone()].split_at(CODES_BYTES);
        let (frame_header, topic) = rest.split_at(HEADER_BYTES);
        let frame_bytes = rest.len() + id.len() + sent_ns.map_or(0, |_| 8) + payload.len();
        let bytes = (RECORD_BYTES_MIN + optional.len() + LENGTH_BYTES + frame_bytes).next_multiple_of(RECORD_ALIGN);
        let mut head = [0; RECORD_BYTES_MIN];
        head[..4].copy_from_slice(&((bytes - PREFIX_BYTES) as u32).to_be_bytes());
        head[8..16].copy_from_slice(&(self.header.first_offset + u64::from(row)).to_be_bytes());
        head[16..24].copy_from_slice(&time_ns.to_be_bytes());
        head[24..CLASS_AT].copy_from_slice(&self.header.epoch.to_be_bytes());
        head[CLASS_AT..].copy_from_slice(codes);
        let (start, buffer) = (out.bytes.len(), &mut out.bytes);
        buffer.reserve(bytes + RECORD_ALIGN);
        buffer.extend_from_slice(&head);
        if !optional.is_empty() {
            buffer.extend_from_slice(&self.lists.extras[optional]);
        }
        buffer.extend_from_slice(&(frame_bytes as u32).to_be_bytes());
        buffer.extend_from_slice(frame_header);
        if !id.is_empty() {
            buffer.extend_from_slice(&self.lists.extras[id]);
        }
        if let Some(sent_ns) = sent_ns {
            buffer.extend_from_slice(&sent_ns.to_be_bytes());
        }
        buffer.extend_from_slice(topic);
        buffer.extend_from_slice(payload);
        // A fixed-size write is faster than one of the exact padding.
        buffer.extend_from_slice(&[0; RECORD_ALIGN]);
        buffer.truncate(start + bytes);
        out.ranges.push(start..start + bytes);
    }
}

/// Reads a difference, adds it to `last`, and returns the sum.
#[inline(always)]
fn add_difference(cursor: &mut Cursor<'_>, last: &mut u64) -> Option<u64> {
    let number = cursor.number()?;
    *last = last.wrapping_add(number >> 1 ^ (number & 1).wrapping_neg());
    Some(*last)
}
