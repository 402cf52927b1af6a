//! Copies a data directory, whether or not an engine is running on it. The engine is not involved.
//!
//! An event is written to the log before a subscription's position passes it, and before its dead letter is removed.
//! A backup therefore captures the positions first, then the dead letters, and the log last. It stores them in the
//! opposite order, so that an interrupted run leaves a usable copy too. The copy looks like the directory of an engine
//! that crashed, and ordinary recovery does the rest.
//!
//! - **Thread**: the `backup` command's.
//! - **Invariant**: the copy has every event that was written before the run began, unless retention has deleted it.

mod replicated;
mod target;
#[cfg(test)]
mod tests;

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use eventstream_core::clock::unix_now;

use super::directory::DataDirectory;
use super::disk::{Disk, DiskFile};
use super::error::StorageError;
use super::format::{Kind, LetterQueue, SegmentName};
use super::log::{Item, Segment, Survey, Trust, View, is_compressed, verify_segment, write_index};
use target::{Extent, Target};

/// The files that are not segments, in the order in which they must be read. The engine moves entries from `added` to
/// `positions`. The log's identity is left out, because a restored log reuses positions that clients have seen.
const SMALL_FILES: [&str; 5] =
    ["subscriptions/added", "subscriptions/positions", "subscriptions/owners", "subscriptions/filters", "templates"];

/// Maximum number of attempts to capture both dead letter queues consistently.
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
}

/// Creates or updates a backup of `source` in the directory `target`. Calls `progress` with the bytes copied so far.
pub fn back_up(
    disk: &Arc<dyn Disk>,
    source: &DataDirectory,
    target: &Path,
    progress: &dyn Fn(u64),
) -> Result<BackupReport, StorageError> {
    let mut target = Target::open(&**disk, source.path(), target, progress)?;
    let copied = copy_all(disk, source, &mut target);
    // Save the manifest even after an error, so that the next run need not start over.
    let report = target.finish(copied.is_ok());
    copied.and(report)
}

fn copy_all(disk: &Arc<dyn Disk>, source: &DataDirectory, target: &mut Target) -> Result<(), StorageError> {
    let small_files = SMALL_FILES.iter().map(|name| read_if_present(&source.path().join(name)));
    let small_files: Vec<_> = small_files.collect::<Result<_, _>>()?;
    let letters = capture_dead_letters(disk, source)?;
    for stream in source.streams()? {
        let view = survey(disk, &source.stream(&stream), &stream)?;
        let files = view.segments().to_vec().into_iter().map(|segment| open_segment(&view, &segment));
        copy_stream(&view, files, &format!("log/{stream}"), target)?;
    }
    replicated::copy(&**disk, source.path(), target)?;
    for CapturedQueue { queue, view, files } in letters {
        copy_stream(&view, files.into_iter().map(Ok), &format!("dlq/{}", queue.as_str()), target)?;
    }
    SMALL_FILES.iter().zip(small_files).rev().try_for_each(|(name, bytes)| target.replace(name, bytes.as_deref()))
}

fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>, StorageError> {
    if_present(std::fs::read(path)).map_err(StorageError::at(path, "read"))
}

fn if_present<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn survey(disk: &Arc<dyn Disk>, directory: &Path, stream: &str) -> Result<Arc<View>, StorageError> {
    let survey = Survey::of_live(&**disk, directory, stream, Trust::Indexes)?;
    Ok(Arc::new(survey.into_view(disk.clone(), directory.to_owned(), stream).0))
}

/// A segment's file, or `None` if retention has deleted it.
type SourceFile = Option<Box<dyn DiskFile>>;

fn open_segment(view: &View, segment: &Segment) -> Result<SourceFile, StorageError> {
    let path = view.directory.join(segment.file());
    if_present(view.disk.open_to_read(&path)).map_err(StorageError::at(&path, "open"))
}

/// A dead letter queue at one point in time. Its files are kept open, because a replay can delete them.
struct CapturedQueue {
    queue: LetterQueue,
    view: Arc<View>,
    files: Vec<SourceFile>,
}

/// Captures both dead letter queues. A replay can move a dead letter from the second queue to the first between the
/// two captures, which would leave it in neither. In that case, the queues are captured again in the opposite order.
fn capture_dead_letters(disk: &Arc<dyn Disk>, source: &DataDirectory) -> Result<Vec<CapturedQueue>, StorageError> {
    let mut queues: Vec<_> = LetterQueue::ALL.into_iter().filter(|queue| source.letters(*queue).is_dir()).collect();
    for _ in 0..CAPTURE_ATTEMPTS {
        let (started_ns, mut captured) = (unix_now(), Vec::new());
        for queue in &queues {
            let view = survey(disk, &source.letters(*queue), queue.as_str())?;
            let files = view.segments().iter().map(|segment| open_segment(&view, segment)).collect::<Result<_, _>>()?;
            captured.push(CapturedQueue { queue: *queue, view, files });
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
    let Ok(mut reader) = queue.reader_since(time_ns) else { return Ok(false) };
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

/// Copies the segments of a stream or queue to `directory` within the target, and deletes the ones that are gone.
fn copy_stream(
    view: &View,
    files: impl Iterator<Item = Result<SourceFile, StorageError>>,
    directory: &str,
    target: &mut Target,
) -> Result<(), StorageError> {
    check_same_history(view, directory, target)?;
    target.make_directory(directory)?;
    let (segments, mut kept) = (view.segments(), Vec::new());
    for (index, (segment, file)) in segments.iter().zip(files).enumerate() {
        let next = segments.get(index + 1);
        match file? {
            Some(file) => {
                copy_segment(view, segment, &*file, next.map(|next| next.base_offset()), directory, target)?;
                kept.extend([segment.file(), segment.header.name.index_file()]);
            }
            // The engine deletes an empty segment after a write error.
            None if segment.next_offset() == segment.base_offset() => {}
            // Retention has overtaken the copy. Keeping the older segments would leave a hole.
            None => kept.clear(),
        }
    }
    if kept.is_empty() && view.earliest().offset < view.end_offset() {
        return Err(StorageError::invalid(&view.directory, "back up", OVERTAKEN));
    }
    target.remove_others(directory, &kept)
}

/// Fails if the stream has been emptied or rolled back, because updating the backup would then destroy its events.
fn check_same_history(view: &View, directory: &str, target: &Target) -> Result<(), StorageError> {
    let segments = view.segments();
    let is_foreign = |name: SegmentName| match segments.binary_search_by_key(&name.number, |segment| segment.number()) {
        Ok(index) => segments[index].header.name != name,
        Err(index) => index == segments.len(),
    };
    if !target.segments_in(directory).any(is_foreign) {
        return Ok(());
    }
    let why =
        "the backup has segments that this stream has lost or replaced; keep that backup, and use a new directory";
    Err(StorageError::invalid(&view.directory, "back up", why))
}

const OVERTAKEN: &str = "retention deleted all segments before they could be copied; raise the retention limit";

/// Copies the new part of a segment and verifies it. `next_base` is the first offset of the next segment.
fn copy_segment(
    view: &View,
    segment: &Segment,
    file: &dyn DiskFile,
    next_base: Option<u64>,
    directory: &str,
    target: &mut Target,
) -> Result<(), StorageError> {
    let (disk, path) = (&*view.disk, view.directory.join(segment.file()));
    let is_compressed = segment.is_compressed() || is_compressed(file).map_err(StorageError::at(&path, "read"))?;
    let bytes = if is_compressed { file.length().map_err(StorageError::at(&path, "read"))? } else { segment.end() };
    let (name, extent) = (format!("{directory}/{}", segment.file()), Extent { bytes, is_compressed });
    let next_offset = segment.next_offset();
    let missing = next_base.map_or(0, |base| base.saturating_sub(next_offset));
    if missing > 0 {
        target.report(format!("{directory}: the source lacks {missing} records from offset {next_offset}"));
    }
    // Recovery can cut unsynced records from a segment, but then the next segment starts at its new end.
    if target.has_more(&name, extent) && next_base != Some(next_offset) {
        target.report(format!("{name}: the source has become shorter; the backup keeps its earlier copy"));
        return Ok(());
    }
    if target.has(&name, extent) {
        return Ok(());
    }
    let index_file = format!("{directory}/{}", segment.header.name.index_file());
    target.replace(&index_file, None)?;
    let (copy, directory) = (target.copy(file, &path, &name, extent)?, target.path(directory));
    let (index, findings) = verify_segment(disk, &directory, &*copy.file, &segment.header, next_offset)?;
    let is_stored = target.commit(copy, findings.is_damage().then(|| findings.describe_corruption()))?;
    index.filter(|_| is_stored && !is_compressed).map_or(Ok(()), |index| write_index(disk, &directory, &index))
}
