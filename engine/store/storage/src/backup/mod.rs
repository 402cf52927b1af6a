//! Copies a data directory, whether or not an engine is running on it. The engine is not involved.
//!
//! An event is written to the log before a subscription's position passes it, and before its dead letter is removed.
//! A backup therefore captures the positions first, then the dead letters, and the log last. It stores them in the
//! opposite order, so that an interrupted run leaves a usable copy too. The copy looks like the directory of an engine
//! that crashed, and ordinary recovery does the rest.
//!
//! - **Thread**: the `backup` command's.
//! - **Invariant**: the copy has every event that was written before the run began, unless retention has deleted it.
//!   A run verifies the earlier copy first. It repairs that from the source, and never replaces it with anything worse.

mod losses;
mod manifest;
mod replicated;
mod runs;
mod segment;
mod small_files;
mod stream;
mod target;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use eventstream_core::clock::unix_now;

use super::directory::DataDirectory;
use super::disk::Disk;
use super::error::{StorageError, if_present, read_if_present};
use super::format::{Kind, LetterQueue};
use super::inventory::{AcceptedOffsets, forget_file, listed_streams, lost_directories};
use super::log::{Findings, Item, Survey, Trust, View};
use super::replicated::{RAFT_DIRECTORY as CLUSTER, relative_path};
pub use manifest::{RUN_ID, check_manifest, known_differences};
pub(crate) use runs::source_identity;
use small_files::SmallFiles;
use stream::{StreamCopy, open_segment};
use target::{SourceFile, Target};

const LOST: &str = "it is missing from the source, but has not expired; the backup keeps its earlier copy";
const LOST_IN_BOTH: &str = "it is missing from both the source and the backup, and is no longer listed";
const OVERTAKEN: &str = "retention deleted all segments before they could be copied; raise the retention limit";

/// Maximum number of attempts to capture both dead letter queues, or the streams and the raft log, consistently.
const CAPTURE_ATTEMPTS: usize = 6;

/// The result of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct BackupReport {
    /// Number of segment bytes that this run copied.
    pub copied_bytes: u64,
    /// Size of all segments in the backup.
    pub total_bytes: u64,
    /// Descriptions of the corrupt or missing data that was found.
    pub corruption: Vec<String>,
    /// The files that were corrupt or missing in the backup, and have been copied again.
    pub repaired: Vec<String>,
}

/// Creates or updates a backup of `source` in the directory `target`. Calls `progress` with the bytes copied so far.
pub fn back_up(
    disk: &Arc<dyn Disk>,
    source: &DataDirectory,
    target: &Path,
    progress: &dyn Fn(u64),
) -> Result<BackupReport, StorageError> {
    let mut target = Target::open(&**disk, source.path(), target, progress)?;
    target.suspects = None;
    update(disk, source, target)
}

/// Like [`back_up`], but of the segments that an earlier run found intact, it checks only the size and the summary.
pub fn back_up_new(
    disk: &Arc<dyn Disk>,
    source: &DataDirectory,
    target: &Path,
    progress: &dyn Fn(u64),
) -> Result<BackupReport, StorageError> {
    update(disk, source, Target::open(&**disk, source.path(), target, progress)?)
}

fn update(disk: &Arc<dyn Disk>, source: &DataDirectory, mut target: Target) -> Result<BackupReport, StorageError> {
    let copied = copy_all(disk, source, &mut target);
    // Save the manifest even after an error, so that the next run need not start over.
    let report = target.finish(copied.is_ok());
    copied.and(report)
}

fn copy_all(disk: &Arc<dyn Disk>, source: &DataDirectory, target: &mut Target) -> Result<(), StorageError> {
    let audits = stream_directories(source)?.into_iter().map(|directory| StreamCopy::load_verified(directory, target));
    let mut run = Run { streams: audits.collect::<Result<_, _>>()?, disk, source, target };
    let mut copied = run.copy();
    // Expired segments normally go last, so that a failed run leaves as much as possible. Old dead letters stay even
    // longer, because their replayed events may not have been copied yet.
    for parent in ["log/", "dlq/"] {
        if copied.as_ref().is_err_and(StorageError::is_disk_full) && run.would_fit()? {
            copied = run.remove_expired(parent).and_then(|()| run.copy());
        }
    }
    if copied.as_ref().is_err_and(StorageError::is_disk_full) && run.would_fit()? {
        run.target.replaces_in_place = true;
        copied = run.copy();
    }
    copied.and_then(|()| run.report_missing_directories())
}

/// One update of a backup.
struct Run<'r, 't> {
    disk: &'r Arc<dyn Disk>,
    source: &'r DataDirectory,
    target: &'r mut Target<'t>,
    /// The backup's copies of the source's streams and dead letter queues.
    streams: Vec<StreamCopy>,
}

impl Run<'_, '_> {
    fn copy(&mut self) -> Result<(), StorageError> {
        let Self { disk, source, target, streams } = self;
        for stream in streams.iter_mut() {
            let (view, findings) = survey(disk, &source.path().join(&stream.directory))?;
            stream.check_same_history(&view)?;
            stream.adopt_compressed(&view, target)?;
            losses::report(disk, &stream.directory, &findings, source, target)?;
        }
        let (small_files, letters) = (SmallFiles::capture(source.path())?, capture_dead_letters(disk, source)?);
        // The runs must cover the copied events, even if this run is interrupted or the engine restarts.
        runs::copy(source.path(), target)?;
        // The engine may have restarted with more streams in the meantime.
        for directory in stream_directories(source)? {
            if streams.iter().all(|stream| stream.directory != directory) {
                streams.push(StreamCopy::load_verified(directory, target)?);
            }
        }
        for attempt in 1.. {
            for stream in streams.iter_mut().filter(|stream| stream.directory.starts_with("log/")) {
                let (view, _) = survey(disk, &source.path().join(&stream.directory))?;
                stream.update(&view, view.segments().iter().map(|segment| open_segment(&view, segment)), target)?;
            }
            runs::copy(source.path(), target)?;
            replicated::copy(source, target)?;
            // The raft log may have been cut while the streams were copied.
            if replicated::continues_streams(target)? {
                break;
            } else if attempt == CAPTURE_ATTEMPTS {
                target.report(CLUSTER, "the node's streams are behind its raft log; try again once it has caught up");
                break;
            }
        }
        for CapturedQueue { view, files } in letters {
            if let Some(stream) = streams.iter_mut().find(|stream| view.directory.ends_with(&stream.directory)) {
                stream.update(&view, files.into_iter().map(Ok), target)?;
            }
        }
        small_files.store(target)
    }

    /// Returns whether the source's segments would fit in place of the backup's. If not, deleting expired segments
    /// would only destroy the last complete copy.
    fn would_fit(&self) -> Result<bool, StorageError> {
        self.target.remove_partial_files();
        let Some(free_bytes) = self.disk.free_bytes(self.target.directory.path()) else { return Ok(true) };
        let mut needed_bytes = replicated::source_bytes(self.source.path(), self.target)?;
        let mut usable_bytes = free_bytes.saturating_add(self.target.bytes_in(CLUSTER)?);
        for stream in &self.streams {
            let (view, _) = survey(self.disk, &self.source.path().join(&stream.directory))?;
            needed_bytes += view.segments().iter().map(|segment| segment.end()).sum::<u64>();
            usable_bytes = usable_bytes.saturating_add(self.target.bytes_in(&stream.directory)?);
        }
        Ok(needed_bytes <= usable_bytes)
    }

    /// Deletes the expired segments of the raft log, and of the streams in the directory `parent`.
    fn remove_expired(&mut self, parent: &str) -> Result<(), StorageError> {
        for stream in self.streams.iter_mut().filter(|stream| stream.directory.starts_with(parent)) {
            let (view, _) = survey(self.disk, &self.source.path().join(&stream.directory))?;
            stream.check_same_history(&view)?;
            stream.remove_expired(&view, view.segments().first().map_or(0, |first| first.number()), self.target)?;
        }
        replicated::remove_expired(self.source.path(), self.target)
    }

    /// Reports the streams that the source no longer has, and forgets those that the backup no longer has either.
    fn report_missing_directories(&mut self) -> Result<(), StorageError> {
        let Self { disk, source, target, .. } = self;
        let lost = lost_directories(source.path());
        for directory in listed_streams(target.directory.path()) {
            if !source.path().join(&directory).exists() && !lost.contains(&directory) {
                forget_file(&target.path(&directory));
            }
        }
        for directory in lost {
            let (_, findings) = survey(disk, &source.path().join(&directory))?;
            losses::report(disk, &directory, &findings, source, target)?;
        }
        let listed = target.manifest.segments.keys().chain(target.manifest.files.keys());
        let listed = listed.filter_map(|name| Some(name.rsplit_once('/')?.0.to_owned()));
        let directories: BTreeSet<_> = listed.chain(target.segment_directories()?).collect();
        for directory in directories.iter().filter(|directory| !source.path().join(directory).exists()) {
            let files = Vec::from_iter(target.files_in(directory)?);
            if !target.path(directory).exists() {
                target.report(directory, LOST_IN_BOTH);
                target.discard(directory, &files)?;
            } else if !files.is_empty() {
                target.report(directory, format!("{LOST} until you delete that"));
            }
        }
        Ok(())
    }
}

/// Returns the relative paths of the streams and the dead letter queues in a data directory.
pub(crate) fn stream_directories(directory: &DataDirectory) -> Result<Vec<String>, StorageError> {
    let queues = LetterQueue::ALL.into_iter().filter(|queue| directory.letters(*queue).is_dir());
    let streams = directory.streams()?.into_iter().map(|stream| format!("log/{stream}"));
    let streams = streams.chain(directory.replicated_streams()?.into_iter().map(|key| relative_path(&key)));
    Ok(streams.chain(queues.map(|queue| format!("dlq/{}", queue.as_str()))).collect())
}

fn survey(disk: &Arc<dyn Disk>, directory: &Path) -> Result<(Arc<View>, Findings), StorageError> {
    let stream = directory.file_name().unwrap_or_default().to_string_lossy();
    let survey = Survey::of_live(&**disk, directory, &stream, Trust::Indexes)?;
    let (view, findings) = survey.into_view(disk.clone(), directory.to_owned(), &stream);
    Ok((Arc::new(view), AcceptedOffsets::of(directory).filter(findings)))
}

/// A dead letter queue at one point in time. Its files are kept open, because a replay can delete them.
struct CapturedQueue {
    view: Arc<View>,
    files: Vec<Option<SourceFile>>,
}

/// Captures both dead letter queues. A replay can move a dead letter from the second queue to the first between the
/// two captures, which would leave it in neither. In that case, the queues are captured again in the opposite order.
fn capture_dead_letters(disk: &Arc<dyn Disk>, source: &DataDirectory) -> Result<Vec<CapturedQueue>, StorageError> {
    let mut queues: Vec<_> = LetterQueue::ALL.into_iter().filter(|queue| source.letters(*queue).is_dir()).collect();
    for _ in 0..CAPTURE_ATTEMPTS {
        let (started_ns, mut captured) = (unix_now(), Vec::new());
        for queue in &queues {
            let (view, _) = survey(disk, &source.letters(*queue))?;
            let files = view.segments().iter().map(|segment| open_segment(&view, segment)).collect::<Result<_, _>>()?;
            captured.push(CapturedQueue { view, files });
        }
        if !captured.get(1).map_or(Ok(false), |second| has_replays_since(&second.view, started_ns))? {
            return Ok(captured);
        }
        queues.reverse();
    }
    let why = "dead letters are being replayed from both queues; try again when the replay has finished";
    Err(StorageError::invalid(source.path(), "back up", why))
}

fn has_replays_since(queue: &Arc<View>, time_ns: u64) -> Result<bool, StorageError> {
    let mut reader = queue.reader_since(time_ns);
    // Records that were dated by a clock that has since been set back are not recent.
    let times = time_ns..=unix_now();
    loop {
        match reader.read() {
            Ok(Some(Item::Record(record))) if record.kind == Kind::Replayed && times.contains(&record.time_ns) => {
                return Ok(true);
            }
            // A replay has deleted a file since the queue was captured.
            Ok(Some(Item::Gap(gap))) if queue.has_expired(gap.from) => return Ok(true),
            Ok(Some(_)) => {}
            Ok(None) => return Ok(false),
            Err(error) if error.error.kind() == ErrorKind::NotFound => return Ok(true),
            Err(error) => return Err(error),
        }
    }
}
