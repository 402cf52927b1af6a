//! The file system operations that storage needs. They are behind a trait so that tests can make each of them fail.
//!
//! - **Threads**: any thread that holds a [`DiskFile`]. Every call blocks.
//! - **Errors**: after a failed write or sync, the contents on disk are unknown. The kernel reports the error once and
//!   marks the pages clean, so a later successful `fdatasync` does not cover them. The caller must abandon the file
//!   instead of retrying.
//! - **Invariant**: data covered by a successful `fdatasync` is durable, as is the file's length. The file's directory
//!   entry is durable only after [`Disk::sync_directory`].

#[cfg(any(test, feature = "fault-injection"))]
mod faults;
#[cfg(any(test, feature = "fault-injection"))]
mod faulty;
#[cfg(any(test, feature = "fault-injection"))]
mod journal;
#[cfg(any(test, feature = "fault-injection"))]
mod power_cut;
mod real;
mod sync_watch;

pub use eventstream_text::replace::keep_owner;
#[cfg(any(test, feature = "fault-injection"))]
pub use faults::Faults;
#[cfg(any(test, feature = "fault-injection"))]
pub use faulty::FaultyDisk;
#[cfg(any(test, feature = "fault-injection"))]
pub use power_cut::power_cut;
pub use real::RealDisk;
pub(crate) use sync_watch::{SyncWatch, replace_file};

use std::io;
use std::path::Path;
use std::sync::Arc;

use eventstream_text::replace::{self, Steps, directory_of};

use super::error::StorageError;

/// File and directory operations used by storage.
pub trait Disk: Send + Sync {
    /// Creates a directory and its parents. Succeeds if it already exists.
    fn create_directory(&self, directory: &Path) -> io::Result<()>;
    /// Returns the names of the files in a directory, in arbitrary order.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;
    /// Creates a new file. Fails if it already exists.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens an existing file read-only.
    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Renames a file within its directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Syncs a directory, which makes its entries durable.
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;
    /// Returns the free space available to an unprivileged process on the directory's file system, in bytes, if known.
    fn free_bytes(&self, _directory: &Path) -> Option<u64> {
        None
    }
}

/// An open file. All I/O uses explicit positions, so threads can share it without sharing a cursor.
pub trait DiskFile: Send + Sync {
    /// Writes all of `bytes`. On error, an unknown part of the data may have been written.
    fn pwrite_all(&self, bytes: &[u8], position: u64) -> io::Result<()>;
    /// Reads until `buffer` is full or the end of the file is reached. Returns the number of bytes read.
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize>;
    fn fdatasync(&self) -> io::Result<()>;
    fn truncate(&self, length: u64) -> io::Result<()>;
    /// Allocates space and extends the file to `length` bytes. The new part reads as zeros.
    fn preallocate(&self, length: u64) -> io::Result<()>;
    /// Writes zeros over a range that already reads as zeros, and waits until they are on disk.
    fn write_zeros(&self, position: u64, bytes: u64) -> io::Result<()>;
    fn length(&self) -> io::Result<u64>;
}

impl dyn Disk + '_ {
    /// Replaces a file atomically and durably.
    pub fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        replace::replace(&Replacement { disk: self, syncs: true }, path, bytes)
    }
}

pub(crate) struct Replacement<'d> {
    pub disk: &'d dyn Disk,
    pub syncs: bool,
}

impl Steps for Replacement<'_> {
    const TEMPORARY: &'static str = "new";

    fn write(&self, new: &Path, _: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = self.disk.create(new)?;
        file.pwrite_all(bytes, 0)?;
        if self.syncs { file.fdatasync() } else { Ok(()) }
    }

    fn commit(&self, new: &Path, old: &Path) -> io::Result<()> {
        self.disk.rename(new, old)?;
        if self.syncs { self.disk.sync_directory(directory_of(old)) } else { Ok(()) }
    }

    fn discard(&self, new: &Path) {
        let _ = self.disk.remove(new);
    }
}

/// Creates a directory and its parents, and syncs each parent so that the new directories survive a power failure.
pub fn make_directory(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    if directory.is_dir() {
        return Ok(());
    }
    let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent {
        make_directory(disk, parent)?;
    }
    disk.create_directory(directory).map_err(StorageError::at(directory, "create"))?;
    let parent = parent.unwrap_or(Path::new("."));
    match disk.sync_directory(parent) {
        // A parent directory that this process cannot read cannot be synced, so skip it.
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(StorageError::new(parent, "sync", error)),
        _ => Ok(()),
    }
}

/// Returns whether `bytes` may be preallocated. The limit is half of the free space, so that unused reservations do not
/// make other writes fail. Free space is checked in advance because, on ext4, a failed `fallocate` keeps all the blocks
/// that it allocated.
pub(crate) fn may_preallocate(disk: &dyn Disk, directory: &Path, bytes: u64) -> bool {
    disk.free_bytes(directory).is_none_or(|free| bytes <= free / 2)
}

/// Returns the disk for this process: the real disk, unless fault injection is compiled in and `EVENTSTREAM_DISK_FAULT`
/// is set.
pub fn for_process() -> Result<Arc<dyn Disk>, String> {
    #[cfg(feature = "fault-injection")]
    if let Some(told) = std::env::var_os("EVENTSTREAM_DISK_FAULT") {
        let told = told.into_string().map_err(|_| "EVENTSTREAM_DISK_FAULT is not UTF-8".to_owned())?;
        return Ok(Arc::new(FaultyDisk::told(&told)?));
    }
    Ok(Arc::new(RealDisk))
}
