//! Turns the plain records and small blocks of a closed segment into full, compressed blocks with filters.
//!
//! - **Threads**: the compression thread, or those of a [`Pool`](super::pool::Pool) that it has started.
//! - **Invariant**: each new block has been decoded again, and compared with what it was made from. A block that is
//!   only copied keeps its checksum.

use std::io::{self, ErrorKind};

use eventstream_record::columns::{BODY_VERSION, Digest, FilterBuilder, Packing, head_bytes};

use super::pool::Worker;
use crate::format::{
    BLOCK_HEADER_BYTES, BLOCK_RECORDS_FULL, BlockDecoder, BlockEncoder, BlockHeader, RecordView, Records, is_text,
};

/// The size of a job. It makes several blocks, because the last one is seldom full.
const JOB_RECORDS: u64 = 4 * BLOCK_RECORDS_FULL;
const JOB_BYTES: usize = 4 << 20;
/// Size of a compressed body from which merging it with others gains little.
const FINAL_BODY_BYTES: usize = 32 << 10;
/// A filter takes at most this fraction of its body's size. If it would need more, it has more false positives.
const FILTER_DIVISOR: usize = 4;

/// A block's header, and its bytes: space for the header, the body and the filter.
pub(super) type EncodedBlock = (BlockHeader, Vec<u8>);

enum Source {
    Records(Records),
    Block(BlockHeader, Vec<u8>),
    /// A large block that a cluster's leader has already given its final form.
    Final(EncodedBlock),
}

/// Consecutive records, and the blocks that they have become.
#[derive(Default)]
pub(super) struct MergeJob {
    sources: Vec<Source>,
    record_count: u64,
    bytes: usize,
    pub blocks: Blocks,
    pub error: Option<io::Error>,
}

/// Finished blocks, and buffers for further ones. The kernel would have to map and zero each new buffer.
#[derive(Default)]
pub(super) struct Blocks {
    pub finished: Vec<EncodedBlock>,
    /// The buffer of a block that has been written.
    pub spare: Vec<u8>,
    /// That of a source that has been merged, which is much smaller under a light load.
    spare_source: Vec<u8>,
}

impl Blocks {
    /// Returns the bytes of a block, with space for its header and its filter.
    fn start_block(&mut self, body: &[u8]) -> Vec<u8> {
        let mut bytes = take_cleared(&mut self.spare);
        bytes.reserve(BLOCK_HEADER_BYTES + body.len() + body.len() / FILTER_DIVISOR);
        bytes.resize(BLOCK_HEADER_BYTES, 0);
        bytes.extend_from_slice(body);
        bytes
    }
}

fn take_cleared(buffer: &mut Vec<u8>) -> Vec<u8> {
    buffer.clear();
    std::mem::take(buffer)
}

impl MergeJob {
    /// Returns an empty job that has the buffers of this one, whose blocks have been written.
    pub fn recycled(self) -> Self {
        Self { blocks: self.blocks, ..Self::default() }
    }

    pub fn add_record(&mut self, record: &[u8]) {
        let mut records = match self.sources.pop_if(|last| matches!(last, Source::Records(_))) {
            Some(Source::Records(records)) => records,
            _ => Records::default(),
        };
        records.push(record);
        self.sources.push(Source::Records(records));
        (self.record_count, self.bytes) = (self.record_count + 1, self.bytes + record.len());
    }

    /// Adds a whole block whose checksum has been verified.
    pub fn add_block(&mut self, header: BlockHeader, block: &[u8]) {
        let body = &block[BLOCK_HEADER_BYTES..][..header.body_bytes as usize];
        let is_large = header.record_count() >= BLOCK_RECORDS_FULL / 2 || body.len() >= FINAL_BODY_BYTES;
        if header.filter_bytes > 0 && is_large {
            self.sources.push(Source::Final((header, block.to_vec())));
        } else {
            let mut copy = take_cleared(&mut self.blocks.spare_source);
            copy.extend_from_slice(body);
            self.sources.push(Source::Block(header, copy));
        }
        (self.record_count, self.bytes) = (self.record_count + header.record_count(), self.bytes + body.len());
    }

    pub fn is_full(&self) -> bool {
        self.record_count >= JOB_RECORDS || self.bytes >= JOB_BYTES
    }
}

#[derive(Default)]
pub(super) struct Merger {
    /// They are created for the first job, and again after an error.
    buffers: Option<Box<Buffers>>,
}

impl Worker for Merger {
    type Job = MergeJob;

    fn fork(&self) -> Self {
        Self::default()
    }

    fn run(&mut self, job: &mut MergeJob) {
        self.add_sources(job);
        self.attempt(job, |buffers, job| buffers.finish(&mut job.blocks));
    }
}

impl Merger {
    /// Merges the sources that a job has so far. The same merger must then run the job.
    pub fn add_sources(&mut self, job: &mut MergeJob) {
        self.attempt(job, |buffers, job| job.sources.drain(..).try_for_each(|it| buffers.add(it, &mut job.blocks)));
    }

    fn attempt(&mut self, job: &mut MergeJob, step: impl FnOnce(&mut Buffers, &mut MergeJob) -> io::Result<()>) {
        if job.error.is_none() {
            let buffers = self.buffers.take().map_or_else(Buffers::new, Ok);
            job.error =
                buffers.and_then(|mut buffers| step(&mut buffers, job).map(|()| self.buffers = Some(buffers))).err();
        }
    }
}

struct Buffers {
    /// Turns plain records into blocks, which are then merged like the others.
    splitter: BlockEncoder,
    decoded: Records,
    source: BlockDecoder,
    merged: BlockEncoder,
    /// The digest of the sources of `merged`.
    digest: Digest,
    result: BlockDecoder,
    filter: FilterBuilder,
}

impl Buffers {
    fn new() -> io::Result<Box<Self>> {
        let (decoded, source, digest, result, filter) = Default::default();
        let splitter = BlockEncoder::new()?;
        let merged = BlockEncoder::new()?;
        Ok(Box::new(Self { splitter, decoded, source, merged, digest, result, filter }))
    }

    fn add(&mut self, source: Source, out: &mut Blocks) -> io::Result<()> {
        match source {
            Source::Records(records) => self.add_records(&records, out),
            Source::Final(block) => self.finish(out).map(|()| out.finished.push(block)),
            Source::Block(header, body) if header.is_opaque => {
                self.finish(out)?;
                let bytes = out.start_block(&body);
                out.finished.push((header, bytes));
                out.spare_source = body;
                Ok(())
            }
            Source::Block(header, body) => {
                out.spare_source = std::mem::replace(&mut self.source.body, body);
                self.source.open_verified(&header, None).ok_or_else(|| malformed(&header))?;
                self.add_source(header, out)
            }
        }
    }

    fn add_records(&mut self, records: &Records, out: &mut Blocks) -> io::Result<()> {
        let mut start = 0;
        for (record, range) in records.iter().zip(&records.ranges) {
            let offset = || RecordView::parse(record).map_or(0, |record| record.offset);
            self.splitter
                .push(record, false)
                .ok_or_else(|| invalid(format!("the record at offset {} is not an event", offset())))?;
            if !self.splitter.is_full() && range.end < records.bytes.len() {
                continue;
            }
            if self.splitter.is_final() {
                self.splitter.use_frames();
            }
            self.source.body.clear();
            let Some(header) = self.splitter.finish(Packing::Quick, &mut self.source.body)? else { continue };
            if self.source.decode(&header, &mut self.decoded).is_none()
                || self.decoded.bytes != records.bytes[start..range.end]
            {
                return Err(unequal(&header));
            }
            self.add_source(header, out)?;
            start = range.end;
        }
        Ok(())
    }

    /// Adds the block that is open in `source`.
    fn add_source(&mut self, header: BlockHeader, out: &mut Blocks) -> io::Result<()> {
        self.source.load_lists().ok_or_else(|| malformed(&header))?;
        let is_compressed = self.source.body.first() != Some(&BODY_VERSION) || head_bytes(&self.source.body).is_some();
        let lacks_frames = !self.source.has_frames() && self.source.suits_frames();
        let is_kept = is_compressed && !self.source.columns.has_columns() && !lacks_frames;
        if is_kept || !self.append_source(&header)? {
            self.finish(out)?;
            if is_kept || !self.append_source(&header)? {
                return with_filter(header, &mut self.source, &mut self.filter, out);
            }
        }
        Ok(())
    }

    /// Returns whether the source fits into the merged block.
    fn append_source(&mut self, header: &BlockHeader) -> io::Result<bool> {
        self.merged.append(&mut self.source, &mut self.digest).ok_or_else(|| malformed(header))
    }

    fn finish(&mut self, out: &mut Blocks) -> io::Result<()> {
        self.result.body.clear();
        self.merged.use_frames();
        let Some(header) = self.merged.finish(Packing::Compressed, &mut self.result.body)? else { return Ok(()) };
        let mut digest = Digest::default();
        self.result
            .open_verified(&header, None)
            .and_then(|()| self.result.load_lists())
            .and_then(|()| self.result.add_to_digest(&mut digest))
            .ok_or_else(|| unequal(&header))?;
        if digest != std::mem::take(&mut self.digest) {
            return Err(unequal(&header));
        }
        with_filter(header, &mut self.result, &mut self.filter, out)
    }
}

/// Adds a loaded block with its filter to `out`. A block of binary payloads gets none, because its words are noise.
fn with_filter(
    header: BlockHeader,
    block: &mut BlockDecoder,
    filter: &mut FilterBuilder,
    out: &mut Blocks,
) -> io::Result<()> {
    let body_bytes = block.body.len();
    let mut bytes = out.start_block(&block.body);
    if is_text(block.whole_payloads().ok_or_else(|| malformed(&header))?) {
        block.add_to_filter(filter).ok_or_else(|| malformed(&header))?;
        filter.finish(header.body_checksum, body_bytes / FILTER_DIVISOR, &mut bytes);
    }
    let filter_bytes = (bytes.len() - BLOCK_HEADER_BYTES - body_bytes) as u32;
    out.finished.push((BlockHeader { filter_bytes, ..header }, bytes));
    Ok(())
}

fn malformed(block: &BlockHeader) -> io::Error {
    invalid(format!("the block at offset {} is malformed", block.first_offset))
}

fn unequal(block: &BlockHeader) -> io::Error {
    io::Error::other(format!("the block at offset {} failed verification", block.first_offset))
}

pub(super) fn invalid(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}
