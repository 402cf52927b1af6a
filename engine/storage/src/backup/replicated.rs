//! Copies a cluster node's log.
//!
//! Entries are never overwritten, so the part of a segment that a survey has found can be copied at any later time. The
//! copy is marked as having lost entries. It therefore cannot vote until `cluster recover` has made it a new cluster.

use std::path::Path;

use eventstream_cluster::disk::FileDisk;
use eventstream_cluster::format::{CATCHING_UP_FILE, IDENTITY_FILE, Index, SegmentName, VOTE_FILE};
use eventstream_cluster::{Log, LogOptions, Retention};

use super::super::disk::Disk;
use super::super::error::StorageError;
use super::super::log::survey_replicated;
use super::target::{Extent, Target};
use super::{OVERTAKEN, if_present, read_if_present};

/// Name of the log's directory within the data directory.
const DIRECTORY: &str = "cluster";
/// Maximum number of attempts. One can fail if retention or a new leader changes the log at the wrong moment.
const ATTEMPTS: usize = 3;

pub(super) fn copy(disk: &dyn Disk, data_directory: &Path, target: &mut Target) -> Result<(), StorageError> {
    let source = data_directory.join(DIRECTORY);
    if !source.join(IDENTITY_FILE).exists() {
        return Ok(());
    }
    // Index of the first entry that has to be verified.
    let mut first_copied = u64::MAX;
    let mut attempt = || copy_files(disk, &source, target, &mut first_copied).and_then(|()| check_opens(target));
    (1..ATTEMPTS).fold(attempt(), |result, _| result.or_else(|_| attempt()))?;

    let path = target.path(DIRECTORY);
    let archive = survey_replicated(&path)?;
    let found = FileDisk::new(&path).and_then(|disk| archive.check(&disk, first_copied..=u64::MAX, |_, _| true));
    for corruption in found.map_err(StorageError::at(&path, "read"))?.iter().filter(|found| !found.is_lost) {
        target.mark_corrupt(&name_of(&corruption.file), format!("the replicated stream: {corruption}"));
    }
    Ok(())
}

fn name_of(file: &str) -> String {
    format!("{DIRECTORY}/{file}")
}

fn copy_files(disk: &dyn Disk, source: &Path, target: &mut Target, first_copied: &mut u64) -> Result<(), StorageError> {
    // Read the index files first, so that none describes more than the segments contain.
    let mut small_files = Vec::new();
    for file in disk.list(source).map_err(StorageError::at(source, "list"))? {
        if Index::number_of_file(&file).is_some() || [IDENTITY_FILE, VOTE_FILE].contains(&&*file) {
            small_files.extend(read_if_present(&source.join(&file))?.map(|bytes| (file, bytes)));
        }
    }
    let (archive, mut kept) = (survey_replicated(source)?, Vec::new());
    target.replace(&name_of(CATCHING_UP_FILE), Some(&[]))?;
    for segment in archive.extents() {
        let (path, name) = (source.join(&**segment.file), name_of(segment.file));
        let Some(file) = if_present(disk.open_to_read(&path)).map_err(StorageError::at(&path, "open"))? else {
            // Retention has overtaken the copy. Keeping the older segments would leave a hole.
            kept.clear();
            continue;
        };
        let bytes = segment.end.min(file.length().map_err(StorageError::at(&path, "read"))?);
        let extent = Extent { bytes, is_compressed: false };
        if !target.has(&name, extent) && !target.has_more(&name, extent) {
            let copy = target.copy(&*file, &path, &name, extent)?;
            target.commit(copy, None)?;
            *first_copied = SegmentName::of_file(segment.file).map_or(0, |name| name.base_index).min(*first_copied);
        }
        kept.push(segment.file.to_string());
    }
    if kept.is_empty() && archive.tip().is_some() {
        return Err(StorageError::invalid(source, "back up", OVERTAKEN));
    }
    for (file, bytes) in small_files {
        target.replace(&name_of(&file), Some(&bytes))?;
        kept.push(file);
    }
    kept.push(CATCHING_UP_FILE.to_owned());
    target.remove_others(DIRECTORY, &kept)
}

/// Checks that a node could open the copy. Trimming without limits opens the log, and deletes nothing.
fn check_opens(target: &Target) -> Result<(), StorageError> {
    let path = target.path(DIRECTORY);
    let open = || FileDisk::new(&path).map_err(StorageError::at(&path, "open"));
    let options = LogOptions { segment_bytes: u64::MAX, retention_bytes: u64::MAX, window_ns: 0, tail_bytes: 0 };
    let trimmed = Log::trim(&mut open()?, Box::new(open()?), options, (Retention { bytes: u64::MAX, age_ns: None }, 0));
    trimmed.map_err(|error| StorageError::invalid(&path, "verify", error.to_string()))
}
