//! The [`Disk`] that storage uses, and operations that report a [`StorageError`].

mod sync_watch;

use std::io;
use std::path::Path;
use std::sync::Arc;

#[cfg(any(test, feature = "fault-injection"))]
pub use eventstream_disk::fault::{Faults, FaultyDisk, power_cut};
pub use eventstream_disk::{Disk, DiskFile, RealDisk, Replacement};
pub use eventstream_text::replace::keep_owner;
pub(crate) use sync_watch::{SyncWatch, replace_file};

use super::error::StorageError;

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
