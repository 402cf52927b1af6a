//! Reads a compressed segment: its trailer, its table of blocks, and the blocks themselves.
//!
//! - **Thread**: any thread that may block on disk reads.
//! - **Invariant**: the blocks of a table have increasing offsets and do not overlap.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use eventstream_record::columns::BlockFilter;

use super::super::disk::DiskFile;
use super::super::format::{
    BLOCK_HEADER_BYTES, BLOCK_MAGIC, BlockDecoder, BlockHeader, Form, HEADER_BYTES, Records, SegmentHeader,
    SegmentName, TRAILER_MAGIC,
};
use super::index::Quarantined;
use super::scan::Window;

/// Number of bytes searched at a time for the header of a block.
const SEARCH_BYTES: usize = 64 << 10;

/// A block and its position in the file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    pub position: u64,
    pub header: BlockHeader,
}

impl Block {
    pub const fn end(&self) -> u64 {
        self.position + self.header.block_bytes()
    }

    pub const fn filter_position(&self) -> u64 {
        self.end() - self.header.filter_bytes as u64
    }

    /// Returns the block's filter, whose bytes come from `read`.
    pub fn filter<'r>(&self, read: &'r dyn Fn(usize, &mut [u8]) -> Option<()>) -> BlockFilter<'r> {
        BlockFilter { bytes: self.header.filter_bytes as usize, seed: self.header.body_checksum, read }
    }

    fn has_intact_filter(&self, file: &dyn DiskFile) -> io::Result<bool> {
        let mut bytes = vec![0; self.header.filter_bytes as usize];
        file.pread(&mut bytes, self.filter_position())?;
        Ok(self.filter(&|at, page| bytes.get(at..at + page.len()).map(|found| page.copy_from_slice(found))).is_intact())
    }

    /// Reads the block's body into `body`. It is shorter than expected if the file has been truncated.
    pub fn read(&self, file: &dyn DiskFile, body: &mut Vec<u8>) -> io::Result<()> {
        body.resize(self.header.body_bytes as usize, 0);
        let read = file.pread(body, self.position + BLOCK_HEADER_BYTES as u64)?;
        body.truncate(read);
        Ok(())
    }
}

/// Returns the form that a file's header states, unless that is corrupt.
pub(crate) fn form_of(file: &dyn DiskFile) -> io::Result<Option<Form>> {
    let mut bytes = [0; HEADER_BYTES];
    file.pread(&mut bytes, 0)?;
    Ok(SegmentHeader::decode_any(&bytes).map(|(_, form)| form))
}

/// Reads the trailer, which summarizes the segment. Returns `None` if it is corrupt or missing.
pub(crate) fn trailer(file: &dyn DiskFile, length: u64, salt: u32) -> io::Result<Option<BlockHeader>> {
    let mut bytes = [0; BLOCK_HEADER_BYTES];
    file.pread(&mut bytes, length.saturating_sub(BLOCK_HEADER_BYTES as u64))?;
    Ok(BlockHeader::decode(&bytes, TRAILER_MAGIC, salt))
}

/// The blocks of a compressed segment, in order.
#[derive(Default)]
pub(super) struct BlockTable {
    pub blocks: Vec<Block>,
    /// Whether the stored table is intact. If not, `blocks` has the intact blocks that a scan of the file found.
    is_stored: bool,
}

impl BlockTable {
    pub fn read(file: &dyn DiskFile, salt: u32) -> io::Result<Self> {
        let length = file.length()?;
        Ok(match stored_blocks(file, length, salt)? {
            Some(blocks) => Self { blocks, is_stored: true },
            None => Self { blocks: find_blocks(file, length, salt)?, is_stored: false },
        })
    }

    /// Returns the block that contains `offset`, and all later ones.
    pub fn from(&self, offset: u64) -> &[Block] {
        &self.blocks[self.blocks.partition_point(|block| block.header.next_offset <= offset)..]
    }

    /// Returns a header that summarizes all blocks.
    pub fn summary(&self) -> Option<BlockHeader> {
        self.blocks.iter().map(|block| block.header).reduce(|all, next| all.followed_by(&next))
    }

    /// Reads every block, and returns the corrupt parts of the file. The segment ends at `next_offset`. Without
    /// `decodes`, only the checksums are verified.
    pub fn verify(
        &self,
        file: &dyn DiskFile,
        name: &SegmentName,
        next_offset: u64,
        decodes: bool,
    ) -> io::Result<Vec<Quarantined>> {
        let mut found = Vec::new();
        let mut report = |Range { start, end }: Range<u64>, from, until| {
            found.push(Quarantined { position: start, bytes: end.saturating_sub(start), from, until });
        };
        let (mut decoder, mut records) = (BlockDecoder::default(), Records::default());
        let (mut position, mut offset) = (HEADER_BYTES as u64, name.base_offset);
        for block in &self.blocks {
            let header = &block.header;
            if block.position > position {
                report(position..block.position, offset, header.first_offset);
            }
            let mut bytes = [0; BLOCK_HEADER_BYTES];
            file.pread(&mut bytes, block.position)?;
            block.read(file, &mut decoder.body)?;
            let is_intact =
                if decodes { decoder.decode(header, &mut records).is_some() } else { header.has_body(&decoder.body) };
            if !is_intact {
                report(block.position..block.end(), header.first_offset, header.next_offset);
            } else if BlockHeader::decode(&bytes, BLOCK_MAGIC, name.salt) != Some(*header) {
                // The table has a copy of the header, so no records are lost.
                let bytes = block.position..block.position + BLOCK_HEADER_BYTES as u64;
                report(bytes, header.first_offset, header.first_offset);
            } else if !block.has_intact_filter(file)? {
                report(block.filter_position()..block.end(), header.next_offset, header.next_offset);
            }
            (position, offset) = (block.end(), header.next_offset);
        }
        if !self.is_stored {
            report(position..file.length()?, offset, next_offset.max(offset));
        }
        Ok(found)
    }
}

/// Reads the stored table. Returns `None` if it is corrupt.
fn stored_blocks(file: &dyn DiskFile, length: u64, salt: u32) -> io::Result<Option<Vec<Block>>> {
    let Some(trailer) = trailer(file, length, salt)? else { return Ok(None) };
    let Some(start) = (length - BLOCK_HEADER_BYTES as u64).checked_sub(trailer.body_bytes) else { return Ok(None) };
    let mut table = vec![0; trailer.body_bytes as usize];
    file.pread(&mut table, start)?;
    let mut position = HEADER_BYTES as u64;
    let blocks = table.chunks(BLOCK_HEADER_BYTES).map(|bytes| {
        let block = Block { position, header: BlockHeader::decode(bytes, BLOCK_MAGIC, salt)? };
        position = block.end();
        Some(block)
    });
    let blocks: Option<Vec<Block>> = blocks.collect();
    Ok(blocks.filter(|_| position == start && trailer.has_body(&table)))
}

/// Scans the whole file for intact blocks. A payload cannot pass for a block, because header checksums are salted.
fn find_blocks(file: &dyn DiskFile, length: u64, salt: u32) -> io::Result<Vec<Block>> {
    let (mut blocks, mut window, mut body) = (Vec::<Block>::new(), Window::default(), Vec::new());
    let mut position = HEADER_BYTES as u64;
    while position + BLOCK_HEADER_BYTES as u64 <= length {
        let bytes = window.get(file, position, SEARCH_BYTES + BLOCK_MAGIC.len(), length)?;
        let Some(skipped) = memchr::memmem::find(bytes, &BLOCK_MAGIC) else {
            position += SEARCH_BYTES as u64;
            continue;
        };
        position += skipped as u64;
        let header = BlockHeader::decode(window.get(file, position, BLOCK_HEADER_BYTES, length)?, BLOCK_MAGIC, salt);
        let next_offset = blocks.last().map_or(0, |last| last.header.next_offset);
        let candidate = header.filter(|header| header.first_offset >= next_offset && header.body_bytes < length);
        if let Some(block) = candidate.map(|header| Block { position, header }) {
            block.read(file, &mut body)?;
            if block.header.has_body(&body) {
                blocks.push(block);
                position = block.end();
                continue;
            }
        }
        position += 1;
    }
    Ok(blocks)
}

/// The block that a reader is in.
#[derive(Default)]
pub(super) struct BlockCursor {
    pub decoder: BlockDecoder,
    pub records: Arc<Records>,
    first_offset: u64,
    /// The offsets of the block in the decoder, of which `records` may have only some.
    decoded: Range<u64>,
}

impl BlockCursor {
    /// Number of rows that are printed at a time. Their text is several times as large as their columns.
    const SLICE_ROWS: u64 = 512;

    pub fn buffer_bytes(&self) -> usize {
        self.records.buffer_bytes() + self.decoder.buffer_bytes()
    }

    /// Decodes the body in the decoder, from `offset` on. Returns `false` if it is corrupt.
    pub fn decode(&mut self, header: &BlockHeader, offset: u64) -> bool {
        self.decoded = self.decoder.open(header).map_or(0..0, |()| header.first_offset..header.next_offset);
        self.rebuild_from(offset).is_some()
    }

    #[cold]
    fn rebuild_from(&mut self, offset: u64) -> Option<Range<usize>> {
        let Range { start, end } = Some(self.decoded.clone()).filter(|decoded| decoded.contains(&offset))?;
        let end = if self.decoder.columns.has_columns() { end.min(offset + Self::SLICE_ROWS) } else { end };
        let mut records = Arc::into_inner(std::mem::take(&mut self.records)).unwrap_or_default();
        records.clear();
        self.decoder.append(&Vec::from_iter((offset - start) as u32..(end - start) as u32), &mut records)?;
        (self.first_offset, self.records) = (offset, Arc::new(records));
        self.records.ranges.first().cloned()
    }

    pub fn enter(&mut self, header: &BlockHeader, records: Arc<Records>) {
        (self.first_offset, self.records) = (header.first_offset, records);
    }

    pub fn locate(&mut self, offset: u64) -> Option<Range<usize>> {
        match self.records.ranges.get(offset.wrapping_sub(self.first_offset) as usize) {
            None if self.decoded.contains(&offset) => self.rebuild_from(offset),
            found => found.cloned(),
        }
    }
}
