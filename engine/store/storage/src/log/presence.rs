//! Checks that the active segment is still in its directory. Writes and syncs succeed even after it has been deleted.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::io::Errno;

use super::event_log::{Active, EventLog};
use crate::error::StorageError;
use crate::inventory::restore_directory;
use crate::pinned;

/// A segment's file as it was created. Its inode number cannot be reused while it is open.
pub(super) struct CreatedFile {
    path: PathBuf,
    /// The pinned data directory, and the path within it.
    relative: Option<(Arc<File>, PathBuf)>,
    inode: u64,
    bytes: u64,
}

impl CreatedFile {
    pub fn at(path: PathBuf) -> Result<Self, StorageError> {
        let relative = pinned::split(&path);
        let (inode, bytes) = inode_and_length(&path, relative.as_ref()).map_err(StorageError::at(&path, "open"))?;
        Ok(Self { path, relative, inode, bytes })
    }
}

fn inode_and_length(path: &Path, relative: Option<&(Arc<File>, PathBuf)>) -> io::Result<(u64, u64)> {
    let (directory, name) = relative.map_or((CWD, path), |(directory, name)| (directory.as_fd(), name));
    // Request no timestamps: since Linux 6.13, reading one makes the next write update the inode.
    match statx(directory, name, AtFlags::empty(), StatxFlags::INO | StatxFlags::SIZE) {
        Ok(found) => Ok((found.stx_ino, found.stx_size)),
        Err(Errno::NOSYS) => path.metadata().map(|found| (found.ino(), found.len())),
        Err(error) => Err(error.into()),
    }
}

impl EventLog {
    pub(super) fn check_presence(&self) -> Result<(), StorageError> {
        self.active.as_ref().map_or(Ok(()), Active::check_presence)
    }

    /// Creates the directory of a configured stream again if it has been deleted.
    pub(super) fn restore_directory(&self) -> Result<(), StorageError> {
        if self.bounds.current.is_former { Ok(()) } else { restore_directory(&*self.files.disk, &self.files.directory) }
    }

    /// Records that the stream is no longer configured, so that deleting its directory is not a loss.
    pub(crate) fn mark_former(&mut self) {
        self.bounds.update(|bounds| bounds.is_former = true);
    }
}

impl Active {
    /// Fails if another process has deleted, replaced or truncated the file.
    fn check_presence(&self) -> Result<(), StorageError> {
        let CreatedFile { path, relative, inode, bytes } = &self.created;
        let why = match inode_and_length(path, relative.as_ref()) {
            Ok((found, _)) if found != *inode => "the file has been replaced",
            Ok((_, length)) if length < self.index.end.max(*bytes) => "the file has been truncated",
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => "the file has been deleted",
            Err(error) => return Err(StorageError::new(path, "check", error)),
        };
        Err(StorageError::invalid(path, "write", why))
    }

    /// Checks the file if a write up to `end` sets its length, which would hide a truncation.
    pub(super) fn check_before_write(&self, end: u64) -> Result<(), StorageError> {
        if end >= self.created.bytes { self.check_presence() } else { Ok(()) }
    }
}
