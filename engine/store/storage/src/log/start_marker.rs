//! The file `OFFSET.start`, which records that retention has deleted nothing from `OFFSET` on. It distinguishes
//! an oldest segment that was lost from one that has expired.
//!
//! The file is empty and changes by being renamed, so it needs no free space and no sync of its own. The
//! [inventory](crate::inventory) has a copy of the offset.

use std::path::Path;

use super::super::disk::{Disk, RealDisk};
use super::files::Files;

const ENDING: &str = ".start";

/// Returns the offset in the marker among a stream's files.
pub(super) fn marked_start(files: &[String]) -> Option<u64> {
    files.iter().filter_map(|file| file.strip_suffix(ENDING)?.parse().ok()).max()
}

pub(crate) fn remove_start_markers(directory: &Path) {
    for file in RealDisk.list(directory).unwrap_or_default().iter().filter(|file| file.ends_with(ENDING)) {
        let _ = RealDisk.remove(&directory.join(file)).and_then(|()| RealDisk.sync_directory(directory));
    }
}

impl Files {
    /// Moves the marker to `offset`. Call this before deleting the segments that precede it.
    pub fn mark_start(&mut self, offset: u64) {
        if self.start == Some(offset) {
            return;
        }
        let path = |offset: u64| self.directory.join(format!("{offset:020}{ENDING}"));
        let marked = match self.start.map(path) {
            // An outdated marker would make expired segments look lost.
            Some(old) => self.disk.rename(&old, &path(offset)).inspect_err(|_| drop(self.disk.remove(&old))),
            None => self.disk.create(&path(offset)).map(drop),
        };
        self.start = marked.ok().map(|()| offset);
    }
}
