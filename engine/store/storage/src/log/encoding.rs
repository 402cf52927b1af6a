//! Writes the waiting records as blocks, if they include typed rows or are a flood.
//!
//! A block holds the records that are waiting anyway, so it delays no sync. Its columns are only packed. They are
//! merged and compressed once their segment is closed, as are the smaller batches that were written as plain records.
//! A large block without columns normally gets its final form at once, so that its text is compressed only once.
//!
//! - **Threads**: the writer divides the records among the stream's `encode` threads, and writes the blocks in order as
//!   they arrive. It runs a single job itself, because it would only wait for the thread.
//! - **Overload**: a flood without rows gets a share of the writer's time. Records beyond that are written plain.
//!   Frames make a block larger, so they are left to the compression thread while the disk is behind.
//! - **Invariant**: only a segment that was created as [`Form::Mixed`] gets blocks.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use eventstream_core::clock::Nanos;
use eventstream_record::columns::Packing;

use super::event_log::EventLog;
use super::pending::Run;
use super::pool::{Pool, Worker};
use super::unwritten::encoded_records;
use super::view::View;
use crate::error::StorageError;
use crate::format::rows::{FramePrinter, record_count};
use crate::format::{BLOCK_HEADER_BYTES, BLOCK_MAGIC, BlockEncoder, BlockHeader, Form, HEADER_BYTES, SegmentHeader};

/// The smallest flood.
const FLOOD_BYTES: usize = 128 << 10;
/// The percentage of time that encoding a flood may take, and the longest burst beyond it.
const TIME_PERCENT: i64 = 75;
const BURST_NS: i64 = 100_000_000;
/// The records that a thread gets at a time. It encodes the smallest amount in about the time of two wakeups.
const JOB_BYTES_MIN: usize = 128 << 10;
const JOB_BYTES_MAX: usize = 1 << 20;

pub(super) struct Encoding {
    /// Size of the waiting records from which they become blocks.
    pub flood_bytes: usize,
    /// Created for the first block. From then on, new segments may contain blocks.
    pool: Option<Pool<Encoder>>,
    /// The time that encoding may take, as of `updated`.
    credit_ns: i64,
    updated: Instant,
    spare: Vec<Job>,
}

impl Default for Encoding {
    fn default() -> Self {
        Self { flood_bytes: usize::MAX, pool: None, credit_ns: BURST_NS, updated: Instant::now(), spare: Vec::new() }
    }
}

impl Encoding {
    fn has_started(&self) -> bool {
        self.pool.is_some()
    }

    /// Encodes the header of a new segment, which is plain until the log has needed a block.
    pub fn encode_header(&self, header: &SegmentHeader, allows_users: bool) -> [u8; HEADER_BYTES] {
        header.encode_as(if self.has_started() { Form::Mixed } else { Form::Plain }, allows_users)
    }

    fn has_credit(&mut self) -> bool {
        let elapsed_ns = std::mem::replace(&mut self.updated, Instant::now()).elapsed().as_nanos().min(1 << 40) as i64;
        self.credit_ns = (self.credit_ns + elapsed_ns * TIME_PERCENT / 100).min(BURST_NS);
        self.credit_ns >= 0
    }
}

#[derive(Default)]
pub(super) struct Job {
    records: Run,
    has_rows: bool,
    /// False while the disk is behind.
    allows_frames: bool,
    /// The header of each block, the size of its records, and its part of `filter_keys`.
    blocks: Vec<(BlockHeader, usize, Range<usize>)>,
    filter_keys: Vec<u64>,
    bytes: Vec<u8>,
    /// Whether the blocks have all records. They end before one that is not an event.
    is_complete: bool,
    error: Option<io::Error>,
}

pub(super) struct Encoder {
    view: Arc<View>,
    salt: u32,
    buffer_bytes: usize,
    encoder: Option<BlockEncoder>,
    printer: FramePrinter,
}

impl Worker for Encoder {
    type Job = Job;

    fn fork(&self) -> Self {
        Self { view: self.view.clone(), encoder: None, printer: FramePrinter::default(), ..*self }
    }

    fn run(&mut self, job: &mut Job) {
        job.error = self.encode(job).err();
    }
}

impl Encoder {
    fn encode(&mut self, job: &mut Job) -> io::Result<()> {
        let run = std::mem::take(&mut job.records);
        let all = || run.iter().flat_map(|(chunk, part)| encoded_records(&chunk[part.clone()]));
        let (mut encoder, mut records, mut done_count) =
            (self.encoder.take().map_or_else(BlockEncoder::new, Ok)?, all().peekable(), 0);
        job.blocks.clear();
        job.bytes.clear();
        job.filter_keys.clear();
        loop {
            let (start, mut record_bytes) = (job.bytes.len(), 0);
            let mut count = 0;
            while let Some(record) =
                records.next_if(|record| !encoder.is_full() && encoder.push(record, job.has_rows).is_some())
            {
                record_bytes += record.len();
                count += 1;
            }
            if job.allows_frames && encoder.is_final() {
                encoder.use_frames();
            }
            let first_key = job.filter_keys.len();
            job.filter_keys.extend_from_slice(encoder.filter_keys());
            job.bytes.resize(start + BLOCK_HEADER_BYTES, 0);
            let Some(header) = encoder.finish(Packing::Quick, &mut job.bytes)? else { break };
            job.bytes[start..][..BLOCK_HEADER_BYTES].copy_from_slice(&header.encode(BLOCK_MAGIC, self.salt));
            job.blocks.push((header, record_bytes, first_key..job.filter_keys.len()));
            self.view.recent_blocks.offer(&header, self.buffer_bytes, |copy| {
                for record in all().skip(done_count).take(count) {
                    match job.has_rows {
                        true => (0..record_count(record))
                            .for_each(|index| copy.push_with(|out| self.printer.push_record(record, index, out))),
                        false => copy.push(record),
                    }
                }
            });
            done_count += count;
        }
        (job.is_complete, self.encoder) = (records.peek().is_none(), Some(encoder));
        Ok(())
    }
}

impl EventLog {
    /// Lets the log write large batches of events as blocks.
    pub fn compress_floods(&mut self) {
        self.encoding.flood_bytes = FLOOD_BYTES;
    }

    pub(super) fn has_unwritten_rows(&self) -> bool {
        self.written_offset < self.rows_end
    }

    /// Writes the unwritten records as blocks if that is due, up to the first one that must be written plain.
    pub(super) fn write_blocks(&mut self, now: Nanos) -> Result<(), StorageError> {
        let (has_rows, bytes) = (self.has_unwritten_rows(), self.pending.unwritten_bytes());
        if !has_rows && (bytes < self.encoding.flood_bytes.max(1) || !self.encoding.has_credit()) {
            return Ok(());
        }
        if !self.encoding.has_started() {
            self.roll()?;
        }
        let written = self.encode_and_write(has_rows, bytes, now);
        // The results after an error are useless, and the jobs must not keep their chunks.
        while self.pool().take().is_some() {}
        if !has_rows {
            self.encoding.credit_ns -= self.encoding.updated.elapsed().as_nanos() as i64;
        }
        written
    }

    pub(super) fn pool(&mut self) -> &mut Pool<Encoder> {
        self.encoding.pool.get_or_insert_with(|| {
            let (view, salt, buffer_bytes) = (self.view.clone(), self.salt, self.options.buffer_bytes);
            Pool::new(Encoder { view, salt, buffer_bytes, encoder: None, printer: FramePrinter::default() })
        })
    }

    fn encode_and_write(&mut self, has_rows: bool, bytes: usize, now: Nanos) -> Result<(), StorageError> {
        if bytes >= JOB_BYTES_MIN
            && self.pool().thread_count() == 0
            && let Some((count, cpus)) = self.view.clone().pool.get()
        {
            self.pool().start_threads_on("encode", *count, cpus);
        }
        let bytes_max = JOB_BYTES_MAX.min(self.options.segment_bytes as usize / 2);
        let job_count = self.pool().thread_count().min(bytes / JOB_BYTES_MIN).max(bytes.div_ceil(bytes_max));
        let allows_frames = self.pending.len() < self.options.buffer_bytes / 2;
        let mut runs = self.pending.unwritten_runs(bytes.div_ceil(job_count)).into_iter();
        loop {
            let mut finished = None;
            while finished.is_none()
                && !self.pool().is_full()
                && let Some(records) = runs.next()
            {
                let job = Job { records, has_rows, allows_frames, ..self.encoding.spare.pop().unwrap_or_default() };
                if job_count == 1 { self.pool().local.run(finished.insert(job)) } else { self.pool().submit(job) }
            }
            let Some(mut job) = finished.or_else(|| self.pool().take()) else { return Ok(()) };
            if !self.write_job(&mut job, now)? {
                return Ok(());
            }
            self.encoding.spare.push(job);
        }
    }

    /// Writes the blocks of a job. Returns whether that covers all of its records.
    fn write_job(&mut self, job: &mut Job, now: Nanos) -> Result<bool, StorageError> {
        job.error
            .take()
            .map_or(Ok(()), |error| Err(StorageError::new(&self.files.directory, "encode a block", error)))?;
        let (mut rest, segment_bytes) = (&job.bytes[..], self.options.segment_bytes);
        for (header, record_bytes, keys) in &job.blocks {
            let block;
            (block, rest) = rest.split_at(header.block_bytes() as usize);
            let fits_at = |position: u64| position + header.block_bytes() <= segment_bytes;
            // Plain records are cheaper to read.
            if !job.has_rows && (block.len() >= *record_bytes || !fits_at(HEADER_BYTES as u64)) {
                return Ok(false);
            }
            if self.active.as_ref().is_some_and(|active| active.index.records > 0 && !fits_at(active.index.end)) {
                self.roll()?;
            }
            if self.active.is_none() {
                self.begin_segment(None)?;
            }
            let Some(active) = &mut self.active else { return Ok(false) };
            active.append(block, &self.files.directory)?;
            active.index.add_block(header, block.len());
            active.index.topics.add_keys(job.filter_keys[keys.clone()].iter().copied());
            self.view.count_saved(record_bytes.saturating_sub(block.len()) as u64);
            self.counts.bytes_written += block.len() as u64;
            self.pending.wrote(*record_bytes, |_| {});
            self.note_write(block.len().max(*record_bytes), now)?;
        }
        Ok(job.is_complete)
    }
}
