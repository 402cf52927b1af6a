//! Turns the plain records and small blocks of a closed segment into full blocks.
//!
//! - **Threads**: those of a [`Pool`](super::pool::Pool) that the compression thread has started.
//! - **Invariant**: each new block has been decoded again, and compared with its records.

use std::io::{self, ErrorKind};

use super::pool::Worker;
use crate::format::{BLOCK_RECORD_BYTES, BlockDecoder, BlockEncoder, BlockHeader, RecordView, Records};

/// A block with this many records or bytes is kept as it is. Merging it would save at most about a tenth of its size,
/// for twice the CPU time that writing it has taken.
const KEPT_RECORDS_MIN: u64 = 750;
const KEPT_BYTES_MIN: u64 = 16 << 10;

/// A block's header and body.
pub(super) type EncodedBlock = (BlockHeader, Vec<u8>);

pub(super) fn is_worth_keeping(block: &BlockHeader) -> bool {
    block.record_count() >= KEPT_RECORDS_MIN || block.body_bytes >= KEPT_BYTES_MIN
}

/// Consecutive records. At most one of `records` and `blocks` has any.
#[derive(Default)]
pub(super) struct MergeJob {
    pub records: Records,
    pub blocks: Vec<EncodedBlock>,
    pub error: Option<io::Error>,
}

impl MergeJob {
    pub fn is_empty(&self) -> bool {
        self.records.ranges.is_empty() && self.blocks.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.records.bytes.len() >= BLOCK_RECORD_BYTES
    }
}

#[derive(Default)]
pub(super) struct Merger {
    encoder: Option<BlockEncoder>,
    decoder: BlockDecoder,
    decoded: Records,
}

impl Worker for Merger {
    type Job = MergeJob;

    fn fork(&self) -> Self {
        Self::default()
    }

    fn run(&mut self, job: &mut MergeJob) {
        job.error = self.encode(job).err();
        job.records.clear();
    }
}

impl Merger {
    /// Adds a record to a job.
    pub fn add_record(&mut self, job: &mut MergeJob, record: &[u8]) -> io::Result<()> {
        self.unpack(job)?;
        job.records.push(record);
        Ok(())
    }

    /// Adds a block to a job. It is decoded only if the job has other records.
    pub fn add_block(&mut self, job: &mut MergeJob, block: EncodedBlock) -> io::Result<()> {
        let is_alone = job.is_empty();
        job.blocks.push(block);
        if is_alone { Ok(()) } else { self.unpack(job) }
    }

    fn unpack(&mut self, job: &mut MergeJob) -> io::Result<()> {
        for (header, body) in job.blocks.drain(..) {
            self.decoder.body = body;
            let malformed = || invalid(format!("the block at offset {} is malformed", header.first_offset));
            self.decoder.decode(&header, &mut self.decoded).ok_or_else(malformed)?;
            self.decoded.iter().for_each(|record| job.records.push(record));
        }
        Ok(())
    }

    fn encode(&mut self, MergeJob { records, blocks, .. }: &mut MergeJob) -> io::Result<()> {
        let mut encoder = self.encoder.take().map_or_else(BlockEncoder::new, Ok)?;
        let mut start = 0;
        for (record, range) in records.iter().zip(&records.ranges) {
            let offset = || RecordView::parse(record).map_or(0, |record| record.offset);
            encoder
                .push(record)
                .ok_or_else(|| invalid(format!("the record at offset {} is not an event", offset())))?;
            if !encoder.is_full() && range.end < records.bytes.len() {
                continue;
            }
            self.decoder.body.clear();
            let is_exact = |header: &BlockHeader, this: &mut Self| {
                this.decoder.decode(header, &mut this.decoded).is_some()
                    && this.decoded.bytes == records.bytes[start..range.end]
            };
            let header = encoder.finish(&mut self.decoder.body)?.filter(|header| is_exact(header, self));
            let failed = || io::Error::other(format!("the block that ends at offset {} failed verification", offset()));
            blocks.push((header.ok_or_else(failed)?, self.decoder.body.clone()));
            start = range.end;
        }
        self.encoder = Some(encoder);
        Ok(())
    }
}

pub(super) fn invalid(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}
