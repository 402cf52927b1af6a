//! The error type for storage operations.

use std::io;
use std::path::{Path, PathBuf};

/// A storage error: the path, the operation that failed and the underlying I/O error.
#[derive(Debug, thiserror::Error)]
#[error("{}: cannot {doing}: {error}", crate::pinned::shown(.path).display())]
pub struct StorageError {
    pub path: PathBuf,
    pub doing: &'static str,
    #[source]
    pub error: io::Error,
}

impl StorageError {
    pub fn new(path: &Path, doing: &'static str, error: io::Error) -> Self {
        Self { path: path.to_owned(), doing, error }
    }

    /// Returns a closure for `map_err` that adds the path and operation to an I/O error.
    pub fn at<'p>(path: &'p Path, doing: &'static str) -> impl FnOnce(io::Error) -> Self + 'p {
        move |error| Self::new(path, doing, error)
    }

    /// Returns whether the file system, or the user's quota on it, is out of space.
    pub(crate) fn is_disk_full(&self) -> bool {
        is_full(&self.error)
    }

    /// Returns whether another process holds the lock of the data directory.
    pub fn is_locked(&self) -> bool {
        self.error.kind() == io::ErrorKind::ResourceBusy
    }

    /// Creates an error for a file or directory with invalid contents.
    pub fn invalid(path: &Path, doing: &'static str, why: impl Into<String>) -> Self {
        Self::new(path, doing, io::Error::new(io::ErrorKind::InvalidData, why.into()))
    }
}

/// Turns the error for a missing file into `None`.
pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub(crate) fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>, StorageError> {
    if_present(std::fs::read(path)).map_err(StorageError::at(path, "read"))
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
