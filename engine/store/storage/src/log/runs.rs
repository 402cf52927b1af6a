//! The form in which events travel between the streams of a cluster's nodes: records and blocks, as in a segment.
//!
//! - **Threads**: the leader's proposer builds runs, and its encoder thread compresses them. The `cluster-read` thread
//!   reads excerpts for other nodes.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;

use eventstream_core::memory::crc32c_append;
use eventstream_replica::format::{NewRuns, Run};
use eventstream_replica::{Excerpt, LoggedId, payload_digest};

use super::compressed::BlockTable;
use super::index::Wanted;
use super::merge::{MergeJob, Merger};
use super::pool::Worker as _;
use super::reader::{Item, Reader};
use super::scan::{Scan, Step, Window};
use super::unwritten::encoded_records;
use super::view::{Segment, View};
use crate::error::StorageError;
use crate::format::{
    BLOCK_HEADER_BYTES, BLOCK_MAGIC, BLOCK_RECORDS_FULL, BlockDecoder, BlockHeader, Form, Place, Prefix, RECORD_ALIGN,
    RecordView, Records, place,
};

/// Size from which an excerpt takes no further record or block.
const EXCERPT_BYTES: usize = 2 << 20;
/// Size of the frames that one check covers, so that even a slow disk responds before the caller times out.
const CHECKED_BYTES: usize = 8 << 20;
/// Size of the records at which an entry is full.
const ENTRY_BYTES: usize = 2 << 20;

/// An intact part of a run.
pub(super) enum Part<'r> {
    Record(RecordView<'r>),
    /// A block's header, and its body and filter.
    Block(BlockHeader, &'r [u8]),
}

impl Part<'_> {
    pub const fn offsets(&self) -> Range<u64> {
        match self {
            Self::Record(record) => record.offset..record.offset + 1,
            Self::Block(header, _) => header.first_offset..header.next_offset,
        }
    }

    /// Calls `each` for the part's records. A malformed block has none.
    pub fn try_for_each<E>(self, mut each: impl FnMut(RecordView<'_>) -> Result<(), E>) -> Result<(), E> {
        match self {
            Self::Record(record) => each(record),
            Self::Block(header, bytes) => {
                let (mut decoder, mut records) = (BlockDecoder::default(), Records::default());
                decoder.body = bytes[..header.body_bytes as usize].to_vec();
                let decoded = decoder.decode(&header, &mut records).map(|()| records.iter());
                decoded.into_iter().flatten().filter_map(RecordView::parse).try_for_each(each)
            }
        }
    }
}

/// Returns the intact parts of a run, with their final offsets and epoch.
pub(super) fn parts(run: &Run) -> impl Iterator<Item = Part<'_>> {
    let (mut rest, epoch) = (&run.bytes[..], run.epoch);
    let placed = |offset: u64| offset.wrapping_sub(run.encoded_offset).wrapping_add(run.offsets.start);
    let first = move |bytes| -> Option<(Part<'_>, usize)> {
        if let Some(header) = BlockHeader::decode(bytes, BLOCK_MAGIC, run.salt) {
            let block = bytes.get(BLOCK_HEADER_BYTES..header.block_bytes() as usize)?;
            let [first_offset, next_offset] = [header.first_offset, header.next_offset].map(placed);
            let part = Part::Block(BlockHeader { first_offset, next_offset, epoch, ..header }, block);
            return header
                .has_body(&block[..header.body_bytes as usize])
                .then_some((part, header.block_bytes() as usize));
        }
        let size = Prefix::parse(bytes)?.bytes;
        let record = RecordView::decode(bytes.get(..size)?, run.salt)?;
        Some((Part::Record(RecordView { offset: placed(record.offset), epoch, ..record }), size))
    };
    std::iter::from_fn(move || {
        loop {
            let (part, size) = first(rest).unzip();
            rest = rest.get(size.unwrap_or(RECORD_ALIGN)..)?;
            let is_within = |Range { start, end }| run.offsets.start <= start && start < end && end <= run.offsets.end;
            if let Some(part) = part.filter(|part| is_within(part.offsets())) {
                return Some(part);
            }
        }
    })
}

/// Returns the id of an event, if it has one.
pub(crate) fn logged_id<'r>(record: &RecordView<'r>) -> Option<LoggedId<'r>> {
    let (event, user) = (record.event(), record.user);
    Some(LoggedId { id: event.id()?, topic: event.topic_bytes(), user, digest: Some(payload_digest(event.payload())) })
}

/// Collects a worker's records for one entry of the raft log.
#[derive(Default)]
pub struct RunBuilder {
    pub runs: NewRuns,
    record_count: u64,
    bytes: usize,
}

impl RunBuilder {
    /// Adds a record to the stream that `stream_of` returns for its topic. Without a stream, only its id is kept.
    pub fn push<'s>(&mut self, record: &[u8], time_ns: u64, stream_of: impl FnOnce(&[u8]) -> Option<&'s str>) {
        let Some(view) = RecordView::parse(record) else { return };
        logged_id(&view).into_iter().for_each(|logged| self.runs.push_id(logged));
        (self.record_count, self.bytes) = (self.record_count + 1, self.bytes + record.len());
        let Some(stream) = stream_of(view.event().topic_bytes()) else { return };
        let streams = &mut self.runs.streams;
        let index = streams.iter().position(|(name, ..)| name == stream).unwrap_or(streams.len());
        if index == streams.len() {
            streams.push((stream.to_owned(), 0, Vec::new()));
        }
        let (_, count, bytes) = &mut streams[index];
        let start = bytes.len();
        bytes.extend_from_slice(record);
        place(&mut bytes[start..], &Place { offset: u64::from(*count), epoch: 0, time_ns, salt: 0 });
        *count += 1;
    }

    pub const fn is_full(&self) -> bool {
        self.record_count >= BLOCK_RECORDS_FULL || self.bytes >= ENTRY_BYTES
    }

    /// Returns whether a run is large enough to get its final form at once.
    pub fn suits_blocks(&self) -> bool {
        self.runs.streams.iter().any(|(_, count, bytes)| suits_blocks(*count, bytes))
    }
}

fn suits_blocks(count: u32, records: &[u8]) -> bool {
    u64::from(count) >= BLOCK_RECORDS_FULL / 2 || records.len() >= ENTRY_BYTES / 4
}

/// Turns large runs into the blocks of a compressed segment, so that no node has to compress them.
#[derive(Default)]
pub struct RunCompressor(Merger);

impl RunCompressor {
    /// A run that cannot be compressed stays as it is.
    pub fn compress(&mut self, runs: &mut NewRuns) {
        for (_, _, bytes) in runs.streams.iter_mut().filter(|(_, count, bytes)| suits_blocks(*count, bytes)) {
            let mut job = MergeJob::default();
            encoded_records(bytes).for_each(|record| job.add_record(record));
            self.0.run(&mut job);
            if job.error.is_none() {
                bytes.clear();
                for (header, block) in job.blocks.finished {
                    bytes.extend(header.encode(BLOCK_MAGIC, 0));
                    bytes.extend_from_slice(&block[BLOCK_HEADER_BYTES..]);
                }
            }
        }
    }
}

impl View {
    /// Returns the events from `offset` on as they are stored, up to a size limit or the first corrupt one. The stream
    /// must have reached that offset.
    pub fn excerpt(&self, offset: u64) -> Result<Excerpt, StorageError> {
        let segments = self.segments();
        let segment = segments.iter().find(|segment| segment.next_offset() > offset.max(segment.base_offset()));
        let Some(segment) = segment.filter(|segment| segment.base_offset() <= offset) else {
            let next = segment.map_or(self.end_offset(), |segment| segment.base_offset());
            return Ok(if self.has_expired(offset) { Excerpt::Expired(next) } else { Excerpt::Lost(next) });
        };
        let excerpt = match self.excerpt_in(segment, offset) {
            Err(error) if error.kind() == ErrorKind::NotFound && !self.has(segment) => return self.excerpt(offset),
            Err(error) if error.kind() == ErrorKind::NotFound => Excerpt::Lost(segment.next_offset()),
            read => read.map_err(StorageError::at(&self.directory.join(segment.file()), "read"))?,
        };
        if let Excerpt::Lost(_) = excerpt {
            self.awaits_repair(offset);
        }
        Ok(excerpt)
    }

    fn excerpt_in(&self, segment: &Arc<Segment>, from: u64) -> io::Result<Excerpt> {
        let file = self.disk.open_to_read(&self.directory.join(segment.file()))?;
        let (salt, epoch, mut end) = (segment.header.name.salt, segment.header.epoch, segment.end());
        let limit_offset = segment.next_offset();
        let (mut position, mut offset) = if segment.form_in(&*file)? == Form::Compressed {
            let table = BlockTable::read(&*file, salt)?;
            let Some(block) = table.from(from).first() else { return Ok(Excerpt::Lost(limit_offset)) };
            end = file.length()?;
            (block.position, block.header.first_offset)
        } else {
            self.with_index(segment).before(Wanted::Offset(from))
        };
        let mut scan = Scan { file: &*file, salt, epoch: Some(epoch), end, limit_offset, has_blocks: true };
        let (mut window, mut bytes, mut first) = (Window::default(), Vec::new(), offset);
        while bytes.len() < EXCERPT_BYTES && first <= from {
            let (size, next_offset, is_intact) = match scan.step(&mut window, position, offset)? {
                Step::Record { bytes, .. } => (bytes as u64, offset + 1, true),
                Step::Block { bytes, next_offset } => (bytes as u64, next_offset, true),
                Step::Corruption { bytes: size, next_offset } if bytes.is_empty() => (size, next_offset, false),
                Step::Corruption { .. } | Step::Tail { .. } | Step::End => break,
            };
            if is_intact && next_offset > from {
                bytes.extend_from_slice(window.peek(position, size as usize));
            } else {
                first = next_offset;
            }
            (position, offset) = (position + size, next_offset);
        }
        if bytes.is_empty() {
            return Ok(Excerpt::Lost(if first > from { first } else { limit_offset }));
        }
        let (offsets, bytes) = (first..offset, bytes.into());
        Ok(Excerpt::Events(Run { epoch, offsets, encoded_offset: first, salt, bytes, ..Run::default() }))
    }

    /// Reads leading events of `offsets`, and returns their end and their checksum. It does not depend on how they are
    /// stored. Returns no checksum for a leading gap.
    pub fn checksum(self: &Arc<Self>, offsets: Range<u64>) -> Result<(u64, Option<u32>), StorageError> {
        let (mut reader, mut checksum, mut bytes) = (Reader::without_repairs(self.clone(), offsets.start), 0, 0);
        while bytes < CHECKED_BYTES {
            match reader.read_before(offsets.end)? {
                Some(Item::Record(RecordView { offset, epoch, time_ns, user, frame, .. })) => {
                    let fields = [offset, epoch.into(), time_ns, user.0].map(u64::to_be_bytes);
                    checksum = crc32c_append(crc32c_append(checksum, fields.as_flattened()), frame);
                    bytes += size_of_val(&fields) + frame.len();
                }
                Some(Item::Gap(gap)) if bytes == 0 => return Ok((gap.until.min(offsets.end), None)),
                Some(Item::Gap(gap)) => return Ok((gap.from, Some(checksum))),
                None => break,
            }
        }
        Ok((reader.offset(), Some(checksum)))
    }
}
