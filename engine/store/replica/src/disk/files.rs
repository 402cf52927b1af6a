//! The [`Disk`] implementation for the real file system.
//!
//! - **Invariant**: a sync fails if another process has deleted, replaced or truncated the open file, so that nothing
//!   is acknowledged that a restart would not find.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use eventstream_text::file_mode::{directory_builder, file_options};
use rustix::fs::{FallocateFlags, fallocate};

use super::Disk;

/// Maximum number of files kept open for writing. A job writes to at most two segments, the vote file and an index
/// before syncing them. The limit is needed because a log can have more segments than the process has file descriptors.
const OPEN_MAX: usize = 4;

/// A [`Disk`] backed by a real directory. Another `FileDisk` for the same directory may read the files concurrently.
#[derive(Debug)]
pub struct FileDisk {
    directory: PathBuf,
    /// Open files, with the most recently used last.
    open: VecDeque<(String, OpenFile)>,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    inode: u64,
    /// The end of the data that was written through this descriptor.
    written_bytes: u64,
}

fn changed_externally(name: &str) -> io::Error {
    io::Error::other(format!("{name} was deleted, replaced or truncated while it was in use"))
}

impl FileDisk {
    /// Opens `directory`, creating it if necessary.
    pub fn new(directory: &Path) -> io::Result<Self> {
        directory_builder().recursive(true).create(directory)?;
        Ok(Self { directory: directory.to_owned(), open: VecDeque::new() })
    }

    fn file(&mut self, name: &str, may_create: bool) -> io::Result<&mut OpenFile> {
        let known = self.open.iter().position(|(open, _)| open == name).and_then(|at| self.open.remove(at));
        let entry = match known {
            // Check before each operation, because a write would extend a truncated file again.
            Some((_, open)) if (&open.file).seek(SeekFrom::End(0))? < open.written_bytes => {
                return Err(changed_externally(name));
            }
            Some(entry) => entry,
            None => {
                let path = self.directory.join(name);
                let file = file_options().create(may_create).truncate(false).open(path)?;
                (name.to_owned(), OpenFile { inode: file.metadata()?.ino(), file, written_bytes: 0 })
            }
        };
        if self.open.len() == OPEN_MAX {
            self.open.pop_front();
        }
        self.open.push_back(entry);
        self.open.back_mut().map(|(_, file)| file).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for FileDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.directory)?.map(|entry| Ok(entry?.file_name().into_string()));
        // Skip names that are not UTF-8: they cannot belong to the log.
        Ok(names.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect())
    }

    fn create(&mut self, name: &str, preallocate_bytes: u64) -> io::Result<()> {
        // An open descriptor may belong to a deleted file.
        self.open.retain(|(open, _)| open != name);
        let file = &self.file(name, true)?.file;
        if preallocate_bytes > 0 {
            // The file is still usable if the file system does not support `fallocate`, but syncs are slower.
            match fallocate(file, FallocateFlags::empty(), 0, preallocate_bytes) {
                Err(rustix::io::Errno::OPNOTSUPP) | Ok(()) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn write(&mut self, name: &str, position: u64, bytes: &[u8]) -> io::Result<()> {
        let open = self.file(name, false)?;
        open.file.write_all_at(bytes, position)?;
        open.written_bytes = open.written_bytes.max(position + bytes.len() as u64);
        Ok(())
    }

    fn read(&self, name: &str, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let file = File::open(self.directory.join(name))?;
        let mut filled = 0;
        while filled < buffer.len() {
            match file.read_at(&mut buffer[filled..], position + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn length(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.directory.join(name))?.len())
    }

    fn truncate(&mut self, name: &str, length: u64) -> io::Result<()> {
        let open = self.file(name, false)?;
        open.written_bytes = open.written_bytes.min(length);
        open.file.set_len(length)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let path = self.directory.join(name);
        let open = self.file(name, false)?;
        open.file.sync_data()?;
        match fs::metadata(path) {
            Ok(found) if found.ino() == open.inode && found.len() >= open.written_bytes => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Err(changed_externally(name)),
        }
    }

    fn sync_names(&mut self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.open.retain(|(open, _)| open != name);
        match fs::remove_file(self.directory.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_becomes_durable_in_a_deleted_replaced_or_truncated_file() {
        let appends_after = |change: fn(&Path) -> io::Result<()>| {
            let directory = tempfile::tempdir().unwrap();
            let mut disk = FileDisk::new(directory.path()).unwrap();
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
