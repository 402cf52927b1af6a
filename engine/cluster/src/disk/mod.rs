//! The few things that the log asks of a file system, behind a trait: the simulator's disk loses, tears, delays, fails and flips.
//!
//! - **Errors**: a write or a sync that failed says nothing about what is on disk. The kernel marks the pages clean, and a later sync that
//!   succeeds does not cover them. A node that gets an error here is opened again, which writes again what it cannot prove to be durable.
//! - **Invariant**: what a successful [`sync`](Disk::sync) covers is on disk. The file's name is there only after
//!   [`sync_names`](Disk::sync_names).

mod files;

pub use files::FileDisk;

use std::io;

/// The files of one directory, by name.
pub trait Disk {
    fn list(&self) -> io::Result<Vec<String>>;
    /// Makes a file if it is not there, and sets room aside in it; the room reads as zeros.
    fn create(&mut self, name: &str, room: u64) -> io::Result<()>;
    /// Writes all or fails; how much of it was written then is unknown.
    fn write(&mut self, name: &str, position: u64, bytes: &[u8]) -> io::Result<()>;
    /// Reads until `buffer` is full or the file ends, and gives the number of bytes.
    fn read(&self, name: &str, position: u64, buffer: &mut [u8]) -> io::Result<usize>;
    fn length(&self, name: &str) -> io::Result<u64>;
    fn truncate(&mut self, name: &str, length: u64) -> io::Result<()>;
    fn sync(&mut self, name: &str) -> io::Result<()>;
    /// Makes it durable which files there are.
    fn sync_names(&mut self) -> io::Result<()>;
    /// A file that is not there is as good as removed.
    fn remove(&mut self, name: &str) -> io::Result<()>;
}

/// A whole file.
pub(crate) fn read_all(disk: &dyn Disk, name: &str) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(disk.length(name)?).map_err(io::Error::other)?];
    let count = disk.read(name, 0, &mut bytes)?;
    bytes.truncate(count);
    Ok(bytes)
}
