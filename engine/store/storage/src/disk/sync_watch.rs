//! A wrapper that remembers whether any sync has failed, whichever thread made it and however that handled the error.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;

use super::{Disk, DiskFile, RealDisk};
use crate::error::StorageError;

/// A disk, or one of its files.
pub(crate) struct SyncWatch<T> {
    pub inner: T,
    pub has_failed: Arc<AtomicBool>,
}

impl<T> SyncWatch<T> {
    fn wrap(&self, file: io::Result<Box<dyn DiskFile>>) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(SyncWatch { inner: file?, has_failed: self.has_failed.clone() }))
    }

    /// Sets `has_failed` if a sync has failed. A directory that could not even be opened has lost nothing.
    fn record(&self, synced: io::Result<()>) -> io::Result<()> {
        let is_open_error = |error: &io::Error| {
            matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::ACCESS | Errno::MFILE))
        };
        if synced.as_ref().is_err_and(|error| !is_open_error(error)) {
            self.has_failed.store(true, Ordering::Relaxed);
        }
        synced
    }
}

impl Disk for SyncWatch<Arc<dyn Disk>> {
    fn create_directory(&self, directory: &Path) -> io::Result<()> {
        self.inner.create_directory(directory)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        self.inner.list(directory)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.wrap(self.inner.create(path))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.wrap(self.inner.open(path))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.inner.open_to_read(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        self.record(self.inner.sync_directory(directory))
    }

    fn free_bytes(&self, directory: &Path) -> Option<u64> {
        self.inner.free_bytes(directory)
    }
}

impl DiskFile for SyncWatch<Box<dyn DiskFile>> {
    fn pwrite_all(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.inner.pwrite_all(bytes, position)
    }

    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.inner.pread(buffer, position)
    }

    fn fdatasync(&self) -> io::Result<()> {
        self.record(self.inner.fdatasync())
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.inner.truncate(length)
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        self.inner.preallocate(length)
    }

    fn write_zeros(&self, position: u64, bytes: u64) -> io::Result<()> {
        self.inner.write_zeros(position, bytes)
    }

    fn length(&self) -> io::Result<u64> {
        self.inner.length()
    }
}

/// Replaces the contents of a file atomically.
pub(crate) fn replace_file(
    directory: &Path,
    name: &str,
    contents: impl AsRef<[u8]>,
    has_failed_sync: &Arc<AtomicBool>,
) -> Result<(), StorageError> {
    let path = directory.join(name);
    let disk: &dyn Disk =
        &SyncWatch::<Arc<dyn Disk>> { inner: Arc::new(RealDisk), has_failed: has_failed_sync.clone() };
    disk.replace(&path, contents.as_ref()).map_err(StorageError::at(&path, "write"))
}
