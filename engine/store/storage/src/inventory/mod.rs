//! Records what a data directory should contain, so that the loss of a file or a whole directory is noticed.
//!
//! ```text
//!   inventory/log.STREAM, inventory/dlq.QUEUE        the offsets that the stream or queue should have
//!   inventory/NAME                                   shows that the state file of that name should exist
//!   lost-files                                       the files that an engine found corrupt or missing at startup
//!   accepted-losses                                  the losses that the operator has accepted
//! ```
//!
//! - **Invariant**: an entry is written after the data that it describes, so it never claims too much. A failure to
//!   write it therefore stops nothing, and the engine rebuilds a lost entry. Older releases delete segments without
//!   updating the inventory, so it is ignored once one of them has run.

pub(crate) mod accepted;
mod bounds;
pub(crate) mod state_files;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use eventstream_text::file_mode::{directory_builder, file_options};

use super::disk::{Disk, RealDisk, keep_owner, make_directory};
use super::error::StorageError;
use super::run_file::last_run;
pub use accepted::AcceptedOffsets;
pub(crate) use bounds::{Bounds, BoundsFile};
pub use state_files::{
    PositionsHead, add_checksum, expect_file, faulty_files, forget_file, matches_checksum, positions_head,
};

const INVENTORY: &str = "inventory";
pub(crate) const VERSION: u64 = 1;

/// Splits a path into the data directory and the name within it. Returns `None` for a path that has no entry.
fn locate(path: &Path) -> Option<(&Path, String)> {
    let (parent, name) = (path.parent()?, path.file_name()?.to_str()?);
    let is_root = |root: &&Path| root.join("lock").exists() || root.join("run").is_file();
    match parent.file_name().and_then(|kind| kind.to_str()).zip(parent.parent().filter(is_root)) {
        Some((kind @ ("log" | "dlq" | "subscriptions"), root)) => Some((root, format!("{kind}/{name}"))),
        _ => is_root(&parent).then(|| (parent, name.to_owned())),
    }
}

/// Returns `false` if the last run was that of a release which does not update the inventory.
pub(crate) fn is_current(root: &Path) -> bool {
    last_run(root).is_none_or(|run| run.updates_inventory)
}

/// Returns whether an older release has run since the entry and the start marker of `path` were written.
pub(crate) fn is_outdated(path: &Path) -> bool {
    locate(path).is_some_and(|(root, _)| !is_current(root))
}

fn entry_of(path: &Path) -> Option<PathBuf> {
    locate(path).map(|(root, name)| entry_in(root, &name))
}

fn entry_in(root: &Path, name: &str) -> PathBuf {
    root.join(INVENTORY).join(name.replace('/', "."))
}

/// Opens an entry for writing, and creates it if necessary.
fn open_entry(entry: &Path) -> io::Result<File> {
    entry.parent().filter(|parent| directory_builder().create(parent).is_ok()).into_iter().for_each(keep_owner);
    file_options().create(true).truncate(false).open(entry).inspect(|_| keep_owner(entry))
}

/// Creates a deleted directory again, unless the data directory is gone too: its disk may have been unmounted.
pub fn restore_directory(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    if directory.is_dir() || locate(directory).is_none() { Ok(()) } else { make_directory(disk, directory) }
}

/// Returns the relative paths of the streams and queues that have an entry.
pub(crate) fn listed_streams(root: &Path) -> Vec<String> {
    let entries = RealDisk.list(&root.join(INVENTORY)).unwrap_or_default();
    let names = entries.iter().map(|entry| entry.replacen('.', "/", 1));
    let mut names: Vec<_> = names.filter(|name| name.starts_with("log/") || name.starts_with("dlq/")).collect();
    names.sort();
    names
}

/// Returns the relative paths of the streams and queues that should have records, but have no directory.
pub fn lost_directories(root: &Path) -> Vec<String> {
    let mut names = listed_streams(root);
    names.retain(|name| {
        let path = root.join(name);
        !path.exists() && Bounds::read(&path).is_some_and(|bounds| !bounds.is_former && bounds.start < bounds.end)
    });
    names
}

/// Deletes an outdated inventory, and the state of inputs, which the older release has not updated either.
pub(crate) fn discard(root: &Path) -> Result<(), StorageError> {
    let _ = fs::remove_file(root.join(<crate::state_file::StateFile>::INPUT_STATE.name));
    let path = root.join(INVENTORY);
    if path.exists() { fs::remove_dir_all(&path).map_err(StorageError::at(&path, "remove")) } else { Ok(()) }
}
