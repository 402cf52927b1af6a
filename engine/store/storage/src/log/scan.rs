//! Scans a segment record by record and block by block, skipping corrupt regions.
//!
//! A record or block is accepted only if its length is valid, its epoch matches the segment's, its offset can follow the
//! previous record, and its checksum is correct. Otherwise the scan tries every following multiple of 8, because a
//! corrupt length hides where the next record starts. The search takes linear time regardless of the corrupt region's
//! contents; see [`sums`](super::sums).

use std::io;

use super::super::disk::DiskFile;
use super::super::format::{
    BLOCK_HEADER_BYTES, BLOCK_MAGIC, BLOCK_RECORDS_MAX, BlockHeader, HEAD_BYTES, PREFIX_BYTES, Prefix, RECORD_ALIGN,
    RECORD_BYTES_MIN, RecordView, checksum,
};
use super::sums::Sums;

/// Read size, large enough for nearly full disk throughput.
const READ_BYTES: usize = 256 << 10;
const ZEROS: [u8; 512] = [0; 512];

/// A read buffer that caches one region of a file.
#[derive(Debug, Default)]
pub(crate) struct Window {
    buffer: Vec<u8>,
    start: u64,
    filled: usize,
    sums: Sums,
}

impl Window {
    /// Discards the buffered data. Call this before switching to another file.
    pub fn clear(&mut self) {
        self.filled = 0;
        self.sums.clear();
    }

    pub fn buffer_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// Returns `bytes` bytes at `position`, or fewer at the end of the file. Never reads past `end`.
    pub fn get(&mut self, file: &dyn DiskFile, position: u64, bytes: usize, end: u64) -> io::Result<&[u8]> {
        let has = position >= self.start && position + bytes as u64 <= self.start + self.filled as u64;
        if !has {
            let room = usize::try_from(end.saturating_sub(position)).unwrap_or(usize::MAX);
            let wanted = bytes.max(READ_BYTES).min(room);
            self.buffer.resize(wanted.max(self.buffer.len()), 0);
            self.filled = 0;
            self.filled = file.pread(&mut self.buffer[..wanted], position)?;
            self.start = position;
        }
        let from = (position - self.start) as usize;
        Ok(&self.buffer[from..(from + bytes).min(self.filled)])
    }

    /// Returns bytes that were already loaded by [`get`](Self::get).
    pub fn peek(&self, position: u64, bytes: usize) -> &[u8] {
        let from = (position - self.start) as usize;
        &self.buffer[from..from + bytes]
    }
}

/// The state of a scan over one segment.
pub(crate) struct Scan<'f> {
    pub file: &'f dyn DiskFile,
    pub salt: u32,
    /// The segment's epoch. If the header is corrupt, this is `None` until the first record supplies it.
    pub epoch: Option<u32>,
    /// Byte position of the end of the segment's readable part.
    pub end: u64,
    /// The first offset that belongs to the next segment.
    pub limit_offset: u64,
    /// Whether the segment may contain blocks.
    pub has_blocks: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// A record of `bytes` bytes with the expected offset, now in the window.
    Record { bytes: usize, offset: u64 },
    /// A block of `bytes` bytes that starts at the expected offset, now in the window.
    Block { bytes: usize, next_offset: u64 },
    /// A corrupt region of `bytes` bytes, followed by a record or block with offset `next_offset`.
    Corruption { bytes: u64, next_offset: u64 },
    /// No more records follow. `written` is the length of the remaining data, excluding trailing zeros.
    Tail { written: u64 },
    /// The end of the segment, or an offset that belongs to the next segment.
    End,
}

impl Scan<'_> {
    /// Examines the data at `position`, where the record with `offset` is expected.
    pub fn step(&mut self, window: &mut Window, position: u64, offset: u64) -> io::Result<Step> {
        if position >= self.end || offset >= self.limit_offset {
            return Ok(Step::End);
        }
        if let Some((bytes, found)) = self.record_at(window, position, offset, offset)? {
            return Ok(if found >= self.limit_offset { Step::End } else { Step::Record { bytes, offset: found } });
        }
        if let Some(block) = self.block_at(window, position, offset, offset)? {
            let bytes = block.block_bytes() as usize;
            return Ok(Step::Block { bytes, next_offset: block.next_offset });
        }
        self.search(window, position, offset)
    }

    /// Returns the header of the block at `position`, if the block is intact and starts in `lowest..=highest`.
    fn block_at(
        &mut self,
        window: &mut Window,
        position: u64,
        lowest: u64,
        highest: u64,
    ) -> io::Result<Option<BlockHeader>> {
        if !self.has_blocks || window.get(self.file, position, BLOCK_MAGIC.len(), self.end)? != BLOCK_MAGIC {
            return Ok(None);
        }
        let header = window.get(self.file, position, BLOCK_HEADER_BYTES, self.end)?;
        let Some(header) = BlockHeader::decode(header, BLOCK_MAGIC, self.salt).filter(|header| {
            position + header.block_bytes() <= self.end
                && self.epoch.is_none_or(|epoch| epoch == header.epoch)
                && (lowest..=highest).contains(&header.first_offset)
        }) else {
            return Ok(None);
        };
        let block = window.get(self.file, position, header.block_bytes() as usize, self.end)?;
        if (block.len() as u64) < header.block_bytes()
            || !header.has_body(&block[BLOCK_HEADER_BYTES..][..header.body_bytes as usize])
        {
            return Ok(None);
        }
        self.epoch = Some(header.epoch);
        Ok(Some(header))
    }

    /// Returns the size and offset of the record at `position`, if it is intact and its offset is in
    /// `lowest..=highest`.
    fn record_at(
        &mut self,
        window: &mut Window,
        position: u64,
        lowest: u64,
        highest: u64,
    ) -> io::Result<Option<(usize, u64)>> {
        let Some(prefix) = self.plausible_at(window, position, lowest, highest)? else { return Ok(None) };
        // A corrupt length can make a record appear huge. Check the running sums first, to avoid reading that much each
        // time.
        if prefix.bytes > READ_BYTES && !self.checksum_matches(window, position, &prefix)? {
            return Ok(None);
        }
        let bytes = window.get(self.file, position, prefix.bytes, self.end)?;
        if RecordView::decode(bytes, self.salt).is_none() {
            return Ok(None);
        }
        self.epoch = Some(prefix.epoch);
        Ok(Some((prefix.bytes, prefix.offset)))
    }

    /// Returns the prefix at `position`, if it could belong to a valid record.
    fn plausible_at(
        &self,
        window: &mut Window,
        position: u64,
        lowest: u64,
        highest: u64,
    ) -> io::Result<Option<Prefix>> {
        let left = self.end - position;
        if left < RECORD_BYTES_MIN as u64 {
            return Ok(None);
        }
        let prefix = Prefix::parse(window.get(self.file, position, Prefix::BYTES, self.end)?);
        Ok(prefix.filter(|prefix| {
            prefix.bytes as u64 <= left
                && self.epoch.is_none_or(|epoch| epoch == prefix.epoch)
                && (lowest..=highest).contains(&prefix.offset)
        }))
    }

    fn search(&mut self, window: &mut Window, position: u64, offset: u64) -> io::Result<Step> {
        let mut last_written = position;
        let mut at = position;
        while at < self.end {
            // Skip quickly over the preallocated part of the file.
            let run = window.get(self.file, at, (self.end - at).min(ZEROS.len() as u64) as usize, self.end)?;
            if run == ZEROS {
                at += ZEROS.len() as u64;
                continue;
            }
            let word_bytes = (self.end - at).min(RECORD_ALIGN as u64) as usize;
            let word = window.get(self.file, at, word_bytes, self.end)?;
            if word.is_empty() {
                break;
            }
            if let Some(last) = word.iter().rposition(|byte| *byte != 0) {
                last_written = at + last as u64 + 1;
                if at > position
                    && let Some(next_offset) = self.resumes_at(window, at, at - position, offset)?
                {
                    return Ok(Step::Corruption { bytes: at - position, next_offset });
                }
            }
            at += RECORD_ALIGN as u64;
        }
        Ok(Step::Tail { written: last_written - position })
    }

    /// Returns the offset of the record or block at `position`, if it can follow `skipped` corrupt bytes that start at
    /// `offset`.
    fn resumes_at(&mut self, window: &mut Window, position: u64, skipped: u64, offset: u64) -> io::Result<Option<u64>> {
        // The number of missing records is limited by how many would fit in the skipped bytes.
        let in_blocks = if self.has_blocks { skipped / BLOCK_HEADER_BYTES as u64 * BLOCK_RECORDS_MAX } else { 0 };
        let highest = offset.saturating_add(skipped / RECORD_BYTES_MIN as u64 + in_blocks);
        if let Some(prefix) = self.plausible_at(window, position, offset, highest)?
            && self.checksum_matches(window, position, &prefix)?
        {
            return Ok(self.record_at(window, position, offset, highest)?.map(|(_, offset)| offset));
        }
        Ok(self.block_at(window, position, offset, highest)?.map(|block| block.first_offset))
    }

    fn checksum_matches(&self, window: &mut Window, position: u64, prefix: &Prefix) -> io::Result<bool> {
        let head = window.get(self.file, position + PREFIX_BYTES as u64, HEAD_BYTES, self.end)?;
        let Some(head) = head.first_chunk().copied() else { return Ok(false) };
        let (from, until) = (position + RECORD_BYTES_MIN as u64, position + prefix.bytes as u64);
        let sum = window.sums.checksum(self.file, from, until)?;
        Ok(sum.is_some_and(|sum| checksum(sum, &head, self.salt) == prefix.checksum))
    }
}
