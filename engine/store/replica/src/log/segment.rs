//! A segment's in-memory metadata, and a scanner for its file.

use std::io;
use std::sync::Arc;

use crate::Directory;
use crate::format::{ALIGN, HEAD_BYTES, HEADER_BYTES, Head, Index, Mark, SegmentHeader, SegmentName, Tip};

/// Distance between the marks that readers use for seeking, in bytes. It is about the size of one read, so closer marks
/// would not save any I/O.
const MARK_INTERVAL_BYTES: u64 = 64 << 10;
/// Range of read sizes. Reads start small, because often only one entry is needed.
const READ_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=256 << 10;

#[derive(Clone, Debug, Default)]
pub(super) struct Segment {
    pub name: SegmentName,
    pub file: Arc<str>,
    /// The epoch of all entries in the segment.
    pub epoch: u32,
    /// The log's tip before the segment's first entry.
    pub before: Tip,
    /// The log's tip after the segment's last entry.
    pub last: Tip,
    /// Byte position of the end of the last entry.
    pub end: u64,
    pub marks: Vec<Mark>,
    /// The segment's index, set once the whole segment has been applied.
    pub index: Option<Index>,
}

impl Segment {
    pub fn new(header: &SegmentHeader) -> Self {
        let SegmentHeader { name, epoch, before } = *header;
        let file = name.to_string().into();
        Self { name, file, epoch, before, last: before, end: HEADER_BYTES as u64, ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.last.index < self.name.base_index
    }

    /// Records an entry appended to the segment.
    pub fn add(&mut self, tip: Tip, bytes: usize) {
        if self.marks.last().is_none_or(|mark| self.end >= mark.position + MARK_INTERVAL_BYTES) {
            self.marks.push(Mark { index: tip.index, offset: self.last.next_offset, position: self.end });
        }
        self.last = tip;
        self.end += bytes as u64;
    }

    /// Returns the mark from which to scan for the entry at `index`.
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

/// Reads a segment file one entry at a time.
pub(super) struct Scan<'d> {
    disk: &'d Directory,
    file: &'d str,
    salt: u32,
    pub position: u64,
    buffer: Vec<u8>,
    buffer_start: u64,
}

impl<'d> Scan<'d> {
    pub fn new(disk: &'d Directory, file: &'d str, salt: u32, position: u64) -> Self {
        Self { disk, file, salt, position, buffer: Vec::new(), buffer_start: 0 }
    }

    /// Returns `count` bytes at the current position, or fewer at the end of the file.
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

    /// Returns the next entry and its payload, or `None` if there is no intact entry at the current position. An entry
    /// that is marked as lost counts as intact.
    pub fn next(&mut self) -> io::Result<Option<(Head, &[u8])>> {
        let salt = self.salt;
        let Some(head) = Head::decode(self.peek(HEAD_BYTES)?, salt) else { return Ok(None) };
        let payload_end = HEAD_BYTES + head.payload_bytes as usize;
        let whole = self.peek(head.entry_bytes())?;
        let is_whole = whole.len() == head.entry_bytes()
            && (head.is_lost
                || crc32c::crc32c(&whole[HEAD_BYTES..payload_end]) == head.payload_checksum
                    && whole[payload_end..].iter().all(|byte| *byte == 0));
        if !is_whole {
            return Ok(None);
        }
        let from = (self.position - self.buffer_start) as usize;
        self.position += head.entry_bytes() as u64;
        Ok(Some((head, &self.buffer[from + HEAD_BYTES..from + payload_end])))
    }

    /// Returns whether a later entry proves that the missing entry at `index` was once durable.
    ///
    /// A power failure can preserve a later write and lose an earlier one if neither was synced, so the mere presence
    /// of later entries is not proof. The search stops after `zeros_max` consecutive zeros.
    pub fn proves_corruption(&mut self, index: u64, zeros_max: u64) -> io::Result<bool> {
        Ok(self.search(u64::MAX, zeros_max, |head| head.tip.index > index && head.synced >= index)?.is_some())
    }

    /// Advances to the next intact entry header before `end` that satisfies `wanted`.
    pub fn find(&mut self, end: u64, wanted: impl Fn(&Head) -> bool) -> io::Result<Option<Head>> {
        self.search(end, u64::MAX, wanted)
    }

    fn search(&mut self, end: u64, zeros_max: u64, wanted: impl Fn(&Head) -> bool) -> io::Result<Option<Head>> {
        let mut zeros_start = self.position;
        while self.position < end && self.position - zeros_start < zeros_max {
            let (salt, position) = (self.salt, self.position);
            let Some(bytes) = self.peek(HEAD_BYTES)?.first_chunk::<HEAD_BYTES>() else { break };
            // Skip the checksum for preallocated space, which reads as zeros.
            if *bytes != [0; HEAD_BYTES] {
                if let Some(head) = Head::decode(bytes, salt).filter(&wanted) {
                    return Ok(Some(head));
                }
                zeros_start = position;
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
