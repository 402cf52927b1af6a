//! Replaces a closed segment with its compressed form, and back.
//!
//! The new form is written to a temporary file, synced, and renamed over the segment, so a crash leaves exactly one
//! complete copy. Readers that have the old file open continue to read it. The file name stays the same, so that an
//! older engine finds the file and rejects its version instead of overlooking it.
//!
//! - **Thread**: the compression thread, or a command that holds the data directory's lock.
//! - **Invariant**: a segment is replaced only if all its records are intact, and each block has been decompressed
//!   again and compared with them. A corrupt segment is left as it is.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError};

use super::super::disk::DiskFile;
use super::super::error::StorageError;
use super::super::format::{
    BLOCK_MAGIC, BlockDecoder, BlockEncoder, BlockHeader, HEADER_BYTES, Place, Records, TRAILER_MAGIC, checksum_body,
    place,
};
use super::closing::EARLY_CLOSE_BYTES;
use super::compressed::BlockCursor;
use super::files::{REPLACEMENT, write_index};
use super::index::Index;
use super::scan::{Scan, Step, Window};
use super::view::{Segment, View};

/// Number of bytes written between two syncs. Small steps keep the log's own syncs and a shutdown from waiting long.
const SYNC_BYTES: u64 = 4 << 20;

impl View {
    /// Returns the segments that are waiting for compression, oldest first. A small last segment is left as it is, so
    /// that an older engine can still open a directory that has hardly been used.
    pub(crate) fn compressible(&self) -> Vec<Arc<Segment>> {
        let segments = self.segments();
        let small_last = segments.last().is_some_and(|last| last.end() < EARLY_CLOSE_BYTES);
        let is_compressible = |segment: &&Arc<Segment>| {
            let is_plain =
                |index: &Arc<Index>| !index.is_compressed && index.records > 0 && index.quarantined.is_empty();
            segment.index().is_some_and(is_plain) && segment.replacement.get().is_none()
        };
        segments[..segments.len() - usize::from(small_last)].iter().filter(is_compressible).cloned().collect()
    }

    /// Compresses all closed segments on the calling thread. The log must be open for writing.
    pub fn compress_closed(&self) -> Result<(), StorageError> {
        self.compressible().iter().try_for_each(|segment| self.compress(segment, &AtomicBool::new(false)).map(drop))
    }

    /// Compresses a segment, and returns its new size. Returns `None` if retention has deleted it.
    ///
    /// Fails with `InvalidData` if the segment is corrupt, and with `Interrupted` once `stop` is set.
    pub(crate) fn compress(&self, segment: &Segment, stop: &AtomicBool) -> Result<Option<u64>, StorageError> {
        let path = self.directory.join(segment.file());
        let compressed = self.disk.open_to_read(&path).and_then(|source| {
            let mut output = Output::create(self, stop)?;
            let index = write_compressed(&*source, segment, &mut output)?;
            // Declared last, so that it is released before the source is closed. Freeing the source's space is slow.
            let _names = self.lock_names(stop)?;
            // Retention removes a segment from the list first, and then deletes its file while holding the lock.
            self.has(segment).then_some(()).ok_or(ErrorKind::NotFound)?;
            output.replace(&path)?;
            let bytes = index.end;
            let _ = segment.replacement.set(Arc::new(Segment::closed(index)));
            // Until the rename is durable, a crash can bring back the plain segment, which needs its index file.
            self.disk.sync_directory(&self.directory)?;
            let _ = self.disk.remove(&self.directory.join(segment.header.name.index_file()));
            Ok(bytes)
        });
        match compressed {
            Err(error) if self.has(segment) => Err(StorageError::new(&path, "compress", error)),
            compressed => Ok(compressed.ok()),
        }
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

    /// Converts the compressed segments to the plain format, and calls `converted` after each. The log must not be open
    /// for writing. The records of corrupt blocks become gaps.
    pub fn decompress(&self, mut converted: impl FnMut(&Index)) -> Result<(), StorageError> {
        let (disk, stop) = (&*self.disk, AtomicBool::new(false));
        for segment in self.segments().iter().filter(|segment| segment.is_compressed()) {
            let path = self.directory.join(segment.file());
            let written = disk.open_to_read(&path).and_then(|source| {
                let mut output = Output::create(self, &stop)?;
                let index = write_plain(&*source, segment, &mut output)?;
                output.replace(&path)?;
                Ok(index)
            });
            let index = written.map_err(StorageError::at(&path, "decompress"))?;
            write_index(disk, &self.directory, &index)?;
            disk.sync_directory(&self.directory).map_err(StorageError::at(&self.directory, "sync"))?;
            converted(&index);
        }
        Ok(())
    }
}

/// Writes the compressed form of a plain segment, and returns its index.
fn write_compressed(source: &dyn DiskFile, segment: &Segment, out: &mut Output) -> io::Result<Index> {
    let invalid = |why: String| io::Error::new(ErrorKind::InvalidData, why);
    let (header, salt, next_offset) = (&segment.header, segment.header.name.salt, segment.next_offset());
    let mut scan =
        Scan { file: source, salt, epoch: Some(header.epoch), end: segment.end(), limit_offset: next_offset };
    let (mut encoder, mut decoder) = (BlockEncoder::new()?, BlockDecoder::default());
    let (mut window, mut original, mut decoded) = (Window::default(), Records::default(), Records::default());
    let (mut table, mut summary) = (Vec::new(), None::<BlockHeader>);
    let mut position = HEADER_BYTES as u64;
    out.write(&header.encode_compressed())?;
    for offset in segment.base_offset()..next_offset {
        let Step::Record { bytes, .. } = scan.step(&mut window, position, offset)? else {
            return Err(invalid(format!("the record at offset {offset} is corrupt")));
        };
        let record = window.peek(position, bytes);
        encoder.push(record).ok_or_else(|| invalid(format!("the record at offset {offset} is not an event")))?;
        original.push(record);
        position += bytes as u64;
        if (encoder.is_full() || offset + 1 == next_offset)
            && let Some((block, body)) = encoder.finish()?
        {
            if out.stop.load(Ordering::Relaxed) || !out.view.has(segment) {
                return Err(ErrorKind::Interrupted.into());
            }
            decoder.body = body;
            if decoder.decode(&block, &mut decoded).is_none() || decoded != original {
                return Err(io::Error::other(format!("the block that ends at offset {offset} failed verification")));
            }
            original.clear();
            let block_header = block.encode(BLOCK_MAGIC, salt);
            out.write(&[&block_header[..], &decoder.body].concat())?;
            table.extend(block_header);
            summary = Some(summary.map_or(block, |summary| summary.followed_by(&block)));
        }
    }
    let trailer = summary.ok_or_else(|| invalid("it has no records".to_owned()))?.with_body(&table);
    table.extend(trailer.encode(TRAILER_MAGIC, salt));
    out.write(&table)?;
    out.sync()?;
    Ok(Index::of_compressed(header.clone(), Some(&trailer), out.length))
}

/// Writes the plain form of a compressed segment, and returns its index.
fn write_plain(source: &dyn DiskFile, segment: &Segment, out: &mut Output) -> io::Result<Index> {
    let (salt, epoch) = (segment.header.name.salt, segment.header.epoch);
    let mut cursor = BlockCursor::open(source, salt)?;
    let mut index = Index::new(segment.header.clone(), 0);
    out.write(&segment.header.encode())?;
    for block in std::mem::take(&mut cursor.table).blocks {
        if !cursor.load(source, &block)? {
            continue;
        }
        // After a gap in the offsets, a reader expects as much unreadable space as the missing records would take.
        out.write(&vec![0; index.skip_to(block.header.first_offset) as usize])?;
        for number in 0..cursor.records.ranges.len() {
            let range = cursor.records.ranges[number].clone();
            let record = cursor.records.get(number).ok_or(ErrorKind::InvalidData)?;
            index.add(&record, out.length + range.start as u64, range.len());
            let to = Place { offset: record.offset, epoch, time_ns: record.time_ns, salt };
            checksum_body(&mut cursor.records.bytes[range.clone()]);
            place(&mut cursor.records.bytes[range], &to);
        }
        out.write(&cursor.records.bytes)?;
    }
    out.write(&vec![0; index.skip_to(segment.next_offset()) as usize])?;
    out.sync()?;
    Ok(index)
}

/// The temporary file that will replace a segment. It is deleted when dropped.
struct Output<'d> {
    view: &'d View,
    stop: &'d AtomicBool,
    file: Box<dyn DiskFile>,
    length: u64,
    synced: u64,
}

impl<'d> Output<'d> {
    fn create(view: &'d View, stop: &'d AtomicBool) -> io::Result<Self> {
        let (path, _names) = (view.directory.join(REPLACEMENT), view.lock_names(stop)?);
        let _ = view.disk.remove(&path);
        Ok(Self { view, stop, file: view.disk.create(&path)?, length: 0, synced: 0 })
    }

    /// Appends to the file. Fails rather than take more than half of the free space, which the log itself may need.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self
            .view
            .disk
            .free_bytes(&self.view.directory)
            .is_some_and(|free| free < self.length + 2 * bytes.len() as u64)
        {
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

    fn replace(&self, segment: &Path) -> io::Result<()> {
        self.view.disk.rename(&self.view.directory.join(REPLACEMENT), segment)
    }
}

impl Drop for Output<'_> {
    fn drop(&mut self) {
        if let Ok(_names) = self.view.lock_names(self.stop) {
            let _ = self.view.disk.remove(&self.view.directory.join(REPLACEMENT));
        }
    }
}
