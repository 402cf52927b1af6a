//! The file system operations that the log needs. They are behind a trait so that the simulator can inject lost, torn,
//! delayed and failed writes, and bit flips.
//!
//! - **Errors**: after a failed write or sync, the contents on disk are unknown. The kernel marks the pages clean, so a
//!   later successful sync does not cover them. The node must be reopened, which rewrites any data that is not provably
//!   durable.
//! - **Invariant**: data covered by a successful [`sync`](Disk::sync) is durable. The file's directory entry is durable
//!   only after [`sync_names`](Disk::sync_names).

mod files;

pub use files::FileDisk;

use std::io;

/// Access to the files in one directory, by file name.
pub trait Disk {
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates the file if it does not exist, and reserves `preallocate_bytes` of space, which reads as zeros.
    fn create(&mut self, name: &str, preallocate_bytes: u64) -> io::Result<()>;
    /// Writes all of `bytes`. On error, an unknown part of the data may have been written.
    fn write(&mut self, name: &str, position: u64, bytes: &[u8]) -> io::Result<()>;
    /// Reads until `buffer` is full or the end of the file is reached. Returns the number of bytes read.
    fn read(&self, name: &str, position: u64, buffer: &mut [u8]) -> io::Result<usize>;
    fn length(&self, name: &str) -> io::Result<u64>;
    fn truncate(&mut self, name: &str, length: u64) -> io::Result<()>;
    fn sync(&mut self, name: &str) -> io::Result<()>;
    /// Syncs the directory, which makes file creations and removals durable.
    fn sync_names(&mut self) -> io::Result<()>;
    /// Removes a file. Succeeds if the file does not exist.
    fn remove(&mut self, name: &str) -> io::Result<()>;
}

/// Reads an entire file.
pub fn read_all(disk: &dyn Disk, name: &str) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(disk.length(name)?).map_err(io::Error::other)?];
    let count = disk.read(name, 0, &mut bytes)?;
    bytes.truncate(count);
    Ok(bytes)
}
