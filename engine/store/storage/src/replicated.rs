//! The replicated streams of a data directory, and their relation to the raft log beside them.
//!
//! They are ordinary streams in `log/@cluster`, where 0.6.0 does not look for any. A process of that release can
//! therefore resume after a failed takeover.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_core::clock::unix_now;
use eventstream_core::log_options::{Fsync, LogOptions};
use eventstream_replica::format::{Kind, MAIN_STREAM, Run, StreamEnds};
use eventstream_replica::log::Archive;
use eventstream_replica::{Directory, LoggedId, Records, Step};
use tempfile::TempDir;

use crate::directory::{DataDirectory, REPLICATED, subdirectories};
use crate::disk::Disk;
use crate::error::StorageError;
use crate::format::{Place, Prefix, RecordView, SegmentName, place};
use crate::log::{
    EventLog, Findings, Survey, Trust, View, encoded_records, logged_id, records_in, remove_start_markers,
};

/// The directory of the raft log.
pub const RAFT_DIRECTORY: &str = "cluster";
/// The directory of the main stream within [`REPLICATED`].
const MAIN_DIRECTORY: &str = "@main";

/// Returns the path of a replicated stream within the data directory. `key` is its name in the raft log.
pub fn relative_path(key: &str) -> String {
    format!("log/{REPLICATED}/{}", if key == MAIN_STREAM { MAIN_DIRECTORY } else { key })
}

impl DataDirectory {
    pub fn replicated_stream(&self, key: &str) -> PathBuf {
        self.path().join(relative_path(key))
    }

    /// Returns the keys of the replicated streams that have a directory.
    pub fn replicated_streams(&self) -> Result<Vec<String>, StorageError> {
        let names = subdirectories(&self.stream(REPLICATED))?.into_iter();
        Ok(names.map(|name| if name == MAIN_DIRECTORY { MAIN_STREAM.to_owned() } else { name }).collect())
    }

    /// Returns the offset up to which each replicated stream is intact.
    pub fn replicated_ends(&self, disk: &dyn Disk) -> Result<StreamEnds, StorageError> {
        let end = |key: String| survey_copy(disk, &self.replicated_stream(&key)).map(|it| (key, it.next_offset()));
        self.replicated_streams()?.into_iter().map(end).collect()
    }
}

fn survey_copy(disk: &dyn Disk, directory: &Path) -> Result<Survey, StorageError> {
    let mut survey =
        if directory.exists() { Survey::of_live(disk, directory, "", Trust::Indexes)? } else { Survey::default() };
    survey.end_copy();
    Ok(survey)
}

/// Scans a node's raft log without modifying it. The scan is repeated if it fails, because a running node may have
/// deleted a file in the meantime.
pub fn survey_raft_log(directory: &Path) -> Result<Archive, StorageError> {
    const ATTEMPTS: usize = 5;
    let disk = Directory::new(directory).map_err(StorageError::at(directory, "open"))?;
    let surveyed = (1..ATTEMPTS).fold(Archive::survey(&disk), |result, _| result.or_else(|_| Archive::survey(&disk)));
    surveyed.map_err(|error| StorageError::invalid(directory, "read", error.to_string()))
}

/// Returns the time of the newest plain record in the raft log beside a replicated stream.
pub fn newest_plain_record_ns(stream: &View) -> Option<u64> {
    let directory = stream.directory.ancestors().nth(3)?.join(RAFT_DIRECTORY);
    let (archive, mut newest_ns) = (survey_raft_log(&directory).ok()?, None);
    let count = archive.tip()?.next_offset;
    let first = archive.states().filter(|state| state.tip.next_offset < count).last().map_or(0, |it| it.tip.index + 1);
    let checked = archive.check(&Directory::new(&directory).ok()?, first..=u64::MAX, |head, payload| {
        let records = records_in(payload).take_while(|_| head.kind == Kind::Events);
        newest_ns = records.map(|record| record.time_ns).max().or(newest_ns);
        true
    });
    checked.ok().and(newest_ns)
}

/// A replicated stream as a command sees it. After a crash, in a backup and before the upgrade from 0.6.0, some of its
/// events are only in the raft log. They are then replayed into a temporary directory, which links to the others.
pub struct CompleteStream {
    pub directory: PathBuf,
    /// Offset from which events are not known to be committed. A node learns that only after writing them.
    pub committed_offset: u64,
    scratch: Option<TempDir>,
}

impl CompleteStream {
    pub fn open(
        disk: &Arc<dyn Disk>,
        data: &DataDirectory,
        archive: &Archive,
        key: &str,
    ) -> Result<Self, StorageError> {
        let mut this = Self { directory: data.replicated_stream(key), committed_offset: u64::MAX, scratch: None };
        // A running node writes the stream itself.
        if data.is_in_use() && this.directory.exists() {
            return Ok(this);
        }
        let (stored, raft) = (survey_copy(&**disk, &this.directory)?, data.path().join(RAFT_DIRECTORY));
        let end_in = |ends: StreamEnds| ends.get(key).copied().unwrap_or(0);
        let covered = archive.states().filter(|state| end_in(state.stream_ends()) <= stored.next_offset()).last();
        let first = covered.map_or(0, |state| state.tip.index + 1);
        let scratch = tempfile::tempdir().map_err(StorageError::at(&std::env::temp_dir(), "create a directory"))?;
        let options = LogOptions { fsync: Fsync::Never, is_copy: true, ..LogOptions::new(key) };
        let (mut log, _) = EventLog::open(disk.clone(), scratch.path(), options)?;
        log.continue_after(&stored);
        log.compress_floods();
        if stored.segments.is_empty() && !archive.base.is_upgraded() {
            let until =
                archive.lost_start.as_ref().map_or_else(|| end_in(archive.base.stream_ends()), |lost| lost.start);
            log.copy(&Step::Skip { stream: key.to_owned(), until, is_expired: true }, 0)?;
        }
        for_each_run(&raft, archive, first, |run, is_committed| {
            if run.stream != key || run.offsets.end <= log.next_offset() {
                return Ok(());
            }
            this.committed_offset = this.committed_offset.min(if is_committed { u64::MAX } else { run.offsets.start });
            log.copy(&Step::Append(run), 0)
        })?;
        if log.next_offset() == stored.next_offset() && this.directory.exists() {
            return Ok(this);
        }
        log.close(0)?;
        if !stored.segments.is_empty() {
            remove_start_markers(scratch.path());
            link_segments(&this.directory, scratch.path()).map_err(StorageError::at(&this.directory, "link"))?;
        }
        Ok(Self { directory: scratch.path().to_owned(), scratch: Some(scratch), ..this })
    }

    pub fn into_view(self, disk: Arc<dyn Disk>, name: &str) -> Result<(View, Findings), StorageError> {
        let survey = Survey::with_catalog(&*disk, &self.directory, name, true)?;
        let (mut view, findings) = survey.into_view(disk, self.directory, name);
        view.scratch = self.scratch;
        Ok((view, findings))
    }
}

/// Calls `each` for the runs from the entry `first` on, with whether they are known to be committed.
fn for_each_run(
    directory: &Path,
    archive: &Archive,
    mut first: u64,
    mut each: impl FnMut(Run, bool) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let disk = Directory::new(directory).map_err(StorageError::at(directory, "open"))?;
    let corrupt = archive.check(&disk, first..=u64::MAX, |_, _| true).map_err(StorageError::at(directory, "read"))?;
    let mut outcome = Ok(());
    for corruption in corrupt.iter().filter(|it| !it.is_lost && !it.entries.is_empty()).map(Some).chain([None]) {
        let (last, mut latest) = (corruption.map_or(u64::MAX, |it| it.entries.start - 1), archive.base.tip.term);
        let checked = archive.check(&disk, first..=last, |head, payload| {
            let offsets = head.tip.next_offset - u64::from(head.events)..head.tip.next_offset;
            let mut runs = Run::all_of(head.kind, head.tip.term, offsets, &payload.to_vec().into()).into_iter();
            outcome = runs.try_for_each(|run| each(run, head.tip.index <= archive.committed));
            latest = head.tip.term;
            outcome.is_ok()
        });
        checked.map_err(StorageError::at(directory, "read"))?;
        std::mem::replace(&mut outcome, Ok(()))?;
        let Some(corruption) = corruption else { break };
        first = corruption.entries.end;
        // Plain records have their own checksums and offsets, so those beside the corruption are still usable.
        if !archive.states().last().unwrap_or(&archive.base).is_upgraded() {
            let file = bytes::Bytes::from(std::fs::read(directory.join(&*corruption.file)).unwrap_or_default());
            let [start, end] =
                [corruption.bytes.start, corruption.bytes.end].map(|it| it.min(file.len() as u64) as usize);
            let mut runs =
                Run::all_of(Kind::Events, latest, corruption.offsets.clone(), &file.slice(start..end)).into_iter();
            runs.try_for_each(|run| each(run, corruption.entries.end <= archive.committed + 1))?;
        }
    }
    Ok(())
}

fn link_segments(from: &Path, to: &Path) -> std::io::Result<()> {
    for file in std::fs::read_dir(std::path::absolute(from)?)? {
        let (file, endings) = (file?, [SegmentName::SEGMENT, ".index", ".start"]);
        if endings.iter().any(|ending| file.file_name().to_string_lossy().ends_with(ending)) {
            std::os::unix::fs::symlink(file.path(), to.join(file.file_name()))?;
        }
    }
    Ok(())
}

/// The plain records that a leader writes while the cluster has members of 0.6.0.
#[derive(Clone)]
pub struct EventRecords {
    pub epoch: u32,
}

impl Records for EventRecords {
    /// Stamps records with the leader's wall clock time. Log time is unsuitable because it stops while there is no
    /// leader.
    fn place(&self, mut records: &mut [u8], first: u64, _log_time_ns: u64) {
        let mut to = Place { offset: first, epoch: self.epoch, time_ns: unix_now(), salt: 0 };
        while let Some(record) = Prefix::parse(records).and_then(|prefix| records.split_off_mut(..prefix.bytes)) {
            place(record, &to);
            to.offset += 1;
        }
    }

    fn for_each_id(&self, records: &[u8], each: &mut dyn FnMut(LoggedId<'_>)) {
        encoded_records(records).filter_map(|record| logged_id(&RecordView::parse(record)?)).for_each(each);
    }
}
