//! Compresses a flood of records before it is written.
//!
//! A block holds the records that are waiting anyway, so it delays no sync. Smaller batches are written as plain
//! records, which are merged into blocks once their segment is closed.
//!
//! - **Thread**: the writer's.
//! - **Overload**: encoding gets a share of the thread's time. Records beyond that are written plain.
//! - **Invariant**: only a segment that was created as [`Form::Mixed`](crate::format::Form::Mixed) gets blocks. Until
//!   its first flood, a log therefore stays readable by releases that do not know them.

use std::time::Instant;

use super::event_log::EventLog;
use super::unwritten::encoded_records;
use crate::error::StorageError;
use crate::format::{BLOCK_HEADER_BYTES, BLOCK_MAGIC, BlockEncoder, BlockHeader};

/// The smallest flood. That is about 300 flows, which take a third more space than in a full block.
const FLOOD_BYTES: usize = 128 << 10;
/// The percentage of time that encoding may take, and the longest burst beyond it.
const TIME_PERCENT: i64 = 75;
const BURST_NS: i64 = 100_000_000;

pub(super) struct FloodEncoder {
    /// Size of the waiting records from which they become blocks.
    pub min_bytes: usize,
    /// Created at the first flood.
    encoder: Option<BlockEncoder>,
    /// The time that encoding may take, as of `updated`.
    credit_ns: i64,
    updated: Instant,
    /// The last block, with its header.
    pub block: Vec<u8>,
    /// Whether new segments may contain blocks.
    pub has_started: bool,
}

impl FloodEncoder {
    /// Encodes leading `records` that together have at most `room` bytes. Returns the block's header and their size,
    /// or `None` if they must be written plain.
    pub fn encode<'r>(
        &mut self,
        records: impl Iterator<Item = &'r [u8]>,
        room: u64,
        salt: u32,
    ) -> Option<(BlockHeader, usize)> {
        let began = Instant::now();
        let elapsed_ns = (began - std::mem::replace(&mut self.updated, began)).as_nanos().min(1 << 40) as i64;
        self.credit_ns = (self.credit_ns + elapsed_ns * TIME_PERCENT / 100).min(BURST_NS);
        if self.credit_ns < 0 {
            return None;
        }
        // Errors mean that zstd has no memory. The next call starts with a new encoder.
        let (mut encoder, mut bytes) = (self.encoder.take().or_else(|| BlockEncoder::new().ok())?, 0);
        for record in records {
            if encoder.is_full() || (bytes + record.len()) as u64 > room || encoder.push(record).is_none() {
                break;
            }
            bytes += record.len();
        }
        self.block.resize(BLOCK_HEADER_BYTES, 0);
        let header = encoder.finish(&mut self.block).ok()??;
        self.block[..BLOCK_HEADER_BYTES].copy_from_slice(&header.encode(BLOCK_MAGIC, salt));
        self.encoder = Some(encoder);
        self.credit_ns -= began.elapsed().as_nanos() as i64;
        // Plain records are cheaper to read, and a segment's file must not outgrow its records.
        (self.block.len() < bytes).then_some((header, bytes))
    }
}

impl EventLog {
    /// Lets the log write large batches of events as compressed blocks.
    pub fn compress_floods(&mut self) {
        let (encoder, block, updated) = (None, Vec::new(), Instant::now());
        self.flood = Some(FloodEncoder {
            min_bytes: FLOOD_BYTES,
            encoder,
            credit_ns: BURST_NS,
            updated,
            block,
            has_started: false,
        });
    }

    /// Does nothing.
    #[deprecated(note = "the log no longer uses direct I/O")]
    pub fn allow_direct_writes(&mut self) {}

    /// Returns whether the unwritten records should become blocks. The first time, it closes the plain segment.
    pub(super) fn begin_flood(&mut self) -> Result<bool, StorageError> {
        let Some(flood) = self.flood.as_ref().filter(|flood| self.pending.unwritten_bytes() >= flood.min_bytes) else {
            return Ok(false);
        };
        if !flood.has_started {
            self.roll()?;
            self.flood.iter_mut().for_each(|flood| flood.has_started = true);
        }
        Ok(true)
    }

    /// Writes leading unwritten records as one block. Returns their size, or `None` if they must be written plain.
    pub(super) fn write_block(&mut self, room: u64) -> Result<Option<usize>, StorageError> {
        let (Some(flood), Some(active)) = (&mut self.flood, &mut self.active) else { return Ok(None) };
        let records = || self.pending.unwritten().flat_map(encoded_records);
        let Some((header, bytes)) = flood.encode(records(), room, self.salt) else { return Ok(None) };
        active.append(&flood.block, &self.files.directory)?;
        active.index.add_block(&header, flood.block.len());
        self.view.recent_blocks.offer(&header, records(), self.options.buffer_bytes);
        self.view.count_saved((bytes - flood.block.len()) as u64);
        self.counts.bytes_written += flood.block.len() as u64;
        self.pending.wrote(bytes, |_| {});
        Ok(Some(bytes))
    }
}
