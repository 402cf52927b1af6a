//! Copies a cluster node's raft log, which has its state and the events that its streams have yet to store.
//!
//! Entries are never overwritten, so the part of a segment that a survey has found can be copied at any later time. The
//! copy is marked as having lost entries. It therefore cannot vote until `cluster recover` has made it a new cluster.
//!
//! - **Invariant**: bytes in the backup are replaced only by a segment or file that has been verified.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use eventstream_core::log_options::MIGRATION_FILE;
use eventstream_replica::Directory;
use eventstream_replica::format::{
    CATCHING_UP_FILE, IDENTITY_FILE, Identity, Index, SegmentName, VOTE_COPY_POSITIONS, VOTE_FILE, Vote,
};
use eventstream_replica::log::Archive;
use eventstream_replica::{Log, LogOptions, OpenError, Retention};

use super::super::directory::DataDirectory;
use super::super::error::StorageError;
use super::super::replicated::survey_raft_log;
use super::manifest::Extent;
use super::target::{CHUNK_BYTES, SourceFile, Target};
use super::{CLUSTER, LOST, read_if_present};

/// Maximum number of attempts. One can fail, or find data missing, if retention or a new leader changes the log at the
/// wrong moment.
const ATTEMPTS: usize = 3;

pub(super) fn copy(source: &DataDirectory, target: &mut Target) -> Result<(), StorageError> {
    let earlier_findings = target.findings.clone();
    let attempt = |target: &mut Target| {
        target.findings.clone_from(&earlier_findings);
        let is_in_use = source.is_in_use();
        let Some(log) = SourceLog::capture(source.path(), target)? else { return Ok(()) };
        // On a running node, an entry that is being written or a segment that is being deleted looks lost too.
        let ends = [&log.archive.lost_start, &log.archive.lost_offsets].into_iter().flatten();
        for lost in ends.filter(|_| !is_in_use && source.has_identity()) {
            target.report(CLUSTER, format!("the source lacks the records from offset {} to {}", lost.start, lost.end));
        }
        log.copy(target)
    };
    for _ in 1..ATTEMPTS {
        match attempt(target) {
            Ok(()) if target.findings == earlier_findings => return Ok(()),
            Err(error) if error.is_disk_full() => return Err(error),
            _ => {}
        }
    }
    attempt(target)
}

/// Deletes the segments that retention has deleted in the source.
pub(super) fn remove_expired(data_directory: &Path, target: &mut Target) -> Result<(), StorageError> {
    SourceLog::capture(data_directory, target)?.map_or(Ok(()), |source| source.remove_expired(target))
}

/// Returns the size of the source's segments.
pub(super) fn source_bytes(data_directory: &Path, target: &Target) -> Result<u64, StorageError> {
    let source = SourceLog::capture(data_directory, target)?;
    Ok(source.map_or(0, |source| source.archive.extents().iter().map(|extent| extent.end).sum()))
}

fn name_of(file: &str) -> String {
    format!("{CLUSTER}/{file}")
}

/// The source's log at one point in time.
struct SourceLog {
    path: PathBuf,
    small_files: BTreeMap<String, Vec<u8>>,
    archive: Archive,
}

impl SourceLog {
    /// Returns `None` if the source is not a cluster node. Fails if the source does not continue the backup's log.
    fn capture(data_directory: &Path, target: &Target) -> Result<Option<Self>, StorageError> {
        let (path, copy) = (data_directory.join(CLUSTER), target.path(CLUSTER));
        if !path.is_dir() || !path.join(IDENTITY_FILE).exists() && !copy.exists() {
            return Ok(None);
        }
        // Read the index files first, so that none describes more than the segments contain.
        let mut small_files = BTreeMap::from([IDENTITY_FILE, VOTE_FILE].map(|file| (file.to_owned(), Vec::new())));
        for file in target.disk.list(&path).map_err(StorageError::at(&path, "list"))? {
            if Index::number_of_file(&file).is_some() || small_files.contains_key(&file) || file == MIGRATION_FILE {
                small_files.extend(read_if_present(&path.join(&file))?.map(|bytes| (file, bytes)));
            }
        }
        let archive = survey_raft_log(&path)?;
        let identity = std::fs::read(copy.join(IDENTITY_FILE)).ok().and_then(|bytes| Identity::decode(&bytes));
        let is_other = identity.is_some_and(|old| Some(old) != Identity::decode(&small_files[IDENTITY_FILE]))
            && !target.shares_a_segment(data_directory, &[CLUSTER.to_owned()]);
        let last = archive.tip().map_or(archive.committed, |tip| tip.index);
        if is_other || copy.exists() && survey_raft_log(&copy).is_ok_and(|old| old.committed > last) {
            let why = "the backup has entries that this node has lost or replaced; keep that backup, and wait until \
                       the node has caught up, or use a new directory";
            return Err(StorageError::invalid(&path, "back up", why));
        }
        Ok(Some(Self { path, small_files, archive }))
    }

    fn copy(&self, target: &mut Target) -> Result<(), StorageError> {
        target.replace(&name_of(CATCHING_UP_FILE), &[])?;
        let extents = self.archive.extents();
        let names: Vec<_> = extents.iter().filter_map(|extent| SegmentName::of_file(extent.file)).collect();
        let mut copied = Vec::new();
        for (index, (name, extent)) in names.iter().zip(&extents).enumerate() {
            match SourceFile::open(target.disk, self.path.join(&**extent.file))? {
                Some(source) => {
                    self.copy_segment((*name, names.get(index + 1)), &source, extent.end, target)?;
                    copied.push(*name);
                }
                None => {
                    target.report(CLUSTER, format!("the source lacks the segment at offset {}", extent.first_offset))
                }
            }
        }
        self.remove_superseded(&copied, target)?;
        for (file, bytes) in &self.small_files {
            let is_new = !target.path(&name_of(file)).exists();
            if !is_intact(file, bytes) {
                target.report(&name_of(file), "the source's file is corrupt or missing");
            }
            // One intact copy of the vote is enough to open the log.
            if is_intact(file, bytes) || is_new && file == VOTE_FILE {
                target.replace(&name_of(file), bytes)?;
            }
        }
        self.remove_expired(target)?;
        for file in target.files_in(CLUSTER)? {
            if SegmentName::of_file(&file).is_some_and(|name| !copied.contains(&name)) {
                target.report(&name_of(&file), LOST);
            }
        }
        verify(target)
    }

    /// Updates the copy of a segment whose entries end at the position `end`.
    fn copy_segment(
        &self,
        (segment, next): (SegmentName, Option<&SegmentName>),
        source: &SourceFile,
        end: u64,
        target: &mut Target,
    ) -> Result<(), StorageError> {
        let (name, bytes) = (name_of(&segment.to_string()), end.min(source.length()?));
        let old_bytes = target.path(&name).metadata().map_or(0, |file| file.len());
        let differs = old_bytes > 0 && !starts_equal(source, &target.path(&name), bytes.min(old_bytes), target)?;
        let mut is_sound = true;
        if differs || bytes < old_bytes {
            let entries = segment.base_index..=next.map_or(u64::MAX, |next| next.base_index - 1);
            let found = Directory::new(&self.path).and_then(|disk| self.archive.check(&disk, entries, |_, _| true));
            // A segment becomes shorter only if a later one supersedes its last entries.
            let is_cut =
                next.is_none() && bytes < target.manifest.segments.get(&name).map_or(old_bytes, |old| old.bytes);
            is_sound = found.map_err(StorageError::at(&source.path, "read"))?.is_empty() && !is_cut;
        }
        if !is_sound {
            target
                .report(&name, "the source's file is corrupt or has become shorter; the backup keeps its earlier copy");
        }
        if old_bytes == 0 || differs && is_sound {
            target.stage(&name, source, bytes)?;
            target.commit(&name)?;
            target.faulty.extend(differs.then(|| name.clone()));
        } else if bytes > old_bytes {
            target.append(&name, source, old_bytes..bytes)?;
        }
        let listed = target.manifest.segments.entry(name).or_default();
        let bytes = if is_sound && next.is_some() { bytes } else { bytes.max(listed.bytes) };
        *listed = Extent { bytes, is_compressed: false };
        Ok(())
    }

    /// Deletes the segments whose entries the node has written again to one of the `copied` segments.
    fn remove_superseded(&self, copied: &[SegmentName], target: &mut Target) -> Result<(), StorageError> {
        let is_superseded = |old: &SegmentName| {
            let is_replacement = |new: &SegmentName| new.number >= old.number && new.base_index <= old.base_index;
            let is_after_the_end = copied.last().is_some_and(|last| last.number < old.number)
                && self.archive.tip().is_some_and(|tip| tip.index >= old.base_index);
            let has_number_reused = copied.iter().any(|new| new.number == old.number);
            !copied.contains(old) && (copied.iter().any(is_replacement) || is_after_the_end || has_number_reused)
        };
        let files = target.files_in(CLUSTER)?;
        let going = files.iter().filter_map(|file| SegmentName::of_file(file)).filter(is_superseded);
        target
            .discard(CLUSTER, &going.flat_map(|name| [Index::file(name.number), name.to_string()]).collect::<Vec<_>>())
    }

    /// Retention keeps the index file of the last segment that it has deleted, and no earlier one. A missing segment
    /// with a higher number was therefore lost.
    fn remove_expired(&self, target: &mut Target) -> Result<(), StorageError> {
        let Some(base) = self.small_files.keys().find_map(|file| Index::number_of_file(file)) else { return Ok(()) };
        let is_expired = |file: &String| {
            SegmentName::of_file(file).is_some_and(|name| name.number <= base)
                || Index::number_of_file(file).is_some_and(|number| number < base)
        };
        let expired: Vec<_> = target.files_in(CLUSTER)?.into_iter().filter(is_expired).collect();
        let (file, bytes) = (Index::file(base), &self.small_files[&Index::file(base)]);
        if expired.is_empty() || !is_intact(&file, bytes) {
            return Ok(());
        }
        target.discard(CLUSTER, &expired)?;
        target.replace(&name_of(&file), bytes)
    }
}

/// Returns whether the backup's streams have all events before its raft log. Before the upgrade, they need none.
pub(super) fn continues_streams(target: &Target) -> Result<bool, StorageError> {
    let raft_log = Some(target.path(CLUSTER)).filter(|path| path.is_dir());
    let Some(Archive { base, .. }) = raft_log.and_then(|path| survey_raft_log(&path).ok()) else { return Ok(true) };
    let stored = target.directory.replicated_ends(target.disk)?;
    let has = |(stream, end): (&String, &u64)| stored.get(stream).is_none_or(|stored| stored >= end);
    Ok(base.stream_ends().iter().all(has))
}

fn is_intact(file: &str, bytes: &[u8]) -> bool {
    match file {
        MIGRATION_FILE => true,
        IDENTITY_FILE => Identity::decode(bytes).is_some(),
        VOTE_FILE => VOTE_COPY_POSITIONS.iter().all(|at| bytes.get(*at as usize..).and_then(Vote::decode).is_some()),
        _ => Index::decode(bytes).is_some(),
    }
}

/// Returns whether the first `bytes` of the copy are readable, and equal to the source's.
fn starts_equal(source: &SourceFile, copy: &Path, bytes: u64, target: &Target) -> Result<bool, StorageError> {
    let copy = target.disk.open_to_read(copy).map_err(StorageError::at(copy, "open"))?;
    for position in (0..bytes).step_by(CHUNK_BYTES as usize) {
        let [mut expected, mut actual] = [(); 2].map(|()| vec![0; (bytes - position).min(CHUNK_BYTES) as usize]);
        source.file.pread(&mut expected, position).map_err(StorageError::at(&source.path, "read"))?;
        if copy.pread(&mut actual, position).is_err() || actual != expected {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Checks that a node could open the copy, and reports its corrupt entries.
fn verify(target: &mut Target) -> Result<(), StorageError> {
    let path = target.path(CLUSTER);
    let mut disk = Directory::new(&path).map_err(StorageError::at(&path, "open"))?;
    // Trimming without limits opens the log, and deletes nothing.
    let options = LogOptions { segment_bytes: u64::MAX, retention_bytes: u64::MAX, ..LogOptions::default() };
    match Log::trim(&mut disk, options, Retention { bytes: u64::MAX, age_ns: None }, 0) {
        Ok(_) => {}
        // The intact entries and the other streams are still worth having.
        Err(error @ OpenError::Corrupt(_)) => target.report(CLUSTER, error.to_string()),
        Err(error) => return Err(StorageError::invalid(&path, "verify", error.to_string())),
    }
    let found = survey_raft_log(&path)?.check(&disk, 0..=u64::MAX, |_, _| true);
    for corruption in found.map_err(StorageError::at(&path, "read"))?.iter().filter(|found| !found.is_lost) {
        target.report(&name_of(&corruption.file), corruption.to_string());
    }
    Ok(())
}
