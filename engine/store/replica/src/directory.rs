//! The files of one node's log, by name.
//!
//! - **Errors**: after a failed write or sync, the node must be reopened, which rewrites any data that is not provably
//!   durable.
//! - **Invariant**: a sync fails if another process has deleted, replaced or truncated the open file, so that nothing
//!   is acknowledged that a restart would not find.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_disk::{Disk, DiskFile, RealDisk};

/// Maximum number of files kept open for writing. A job writes to at most two segments, the vote file and an index
/// before syncing them. The limit is needed because a log can have more segments than the process has file descriptors.
const OPEN_MAX: usize = 4;

/// A [reader](Self::reader) may use the files concurrently.
pub struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The most recently used file is last.
    open: VecDeque<OpenFile>,
}

struct OpenFile {
    name: String,
    file: Box<dyn DiskFile>,
    inode: u64,
    /// The end of the data that was written through this descriptor.
    written_bytes: u64,
}

fn changed_externally(name: &str) -> io::Error {
    io::Error::other(format!("{name} was deleted, replaced or truncated while it was in use"))
}

fn unless(kind: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

impl Directory {
    /// Opens a directory of the real disk, creating it if necessary.
    pub fn new(path: &Path) -> io::Result<Self> {
        RealDisk.create_directory(path).map(|()| Self::on(Arc::new(RealDisk), path))
    }

    pub fn on(disk: Arc<dyn Disk>, path: &Path) -> Self {
        Self { disk, path: path.to_owned(), open: VecDeque::new() }
    }

    /// Returns another handle to the same directory.
    pub(crate) fn reader(&self) -> Self {
        Self::on(self.disk.clone(), &self.path)
    }

    fn file(&mut self, name: &str) -> io::Result<&mut OpenFile> {
        let open = match self.open.iter().position(|open| open.name == name).and_then(|at| self.open.remove(at)) {
            // Check before each operation, because a write would extend a truncated file again.
            Some(open) if open.file.length()? < open.written_bytes => return Err(changed_externally(name)),
            Some(open) => open,
            None => {
                let path = self.path.join(name);
                OpenFile {
                    name: name.to_owned(),
                    inode: self.disk.stat(&path)?.0,
                    file: self.disk.open(&path)?,
                    written_bytes: 0,
                }
            }
        };
        if self.open.len() == OPEN_MAX {
            self.open.pop_front();
        }
        Ok(self.open.push_back_mut(open))
    }

    pub fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list(&self.path)
    }

    /// Creates the file if it does not exist, and reserves `preallocate_bytes` of space, which reads as zeros.
    pub fn create(&mut self, name: &str, preallocate_bytes: u64) -> io::Result<()> {
        // An open descriptor may belong to a deleted file.
        self.open.retain(|open| open.name != name);
        unless(ErrorKind::AlreadyExists, self.disk.create(&self.path.join(name)).map(drop))?;
        let file = &self.file(name)?.file;
        // The file is still usable if the file system does not support `fallocate`, but syncs are slower.
        if preallocate_bytes == 0 {
            Ok(())
        } else {
            unless(ErrorKind::Unsupported, file.preallocate(preallocate_bytes))
        }
    }

    pub fn write(&mut self, name: &str, position: u64, bytes: &[u8]) -> io::Result<()> {
        let open = self.file(name)?;
        open.file.pwrite_all(bytes, position)?;
        open.written_bytes = open.written_bytes.max(position + bytes.len() as u64);
        Ok(())
    }

    /// Reads until `buffer` is full or the end of the file is reached. Returns the number of bytes read.
    pub fn read(&self, name: &str, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.disk.open_briefly(&self.path.join(name))?.pread(buffer, position)
    }

    pub fn read_all(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(self.length(name)?).map_err(io::Error::other)?];
        let count = self.read(name, 0, &mut bytes)?;
        bytes.truncate(count);
        Ok(bytes)
    }

    pub fn length(&self, name: &str) -> io::Result<u64> {
        Ok(self.disk.stat(&self.path.join(name))?.1)
    }

    pub fn truncate(&mut self, name: &str, length: u64) -> io::Result<()> {
        let open = self.file(name)?;
        open.written_bytes = open.written_bytes.min(length);
        open.file.truncate(length)
    }

    pub fn sync(&mut self, name: &str) -> io::Result<()> {
        let &mut OpenFile { ref file, inode, written_bytes, .. } = self.file(name)?;
        file.fdatasync()?;
        match self.disk.stat(&self.path.join(name)) {
            Ok((found, length)) if found == inode && length >= written_bytes => Ok(()),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Err(changed_externally(name)),
        }
    }

    /// Syncs the directory, which makes file creations and removals durable.
    pub fn sync_names(&mut self) -> io::Result<()> {
        self.disk.sync_directory(&self.path)
    }

    /// Removes a file. Succeeds if the file does not exist.
    pub fn remove(&mut self, name: &str) -> io::Result<()> {
        self.open.retain(|open| open.name != name);
        unless(ErrorKind::NotFound, self.disk.remove(&self.path.join(name)))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn nothing_becomes_durable_in_a_deleted_replaced_or_truncated_file() {
        let appends_after = |change: fn(&Path) -> io::Result<()>| {
            let directory = tempfile::tempdir().unwrap();
            let mut disk = Directory::new(directory.path()).unwrap();
            disk.create("a", 100).and_then(|()| disk.write("a", 0, b"one")).unwrap();
            change(&directory.path().join("a")).unwrap();
            disk.write("a", 3, b"two").and_then(|()| disk.sync("a")).is_ok()
        };
        assert!(appends_after(|_| Ok(())));
        assert!(!appends_after(|path| fs::remove_file(path)));
        assert!(!appends_after(|path| fs::remove_file(path).and_then(|()| fs::write(path, [0; 100]))));
        assert!(!appends_after(|path| fs::write(path, "o")));
    }
}
