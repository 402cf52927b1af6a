//! Replaces a closed segment with its compressed form.
//!
//! The new form is written to a temporary file, synced, and renamed over the segment, so a crash leaves exactly one
//! complete copy. Readers that have the old file open continue to read it.
//!
//! - **Thread**: the compression thread, or a command that holds the data directory's lock.
//! - **Invariant**: a segment is replaced only if all its records are intact. A corrupt segment is left as it is.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError};

use super::super::disk::DiskFile;
use super::super::error::StorageError;
use super::super::format::{BLOCK_MAGIC, BlockHeader, Form, HEADER_BYTES, SegmentHeader, TRAILER_MAGIC};
use super::files::REPLACEMENT;
use super::index::Index;
use super::merge::{MergeJob, Merger, invalid};
use super::pool::Pool;
use super::scan::{Scan, Step, Window};
use super::view::{Segment, View};

/// Maximum number of threads that compress a segment. Each needs about 20 MiB.
const THREADS_MAX: usize = 16;
/// Size of the backlog for which a thread is started. For less, filling its buffers and caches costs too large a share.
const THREAD_BYTES: u64 = 32 << 20;
/// Number of bytes written between two syncs. Small steps keep the log's own syncs and a shutdown from waiting long.
const SYNC_BYTES: u64 = 4 << 20;

/// The memory that one segment's compression leaves to the next, so that the kernel need not map and zero it again.
#[derive(Default)]
pub(crate) struct CompressionBuffers {
    merger: Merger,
    job: MergeJob,
}

impl View {
    /// Returns the segments that are waiting for compression, oldest first.
    pub(crate) fn compressible(&self) -> Vec<Arc<Segment>> {
        let is_compressible = |segment: &&Arc<Segment>| {
            let is_plain =
                |index: &Arc<Index>| !index.is_compressed && index.records > 0 && index.quarantined.is_empty();
            segment.index().is_some_and(is_plain) && segment.replacement.get().is_none()
        };
        self.outline().changing.iter().filter(is_compressible).cloned().collect()
    }

    /// Returns the number of threads that the backlog justifies.
    fn compression_threads(&self) -> usize {
        let wanted: u64 = self.compressible().iter().map(|segment| (segment.end() / THREAD_BYTES).max(1)).sum();
        let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
        let allowed = self.pool.get().map_or(THREADS_MAX, |(count, _)| 2 * count).min(THREADS_MAX);
        cpu_count.min(allowed).min(wanted as usize)
    }

    /// Compresses all closed segments, and waits for that. The log must be open for writing.
    pub fn compress_closed(&self) -> Result<(), StorageError> {
        let (mut buffers, stop) = Default::default();
        self.compressible().iter().try_for_each(|segment| self.compress(segment, &mut buffers, &stop).map(drop))
    }

    /// Compresses a segment, and returns its new size. Returns `None` if retention has deleted it.
    ///
    /// Fails with `InvalidData` if the segment is corrupt, and with `Interrupted` once `stop` is set.
    pub(crate) fn compress(
        &self,
        segment: &Segment,
        buffers: &mut CompressionBuffers,
        stop: &AtomicBool,
    ) -> Result<Option<u64>, StorageError> {
        let path = self.directory.join(segment.file());
        let compressed = self.disk.open_to_read(&path).and_then(|source| {
            let mut output = Output::create(self, stop)?;
            let index = write_compressed(&*source, segment, buffers, &mut output)?;
            let bytes = index.end;
            // This comes before the source is closed, because freeing its space is slow.
            self.adopt_output(segment, index, stop).map(|()| bytes)
        });
        match compressed {
            Err(error) if self.has(segment) => Err(StorageError::new(&path, "compress", error)),
            compressed => Ok(compressed.ok()),
        }
    }

    /// Puts the finished [`Output`] in the place of a segment. Fails with `NotFound` if retention has deleted that.
    pub(super) fn adopt_output(&self, segment: &Segment, index: Index, stop: &AtomicBool) -> io::Result<()> {
        let _names = self.lock_names(stop)?;
        // Retention removes a segment from the list first, and then deletes its file while holding the lock.
        self.has(segment).then_some(()).ok_or(ErrorKind::NotFound)?;
        self.disk.rename(&self.directory.join(REPLACEMENT), &self.directory.join(segment.file()))?;
        self.count_saved(segment.end().saturating_sub(index.end));
        self.replace_later(segment, index);
        // Until the rename is durable, a crash can bring back the plain segment, which needs its index file.
        self.disk.sync_directory(&self.directory)?;
        let _ = self.disk.remove(&self.directory.join(segment.header.name.index_file()));
        Ok(())
    }

    /// Locks the stream's file names for a background thread. Fails if `stop` is set.
    pub(super) fn lock_names(&self, stop: &AtomicBool) -> io::Result<MutexGuard<'_, ()>> {
        let names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        if stop.load(Ordering::Relaxed) { Err(ErrorKind::Interrupted.into()) } else { Ok(names) }
    }

    /// Deletes a partly compressed segment. If the background threads' `stop` flag is set, they change no file names
    /// after this returns, even if they are still running.
    pub(crate) fn discard_replacement(&self) {
        let _names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = self.disk.remove(&self.directory.join(REPLACEMENT));
    }
}

/// Writes the compressed form of a segment, and returns its index.
fn write_compressed(
    source: &dyn DiskFile,
    segment: &Segment,
    buffers: &mut CompressionBuffers,
    out: &mut Output,
) -> io::Result<Index> {
    let (header, salt, limit_offset) = (&segment.header, segment.header.name.salt, segment.next_offset());
    let (epoch, end) = (Some(header.epoch), segment.end());
    let mut scan = Scan { file: source, salt, epoch, end, limit_offset, has_blocks: true };
    let mut source_header = [0; HEADER_BYTES];
    source.pread(&mut source_header, 0)?;
    out.write(&header.encode_as(Form::Compressed, SegmentHeader::allows_users(&source_header)))?;
    // After a failure, they may hold part of a block, so only a success returns them.
    let CompressionBuffers { merger, mut job } = std::mem::take(buffers);
    let mut blocks = BlockWriter::new(segment, out, merger);
    blocks.pool.start_threads("compress", blocks.out.view.compression_threads());
    let mut window = Window::default();
    let (mut position, mut offset) = (HEADER_BYTES as u64, segment.base_offset());
    while offset < limit_offset {
        let corrupt = || invalid(format!("the record at offset {offset} is corrupt"));
        let (bytes, next_offset) = match scan.step(&mut window, position, offset)? {
            Step::Record { bytes, .. } => {
                job.add_record(window.peek(position, bytes));
                (bytes, offset + 1)
            }
            Step::Block { bytes, next_offset } => {
                let block = window.peek(position, bytes);
                job.add_block(BlockHeader::decode(block, BLOCK_MAGIC, salt).ok_or_else(corrupt)?, block);
                if blocks.pool.thread_count() == 0 {
                    // One block at a time stays in the CPU's cache, and reuses the memory of the previous one.
                    blocks.pool.local.add_sources(&mut job);
                    if !job.blocks.finished.is_empty() {
                        blocks.write(&mut job)?;
                    }
                }
                (bytes, next_offset)
            }
            _ => return Err(corrupt()),
        };
        if job.is_full() || next_offset >= limit_offset {
            job = blocks.submit(job)?;
        }
        (position, offset) = (position + bytes as u64, next_offset);
    }

    let index = blocks.finish()?;
    *buffers = CompressionBuffers { merger: blocks.pool.local, job };
    Ok(index)
}

/// Appends the blocks of finished jobs to a compressed segment.
pub(super) struct BlockWriter<'a, 'd> {
    segment: &'a Segment,
    out: &'a mut Output<'d>,
    pool: Pool<Merger>,
    table: Vec<u8>,
    summary: Option<BlockHeader>,
}

impl<'a, 'd> BlockWriter<'a, 'd> {
    pub fn new(segment: &'a Segment, out: &'a mut Output<'d>, merger: Merger) -> Self {
        Self { segment, out, pool: Pool::new(merger), table: Vec::new(), summary: None }
    }

    /// Returns the next job.
    pub fn submit(&mut self, job: MergeJob) -> io::Result<MergeJob> {
        self.pool.submit(job);
        let written = if self.pool.is_full() { self.write_next()? } else { None };
        Ok(written.map(MergeJob::recycled).unwrap_or_default())
    }

    /// Writes the blocks of the oldest job, if there is one, and returns it.
    fn write_next(&mut self) -> io::Result<Option<MergeJob>> {
        self.pool.take().map(|mut job| self.write(&mut job).map(|()| job)).transpose()
    }

    fn write(&mut self, job: &mut MergeJob) -> io::Result<()> {
        job.error.take().map_or(Ok(()), Err)?;
        if self.out.stop.load(Ordering::Relaxed) || !self.out.view.has(self.segment) {
            return Err(ErrorKind::Interrupted.into());
        }
        for (header, mut bytes) in std::mem::take(&mut job.blocks.finished) {
            let encoded = header.encode(BLOCK_MAGIC, self.segment.header.name.salt);
            bytes[..encoded.len()].copy_from_slice(&encoded);
            self.out.write(&bytes)?;
            job.blocks.spare = bytes;
            self.table.extend(encoded);
            self.summary = Some(self.summary.map_or(header, |summary| summary.followed_by(&header)));
        }
        Ok(())
    }

    pub fn finish(&mut self) -> io::Result<Index> {
        while self.write_next()?.is_some() {}
        let trailer = self.summary.ok_or_else(|| invalid("it has no records".to_owned()))?.with_body(&self.table);
        self.table.extend(trailer.encode(TRAILER_MAGIC, self.segment.header.name.salt));
        self.out.write(&self.table)?;
        self.out.sync()?;
        Ok(Index::of_compressed(self.segment.header.clone(), Some(&trailer), self.out.length))
    }
}

/// The temporary file that will replace a segment. It is deleted when dropped.
pub(super) struct Output<'d> {
    view: &'d View,
    stop: &'d AtomicBool,
    file: Box<dyn DiskFile>,
    length: u64,
    synced: u64,
}

impl<'d> Output<'d> {
    pub fn create(view: &'d View, stop: &'d AtomicBool) -> io::Result<Self> {
        let (path, _names) = (view.directory.join(REPLACEMENT), view.lock_names(stop)?);
        let _ = view.disk.remove(&path);
        Ok(Self { view, stop, file: view.disk.create(&path)?, length: 0, synced: 0 })
    }

    /// Appends to the file. Fails rather than take more than half of the free space, which the log itself may need.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let free_bytes = self.view.disk.free_bytes(&self.view.directory);
        if free_bytes.is_some_and(|free| free < self.length + 2 * bytes.len() as u64) {
            return Err(io::Error::new(ErrorKind::StorageFull, "the disk has too little free space for the new copy"));
        }
        self.file.pwrite_all(bytes, self.length)?;
        self.length += bytes.len() as u64;
        if self.length - self.synced >= SYNC_BYTES { self.sync() } else { Ok(()) }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.synced = self.length;
        self.file.fdatasync()
    }
}

impl Drop for Output<'_> {
    fn drop(&mut self) {
        if let Ok(_names) = self.view.lock_names(self.stop) {
            let _ = self.view.disk.remove(&self.view.directory.join(REPLACEMENT));
        }
    }
}
