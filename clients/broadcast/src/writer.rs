//! The engine's side of a buffer. It is not part of this crate's API.
//!
//! ```text
//!   NewFile::allocate ─► the previous run exits ─► Lock::take ─► NewFile::publish ─► one Writer per worker
//! ```
//!
//! - **Invariant**: a file has all of its memory before it gets its name, and is never truncated. A lack of memory can
//!   therefore fail a start, but not a write.

use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{AtFlags, CWD, FallocateFlags, Mode, OFlags};
use rustix::mm::ProtFlags;

use crate::file::{self, CLOSED, DELAYED_SINCE, HEARTBEAT, Header, Mapping, SILENCE_NS};
pub use crate::file::{RING_BYTES_MAX, RING_BYTES_MIN};
use crate::ring::WriteCursor;
pub use crate::ring::{Batch, Record};

/// See statfs(2).
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// The exclusive right to a buffer's name. It is a file of its own, which a reader cannot open and so cannot lock.
pub struct Lock {
    buffer: PathBuf,
    file: File,
    owner: String,
    /// The series and the number of events with which the previous run has closed its file.
    previous: Option<(u64, u64)>,
    /// The identity of this run's file, once it has the name.
    published: Option<(u64, u64)>,
}

impl Lock {
    /// Locks the name of the buffer at `buffer` for the run `owner`. The inner error is the run that holds the lock.
    pub fn take(buffer: &Path, owner: &str) -> io::Result<Result<Self, String>> {
        let path = Self::path(buffer);
        loop {
            let file = Self::open(&path)?;
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => return io::read_to_string(file).map(Err),
                locked => locked?,
            }
            // The previous holder may have removed the file since it was opened.
            if fs::metadata(&path).ok().as_ref().map(file::identity) == Some(file::identity(&file.metadata()?)) {
                file.set_len(0)?;
                let previous = retire(buffer);
                let lock = Self { buffer: buffer.to_owned(), file, owner: owner.to_owned(), previous, published: None };
                // If the file system is full, `make_room` tries again.
                let _ = lock.sign();
                return Ok(Ok(lock));
            }
        }
    }

    /// Returns the path of a buffer's lock file.
    pub fn path(buffer: &Path) -> PathBuf {
        buffer.with_added_extension("lock")
    }

    /// Opens or creates a lock file, without locking it.
    pub fn open(path: &Path) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    fn sign(&self) -> io::Result<()> {
        self.file.write_all_at(self.owner.as_bytes(), 0)
    }

    /// Deletes the previous run's file, which frees its memory unless a reader maps it.
    pub fn make_room(&self) {
        let _ = fs::remove_file(&self.buffer);
        let _ = self.sign();
    }

    /// Returns whether this run's file has the name `path`, so that a new reader would find it.
    pub fn is_readable_at(&self, path: &Path) -> bool {
        fs::metadata(path).is_ok_and(|metadata| Some(file::identity(&metadata)) == self.published)
    }
}

/// Makes the readers of a file look for the next one. Returns its series and count, unless its engine has crashed
/// after writing to it. A successor that is killed during a takeover therefore leaves no gap.
fn retire(path: &Path) -> Option<(u64, u64)> {
    let file = file::open(path, OFlags::RDWR | OFlags::NOFOLLOW).ok()?;
    let header = Header::read(&file).ok()?;
    // After a crash, this saves the readers the wait for the heartbeat to expire.
    file.write_all_at(&[0; 8], 8 * HEARTBEAT as u64).ok()?;
    let mut closed = [0; 8];
    file.read_exact_at(&mut closed, 8 * CLOSED as u64).ok()?;
    let is_unused =
        || Mapping::new(&file, header, ProtFlags::READ).is_ok_and(|it| it.rings().all(|it| it.count() == 0));
    let count = u64::from_le_bytes(closed).checked_sub(1).or_else(|| is_unused().then_some(header.earlier_count))?;
    Some((header.series, count))
}

impl Drop for Lock {
    /// Removes the file, which an engine of another user could not open.
    fn drop(&mut self) {
        let _ = fs::remove_file(Self::path(&self.buffer));
    }
}

/// A file that has no name yet, and so disappears if the process is killed.
pub struct NewFile {
    file: File,
    mapping: Mapping,
}

impl NewFile {
    /// Checks that a directory can hold a buffer. Writing back to a disk would stall the writers.
    pub fn check_directory(directory: &Path) -> io::Result<()> {
        if !directory.metadata()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        if rustix::fs::statfs(directory)?.f_type as u64 != TMPFS_MAGIC {
            return Err(io::Error::other("it is not in memory (tmpfs)"));
        }
        Ok(())
    }

    /// Returns the size of a file with these rings.
    pub fn size_bytes(ring_count: usize, ring_bytes: u64) -> u64 {
        Header { ring_count, ring_bytes, series: 0, earlier_count: 0 }.file_bytes()
    }

    pub fn allocate(path: &Path, ring_count: usize, ring_bytes: u64) -> io::Result<Self> {
        let directory = path.parent().unwrap_or(path);
        Self::check_directory(directory)?;
        let mode = Mode::RUSR | Mode::WUSR | Mode::RGRP;
        let file = File::from(rustix::fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, mode)?);
        // The umask may have removed the group's permission.
        rustix::fs::fchmod(&file, mode)?;
        let header = Header { ring_count, ring_bytes, series: RandomState::new().hash_one(path), earlier_count: 0 };
        rustix::io::retry_on_intr(|| rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, header.file_bytes()))?;
        let mapping = Mapping::new(&file, header, ProtFlags::READ | ProtFlags::WRITE)?;
        Ok(Self { file, mapping })
    }

    pub fn ring_count(&self) -> usize {
        self.mapping.header.ring_count
    }

    /// Returns whether the file system is large enough for a takeover, which needs a second file for this buffer and
    /// for the `other_bytes` of its neighbors.
    pub fn fits_twice(&self, other_bytes: u64) -> bool {
        rustix::fs::fstatvfs(&self.file).is_ok_and(|system| {
            system.f_blocks == 0
                || system.f_blocks * system.f_frsize >= 2 * (self.mapping.header.file_bytes() + other_bytes)
        })
    }

    /// Replaces the previous run's file. Returns the writer of each ring.
    pub fn publish(self, lock: &mut Lock, now_ns: u64) -> io::Result<Vec<Writer>> {
        let Self { file, mut mapping } = self;
        let path = &lock.buffer;
        if let Some((series, earlier_count)) = lock.previous {
            mapping.header = Header { series, earlier_count, ..mapping.header };
        }
        mapping.header.write(&file)?;
        mapping.words()[HEARTBEAT].store(now_ns, Ordering::Relaxed);
        // A link cannot replace a file, so the file first gets a temporary name.
        let temporary = path.with_added_extension("new");
        let _ = fs::remove_file(&temporary);
        let unnamed = format!("/proc/self/fd/{}", file.as_raw_fd());
        rustix::fs::linkat(CWD, unnamed, CWD, &temporary, AtFlags::SYMLINK_FOLLOW)?;
        fs::rename(&temporary, path).inspect_err(|_| _ = fs::remove_file(&temporary))?;
        lock.published = Some(file::identity(&file.metadata()?));
        let progress = mapping.rings().map(|_| WriterProgress::default()).collect();
        let file = Arc::new(WrittenFile { mapping, progress });
        let writer = |index| Writer { file: file.clone(), index, cursor: WriteCursor::default() };
        Ok((0..file.progress.len()).map(writer).collect())
    }
}

/// A file that is closed when its last writer is dropped.
struct WrittenFile {
    mapping: Mapping,
    progress: Vec<WriterProgress>,
}

impl Drop for WrittenFile {
    fn drop(&mut self) {
        let Self { mapping, .. } = self;
        let count = mapping.rings().fold(mapping.header.earlier_count, |sum, ring| sum.wrapping_add(ring.count()));
        // Relaxed: the next run reads this after it has taken the lock.
        mapping.words()[CLOSED].store(count.wrapping_add(1), Ordering::Relaxed);
        mapping.words()[HEARTBEAT].store(0, Ordering::Relaxed);
    }
}

/// The last report of a ring's writer, from which any writer computes the file's delay. Relaxed, because the times
/// publish no other data, and the next heartbeat corrects a stale result.
#[derive(Default)]
struct WriterProgress {
    /// The time of its heartbeat, or zero if it has written no event.
    beat_ns: AtomicU64,
    delayed_since_ns: AtomicU64,
}

impl WriterProgress {
    fn delayed_since_ns(&self, now_ns: u64) -> Option<u64> {
        let reported = Some(self.delayed_since_ns.load(Ordering::Relaxed)).filter(|since_ns| *since_ns != 0);
        // A writer whose thread hangs reports nothing.
        let beat_ns = self.beat_ns.load(Ordering::Relaxed);
        reported.or((beat_ns != 0 && now_ns.saturating_sub(beat_ns) >= SILENCE_NS).then_some(beat_ns))
    }
}

/// The only writer of one ring.
pub struct Writer {
    file: Arc<WrittenFile>,
    index: usize,
    cursor: WriteCursor,
}

impl Writer {
    /// Appends and publishes a record. Returns whether it was too large.
    pub fn write(&mut self, record: Record<'_>) -> bool {
        self.cursor.write(self.file.mapping.ring(self.index), record)
    }

    /// Publishes the records that `fill` pushes, and returns their number.
    #[inline(always)]
    pub fn write_batch(&mut self, fill: impl FnOnce(&mut Batch<'_>)) -> u64 {
        let ring = self.file.mapping.ring(self.index);
        let mut batch = self.cursor.batch(ring);
        fill(&mut batch);
        self.cursor.publish(ring, batch)
    }

    /// Returns whether this ring has had an event.
    pub fn is_used(&self) -> bool {
        self.file.mapping.ring(self.index).count() > 0
    }

    /// Returns whether no ring has had an event.
    pub fn is_file_unused(&self) -> bool {
        self.file.mapping.rings().all(|ring| ring.count() == 0)
    }

    /// Shows the readers that the engine is alive, and the arrival time of this ring's oldest delayed event. Times
    /// count from 1970.
    pub fn beat(&self, now_ns: u64, delayed_since_ns: Option<u64>) {
        let WrittenFile { mapping, progress } = &*self.file;
        progress[self.index].beat_ns.store(if self.is_used() { now_ns } else { 0 }, Ordering::Relaxed);
        progress[self.index].delayed_since_ns.store(delayed_since_ns.unwrap_or(0), Ordering::Relaxed);
        let oldest_ns = progress.iter().filter_map(|writer| writer.delayed_since_ns(now_ns)).min();
        mapping.words()[DELAYED_SINCE].store(oldest_ns.unwrap_or(0), Ordering::Relaxed);
        mapping.words()[HEARTBEAT].store(now_ns, Ordering::Relaxed);
    }
}
