//! Decompresses a block in steps, so that a search does only the work that it needs. A *row* is the index of a record
//! within its block.

use std::ops::Range;

use eventstream_core::frame::{FLAG_ID, FLAG_TIME, HEADER_BYTES, LENGTH_BYTES, Shape};
use eventstream_record::columns::{BODY_VERSION, ColumnReader, Cursor, Digest, FilterBuilder, PartSource};
use eventstream_record::{Block, Matched, Matcher};

use super::whole::{self, Frames};
use super::{BLOCK_RECORDS_MAX, CODES_BYTES, DECODED_BYTES_MAX, Extras, ID_BYTES, Lists, Records};
use crate::format::block::BlockHeader;
use crate::format::record::{CLASS_AT, PREFIX_BYTES, RECORD_ALIGN, RECORD_BYTES_MIN};

/// Number of rows that are printed at a time, so that their text stays in the cache.
const PRINTED_ROWS: usize = 512;

/// Each method that returns `None` has found the block to be corrupt or malformed.
#[derive(Default)]
pub(crate) struct BlockDecoder {
    pub(super) header: BlockHeader,
    /// The compressed body. Fill it before calling [`open`](Self::open).
    pub body: Vec<u8>,
    is_loaded: [bool; Lists::COUNT],
    lists: Lists,
    pub columns: ColumnReader,
    templates: Vec<Range<usize>>,
    /// For each row, the index of its template. It is empty if there is only one.
    pub(super) keys: Vec<u32>,
    pub(super) times_ns: Vec<u64>,
    is_in_order: bool,
    /// For each row, the location of its payload if that is not in the columns.
    payloads: Vec<Range<u32>>,
    frames: Frames,
}

impl BlockDecoder {
    /// Returns the approximate size of the decoder's buffers.
    pub fn buffer_bytes(&self) -> usize {
        /// Size of a zstd decompression context, rounded up.
        const CONTEXT_BYTES: usize = 160 << 10;
        let Lists { templates, keys, lengths, times, extras, payloads } = &self.lists;
        let buffers = [&self.body, templates, keys, lengths, times, extras, payloads].map(Vec::capacity);
        let rows = 12 * self.times_ns.capacity() + 8 * self.payloads.capacity();
        CONTEXT_BYTES
            + buffers.into_iter().sum::<usize>()
            + rows
            + self.frames.buffer_bytes()
            + self.columns.buffer_bytes()
    }

    /// Verifies the body's checksum, and decompresses the topics.
    pub fn open(&mut self, header: &BlockHeader) -> Option<()> {
        header.has_body(&self.body).then_some(())?;
        self.open_verified(header, None)
    }

    /// Like [`open`](Self::open), for a body that has been verified, or for its head and a source of its parts.
    pub fn open_verified(&mut self, header: &BlockHeader, source: Option<PartSource>) -> Option<()> {
        (header.record_count() <= BLOCK_RECORDS_MAX).then_some(())?;
        (self.header, self.is_loaded) = (*header, Default::default());
        self.columns.open(&self.body, header.record_count() as usize, source)?;
        self.decompress(Lists::TEMPLATES)?;
        self.templates.clear();
        self.keys.clear();
        self.times_ns.clear();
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
        if std::mem::replace(&mut self.is_loaded[index], true) {
            return Some(());
        }
        self.columns.list(index, self.lists.all().into_iter().nth(index)?, DECODED_BYTES_MAX)
    }

    pub(super) fn row_count(&self) -> usize {
        self.header.record_count() as usize
    }

    pub(super) fn templates(&self) -> impl Iterator<Item = &[u8]> {
        self.templates.iter().map(|template| &self.lists.templates[template.clone()])
    }

    /// Returns the topic of each template.
    pub fn topics(&self) -> impl Iterator<Item = &[u8]> {
        self.templates().map(|template| &template[CODES_BYTES + HEADER_BYTES..])
    }

    /// Prepares [`row`](Self::row).
    pub fn load_rows(&mut self) -> Option<()> {
        self.load_keys().and_then(|()| self.load_times())
    }

    /// Prepares [`key`](Self::key).
    pub fn load_keys(&mut self) -> Option<()> {
        if !self.keys.is_empty() || self.templates.len() == 1 {
            return Some(());
        }
        self.decompress(Lists::KEYS)?;
        let row_count = self.row_count();
        if self.templates.len() <= 0x80 {
            // Each key is then a single byte.
            self.keys.extend(self.lists.keys.get(..row_count)?.iter().map(|key| u32::from(*key)));
        } else {
            let mut keys = Cursor::new(&self.lists.keys);
            self.keys.resize(row_count, 0);
            self.keys.iter_mut().try_for_each(|key| keys.number()?.try_into().ok().map(|number| *key = number))?;
        }
        ((self.keys.iter().fold(0, |highest, key| *key.max(&highest)) as usize) < self.templates.len()).then_some(())
    }

    fn load_times(&mut self) -> Option<()> {
        if !self.times_ns.is_empty() {
            return Some(());
        }
        self.decompress(Lists::TIMES)?;
        let (mut times, mut time_ns) = (Cursor::new(&self.lists.times), 0);
        let (row_count, has_runs) = (self.row_count(), self.body.first() == Some(&BODY_VERSION));
        self.is_in_order = true;
        while let left @ 1.. = row_count - self.times_ns.len() {
            let previous_ns = time_ns;
            self.is_in_order &= add_difference(&mut times, &mut time_ns)? >= previous_ns;
            let length = if has_runs { times.number().filter(|length| *length <= left as u64)? } else { 1 };
            self.times_ns.extend(std::iter::repeat_n(time_ns, length as usize));
        }
        Some(())
    }

    /// Returns the index of a row's template.
    #[inline(always)]
    pub fn key(&self, row: u32) -> usize {
        self.keys.get(row as usize).map_or(0, |key| *key as usize)
    }

    /// Returns the index of a row's template, and the row's time.
    #[inline(always)]
    pub fn row(&self, row: u32) -> (usize, u64) {
        (self.key(row), self.times_ns[row as usize])
    }

    /// Returns the payloads that are not in the columns, concatenated in any order.
    pub fn whole_payloads(&mut self) -> Option<&[u8]> {
        match self.has_whole_frames() {
            true => self.load_whole(&Vec::from_iter(0..self.row_count() as u32))?,
            false => self.decompress(Lists::PAYLOADS)?,
        }
        Some(&self.lists.payloads)
    }

    fn has_whole_frames(&self) -> bool {
        self.columns.list_count() > Lists::COUNT
    }

    /// Returns whether the block needs segment format 6.
    pub fn has_frames(&self) -> bool {
        self.has_whole_frames() || self.columns.has_frames()
    }

    /// Returns whether the payloads of a loaded block that are not in the columns are worth dividing into frames.
    pub fn suits_frames(&self) -> bool {
        whole::suits_frames(&self.lists.payloads, self.templates.len())
    }

    /// Prepares [`payload`](Self::payload) for those of `rows` that are not in the columns.
    pub fn load_whole(&mut self, rows: &[u32]) -> Option<()> {
        if self.columns.is_all_split() || rows.iter().all(|row| self.columns.is_split(*row)) {
            return Some(());
        }
        if self.payloads.is_empty() {
            self.locate_whole()?;
        }
        if self.has_whole_frames() {
            for &row in rows {
                if !self.columns.is_split(row) {
                    let key = self.key(row);
                    self.frames.load(&mut self.columns, key, &mut self.lists.payloads)?;
                }
            }
        }
        Some(())
    }

    /// Finds the payloads that are not in the columns. Unless they are in frames, they are loaded too.
    fn locate_whole(&mut self) -> Option<()> {
        self.decompress(Lists::LENGTHS).and_then(|()| self.decompress(Lists::PAYLOADS))?;
        let mut lengths = Cursor::new(&self.lists.lengths);
        let mut end = 0_u32;
        for row in 0..self.row_count() as u32 {
            let length = if self.columns.is_split(row) { 0 } else { lengths.number()?.try_into().ok()? };
            let start = end;
            end = start.checked_add(length)?;
            self.payloads.push(start..end);
        }
        if self.has_whole_frames() {
            self.load_keys()?;
            let bytes = self.frames.locate(&mut self.columns, &self.keys, &mut self.payloads)?;
            self.lists.payloads.resize(bytes, 0);
        }
        (end as usize <= self.lists.payloads.len()).then_some(())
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

    fn has_extras(&self) -> bool {
        self.templates().any(|template| flags(template) != (0, 0))
    }

    /// Returns the extras of each row, once they are decompressed. It stops early if they are malformed.
    #[inline(always)]
    pub(super) fn extras(&self) -> impl Iterator<Item = Extras<'_>> {
        let (list, mut sent_ns) = (&self.lists.extras[..], 0);
        let (mut cursor, has_any) = (Cursor::new(list), self.has_extras());
        (0..self.row_count() as u32).map_while(move |row| {
            if !has_any {
                return Some(Extras::default());
            }
            let (record_flags, frame_flags) = flags(&self.lists.templates[self.templates[self.row(row).0].start..]);
            let optional_bytes = if record_flags == 0 { 0 } else { cursor.number()? as usize };
            Some(Extras {
                optional: &list[cursor.take(optional_bytes)?],
                id: &list[cursor.take(if frame_flags & FLAG_ID == 0 { 0 } else { ID_BYTES })?],
                sent_ns: if frame_flags & FLAG_TIME == 0 {
                    None
                } else {
                    Some(add_difference(&mut cursor, &mut sent_ns)?)
                },
            })
        })
    }

    /// Decompresses everything but the columns.
    pub fn load_lists(&mut self) -> Option<()> {
        self.load_rows().and_then(|()| self.decompress(Lists::EXTRAS))?;
        if self.has_only_columns() {
            return Some(());
        }
        self.load_whole(&Vec::from_iter(0..self.row_count() as u32))?;
        (self.extras().count() == self.row_count()).then_some(())
    }

    /// Returns whether all payloads are in the columns, and no record has extras.
    pub(super) fn has_only_columns(&self) -> bool {
        self.columns.is_all_split() && !self.has_extras()
    }

    /// Returns the payloads of a loaded block that are not in the columns.
    fn each_whole(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.payloads.len() as u32).filter(|row| !self.columns.is_split(*row)).map(|row| self.payload(row))
    }

    /// Adds the records of a loaded block to a digest.
    pub fn add_to_digest(&mut self, digest: &mut Digest) -> Option<()> {
        self.add_lists_to_digest(digest);
        let row_count = self.row_count();
        digest.add_columns(&mut self.columns, row_count)
    }

    pub(super) fn add_lists_to_digest(&self, digest: &mut Digest) {
        let templates = Vec::from_iter(self.templates().map(Digest::hash));
        let extras = self.extras().take_while(|_| !self.lists.extras.is_empty()).filter(|it| *it != Extras::default());
        match templates[..] {
            [template] => digest.add_run(Lists::KEYS, template, self.row_count()),
            _ => digest.add(Lists::KEYS, self.keys.iter().map(|key| templates[*key as usize])),
        }
        digest.add_numbers(Lists::TIMES, &self.times_ns);
        digest.add(Lists::EXTRAS, extras.map(Digest::hash));
        digest.add(Lists::PAYLOADS, self.each_whole().map(Digest::hash));
    }

    /// Adds the payloads of a loaded block to a filter.
    pub fn add_to_filter(&mut self, filter: &mut FilterBuilder) -> Option<()> {
        self.each_whole().for_each(|payload| filter.add_payload(payload));
        filter.add_columns(&mut self.columns)
    }

    /// Passes the rows that `matcher` has selected to [`Matcher::accept_rows`].
    pub fn offer(&mut self, matcher: &mut Matcher, rows: &mut Vec<u32>, out: &mut Matched) -> Option<()> {
        if matcher.needs_topics(&self.columns) {
            self.load_keys()?;
        }
        self.load_times().and_then(|()| self.load_whole(rows))?;
        let Self { columns: reader, keys: topic_keys, times_ns, payloads, .. } = &*self;
        let (topics, whole) = (&Vec::from_iter(self.topics()), &self.lists.payloads);
        let block = Block { reader, topics, topic_keys, times_ns, is_in_order: self.is_in_order, payloads, whole };
        matcher.accept_rows(&block, rows, out);
        Some(())
    }

    /// Appends the records of `rows`, which must be in ascending order.
    pub fn append(&mut self, rows: &[u32], out: &mut Records) -> Option<()> {
        self.load_rows().and_then(|()| self.decompress(Lists::EXTRAS))?;
        // Extras can only be read from their start.
        let has_extras = self.has_extras();
        let step = if has_extras { self.row_count() } else { PRINTED_ROWS };
        let bytes_max = out.bytes.len() + DECODED_BYTES_MAX;
        for rows in rows.chunks(step) {
            self.columns.discard_printed();
            self.load_payloads(rows)?;
            let mut all_extras = self.extras();
            let mut next_row = 0;
            for &row in rows {
                let skipped = (row - std::mem::replace(&mut next_row, row + 1)) as usize;
                self.append_record(row, if has_extras { all_extras.nth(skipped)? } else { Extras::default() }, out);
                (out.bytes.len() <= bytes_max).then_some(())?;
            }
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
    fn append_record(&self, row: u32, Extras { optional, id, sent_ns }: Extras<'_>, out: &mut Records) {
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
            buffer.extend_from_slice(optional);
        }
        buffer.extend_from_slice(&(frame_bytes as u32).to_be_bytes());
        buffer.extend_from_slice(frame_header);
        if !id.is_empty() {
            buffer.extend_from_slice(id);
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

/// Returns those flags of a template's record and frame that announce extras.
#[inline(always)]
fn flags(template: &[u8]) -> (u8, u8) {
    (template[CODES_BYTES - 1], template[CODES_BYTES] & (FLAG_ID | FLAG_TIME))
}

/// Reads a difference, adds it to `last`, and returns the sum.
#[inline(always)]
fn add_difference(cursor: &mut Cursor<'_>, last: &mut u64) -> Option<u64> {
    let number = cursor.number()?;
    *last = last.wrapping_add(number >> 1 ^ (number & 1).wrapping_neg());
    Some(*last)
}
