//! One segment: what is known of it in memory, and the way through its file.

use std::io;
use std::sync::Arc;

use crate::disk::Disk;
use crate::format::{ALIGN, HEAD_BYTES, HEADER_BYTES, Head, Index, Mark, SegmentHeader, SegmentName, Tip};

/// Distance of two marks: as much as one read gives anyway.
const MARK_INTERVAL_BYTES: u64 = 64 << 10;
/// Read in one go: little at first, as one entry is often all that is wanted.
const READ_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=256 << 10;

#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub name: SegmentName,
    pub file: Arc<str>,
    /// Of all its entries.
    pub epoch: u32,
    /// Where the log stands before its first entry.
    pub before: Tip,
    /// Where the log stands after the last entry of the segment.
    pub last: Tip,
    /// Where the last entry ends.
    pub end: u64,
    pub marks: Vec<Mark>,
    /// There once all of the segment is applied.
    pub index: Option<Index>,
}

impl Segment {
    pub fn new(header: &SegmentHeader) -> Self {
        let file = header.name.to_string().into();
        let (name, last) = (header.name, header.before);
        Self {
            name,
            file,
            epoch: header.epoch,
            before: header.before,
            last,
            end: HEADER_BYTES as u64,
            marks: Vec::new(),
            index: None,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.last.index < self.name.base_index
    }

    /// Notes an entry that follows on the last one.
    pub fn add(&mut self, tip: Tip, bytes: usize) {
        if self.marks.last().is_none_or(|mark| self.end >= mark.position + MARK_INTERVAL_BYTES) {
            self.marks.push(Mark { index: tip.index, offset: self.last.next_offset, position: self.end });
        }
        self.last = tip;
        self.end += bytes as u64;
    }

    /// Where to begin to read in order to meet the entry at `index`.
    pub fn mark_before(&self, index: u64) -> Mark {
        let after = self.marks.partition_point(|mark| mark.index <= index);
        let first =
            Mark { index: self.name.base_index, offset: self.before.next_offset, position: HEADER_BYTES as u64 };
        after.checked_sub(1).and_then(|before| self.marks.get(before)).copied().unwrap_or(first)
    }

    pub fn header(&self) -> SegmentHeader {
        SegmentHeader { name: self.name, epoch: self.epoch, before: self.before }
    }
}

/// Goes through a segment's file entry by entry.
pub(super) struct Scan<'d> {
    disk: &'d dyn Disk,
    file: &'d str,
    salt: u32,
    pub position: u64,
    buffer: Vec<u8>,
    buffer_start: u64,
}

impl<'d> Scan<'d> {
    pub fn new(disk: &'d dyn Disk, file: &'d str, salt: u32, position: u64) -> Self {
        Self { disk, file, salt, position, buffer: Vec::new(), buffer_start: 0 }
    }

    /// The bytes at the position, fewer than `count` where the file ends.
    fn peek(&mut self, count: usize) -> io::Result<&[u8]> {
        let has = self.position >= self.buffer_start
            && self.position + count as u64 <= self.buffer_start + self.buffer.len() as u64;
        if !has {
            let wanted = (4 * self.buffer.len()).clamp(*READ_BYTES.start(), *READ_BYTES.end());
            self.buffer.resize(count.max(wanted), 0);
            let filled = self.disk.read(self.file, self.position, &mut self.buffer)?;
            self.buffer.truncate(filled);
            self.buffer_start = self.position;
        }
        let from = (self.position - self.buffer_start) as usize;
        Ok(&self.buffer[from..(from + count).min(self.buffer.len())])
    }

    /// The next entry and its payload. `None`: what stands there is not a whole entry.
    pub fn next(&mut self) -> io::Result<Option<(Head, &[u8])>> {
        let salt = self.salt;
        let Some(head) = Head::decode(self.peek(HEAD_BYTES)?, salt) else { return Ok(None) };
        let payload_end = HEAD_BYTES + head.payload_bytes as usize;
        let whole = self.peek(head.entry_bytes())?;
        let is_whole = whole.len() == head.entry_bytes()
            && crc32c::crc32c(&whole[HEAD_BYTES..payload_end]) == head.payload_checksum
            && whole[payload_end..].iter().all(|byte| *byte == 0);
        if !is_whole {
            return Ok(None);
        }
        let from = (self.position - self.buffer_start) as usize;
        self.position += head.entry_bytes() as u64;
        Ok(Some((head, &self.buffer[from + HEAD_BYTES..from + payload_end])))
    }

    /// Whether an entry behind the position proves that the one at `index`, which is not there, was durable once.
    ///
    /// A power cut may keep a later write and lose an earlier one as long as no sync covers either. Such entries prove nothing.
    pub fn proves_damage(&mut self, index: u64) -> io::Result<bool> {
        Ok(self.find(u64::MAX, |head| head.tip.index > index && head.synced >= index)?.is_some())
    }

    /// Moves to the next intact head before `end` that is wanted.
    pub fn find(&mut self, end: u64, wanted: impl Fn(&Head) -> bool) -> io::Result<Option<Head>> {
        while self.position < end {
            let salt = self.salt;
            let Some(bytes) = self.peek(HEAD_BYTES)?.first_chunk::<HEAD_BYTES>() else { break };
            // Preallocated space reads as zeros, which are not worth a checksum.
            if *bytes != [0; HEAD_BYTES]
                && let Some(head) = Head::decode(bytes, salt).filter(&wanted)
            {
                return Ok(Some(head));
            }
            self.position += ALIGN as u64;
        }
        Ok(None)
    }

    /// Moves to the next intact entry before `end` whose index is above `index`.
    pub fn skip_corruption(&mut self, index: u64, end: u64) -> io::Result<Option<Head>> {
        while let Some(head) = self.find(end, |head| head.tip.index > index)? {
            let position = self.position;
            if self.next()?.is_some() {
                self.position = position;
                return Ok(Some(head));
            }
            self.position += ALIGN as u64;
        }
        Ok(None)
    }
}
