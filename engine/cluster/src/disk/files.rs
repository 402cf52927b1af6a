//! The [`Disk`] implementation for the real file system.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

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
    open: VecDeque<(String, File)>,
}

impl FileDisk {
    /// Opens `directory`, creating it if necessary.
    pub fn new(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        Ok(Self { directory: directory.to_owned(), open: VecDeque::new() })
    }

    fn file(&mut self, name: &str, may_create: bool) -> io::Result<&File> {
        let known = self.open.iter().position(|(open, _)| open == name).and_then(|at| self.open.remove(at));
        let entry = match known {
            Some(entry) => entry,
            None => {
                let path = self.directory.join(name);
                (name.to_owned(), OpenOptions::new().write(true).create(may_create).truncate(false).open(path)?)
            }
        };
        if self.open.len() == OPEN_MAX {
            self.open.pop_front();
        }
        self.open.push_back(entry);
        self.open.back().map(|(_, file)| file).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for FileDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.directory)?.map(|entry| Ok(entry?.file_name().into_string()));
        // Skip names that are not UTF-8: they cannot belong to the log.
        Ok(names.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect())
    }

    fn create(&mut self, name: &str, preallocate_bytes: u64) -> io::Result<()> {
        let file = self.file(name, true)?;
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
        self.file(name, false)?.write_all_at(bytes, position)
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
        self.file(name, false)?.set_len(length)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.file(name, false)?.sync_data()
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
