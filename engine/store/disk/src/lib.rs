//! The file system operations that the logs need. They are behind a trait so that tests can make each of them fail.
//!
//! - **Threads**: any thread that holds a [`DiskFile`]. Every call blocks.
//! - **Errors**: after a failed write or sync, the contents on disk are unknown. The kernel reports the error once and
//!   marks the pages clean, so a later successful `fdatasync` does not cover them. The caller must abandon the file
//!   instead of retrying.
//! - **Invariant**: data covered by a successful `fdatasync` is durable, as is the file's length. The file's directory
//!   entry is durable only after [`Disk::sync_directory`].
#![forbid(unsafe_code)]

pub mod checked_line;
#[cfg(any(test, feature = "fault-injection"))]
pub mod fault;
pub mod pinned;
mod real;

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use eventstream_text::replace::{self, Steps, directory_of};

pub use self::real::RealDisk;

/// File and directory operations.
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
    /// Like [`open_to_read`](Self::open_to_read), for a single read that the limit on readers must not refuse.
    fn open_briefly(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(std::fs::File::open(path)?))
    }
    /// Returns the inode number and the length of the file that has this name now.
    fn stat(&self, path: &Path) -> io::Result<(u64, u64)> {
        path.metadata().map(|file| (file.ino(), file.len()))
    }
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

pub struct Replacement<'d> {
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
