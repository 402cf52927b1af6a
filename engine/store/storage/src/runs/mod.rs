//! Records which run wrote each event, so that copies of a data directory never give different events the same key.
//!
//! Each start of the engine, and each import, is a run with a random id. A bridge keys an event by that id and the
//! event's position. A stored list can also *pin* a consumer's offsets to the log's identity, under which a bridge of
//! 0.1.0 may have written them.
//!
//! - **Threads**: the startup thread begins a run, the delivery agent updates the consumers, the writer of positions
//!   saves them, and the log writer finishes the run.
//! - **Size**: a run is kept only while it has events, so there are no more runs than segments.
//! - **Invariant**: no id is used for new events in two runs. An id that is lost is replaced with a random one, because
//!   a duplicate in the target is better than a discarded event.

mod file;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_core::clock::unix_now;
use eventstream_core::runtime::lock;

use crate::disk::replace_file;
use crate::error::StorageError;
use crate::inventory::expect_file;
use crate::log::View;
use crate::run_file::{RunsNote, last_run};
pub(crate) use file::{FILE, RUNS, RunsFile};
use stream::StreamRuns;

const LOG_TARGET: &str = "eventstream::storage::runs";
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of deleted consumers whose pins are kept, because a bridge that starts over must repeat its keys.
const DELETED_CONSUMERS_MAX: usize = 256;

/// The runs of a locked data directory.
#[derive(Debug)]
pub struct Runs {
    directory: PathBuf,
    has_failed_sync: Arc<AtomicBool>,
    identity: String,
    /// The id of the current run.
    id: String,
    state: Mutex<RunsState>,
    /// Held during a write instead of `state`, which the delivery agent needs even while the disk is stalled.
    writing: Mutex<()>,
}

#[derive(Debug)]
struct RunsState {
    file: RunsFile,
    /// The version on disk.
    saved: Option<RunsFile>,
    unrecorded_id: String,
    /// The streams in which the current run has begun.
    views: Vec<Arc<View>>,
    save_at: Option<Instant>,
    is_failing: bool,
}

/// Returns 32 random hexadecimal digits. The time is mixed in, because clones may boot with the same entropy.
pub(crate) fn random_id() -> String {
    let [high, low] = [0u8, 1].map(|half| RandomState::new().hash_one((half, unix_now())));
    format!("{high:016x}{low:016x}")
}

/// Returns an id with 80 random bits that sorts after `last`, so that files named after runs sort in the log's order.
fn id_after(last: &str) -> String {
    let prefix = last.get(..12).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or_default();
    format!("{:012x}{}", (prefix + 1) % (1 << 48), &random_id()[12..])
}

impl Runs {
    /// Loads the runs of the data directory at `path`. A restored backup has the `source_identity` of its original.
    pub(crate) fn load(
        path: &Path,
        has_failed_sync: Arc<AtomicBool>,
        identity: String,
        source_identity: Option<String>,
        is_first_run: bool,
    ) -> Self {
        let last = last_run(path);
        let read = RunsFile::read(path).inspect_err(|fault| {
            tracing::error!(
                target: LOG_TARGET, file = %crate::pinned::shown(&path.join(FILE)).display(),
                "the list of runs {fault}; stored events get new keys, so a bridge may store its unacknowledged \
                 events twice. Check the disk"
            );
        });
        let (was_lost, saved) = (read.is_err(), read.unwrap_or_default());
        let file = saved.clone().unwrap_or_else(RunsFile::new);
        let known_id = last.and_then(|run| Some(run.runs?.unrecorded_id)).or(source_identity);
        let unrecorded_id = if was_lost { random_id() } else { known_id.unwrap_or_else(|| identity.clone()) };
        let last_id = file.streams.values().filter_map(StreamRuns::last_id).fold(identity.as_str(), Ord::max);
        let id = if is_first_run { identity.clone() } else { id_after(last_id) };
        let state = RunsState { file, saved, unrecorded_id, views: Vec::new(), save_at: None, is_failing: false };
        Self {
            directory: path.to_owned(),
            has_failed_sync,
            identity,
            id,
            state: Mutex::new(state),
            writing: Mutex::default(),
        }
    }

    /// Returns the identity of the log.
    pub fn identity(&self) -> &str {
        &self.identity
    }

    pub(crate) fn note(&self) -> RunsNote {
        let state = lock(&self.state);
        RunsNote { unrecorded_id: state.unrecorded_id.clone(), has_file: state.saved.is_some() }
    }

    /// Begins an engine's run, before anything is appended. On a full disk, the file is written later.
    /// Returns whether the [`note`](Self::note) must be written.
    pub(crate) fn begin(&self, views: impl Iterator<Item = Arc<View>>) -> bool {
        let mut state = lock(&self.state);
        let (had_file, mut has_unrecorded) = (state.saved.is_some(), false);
        views.for_each(|view| has_unrecorded |= state.begin(view, &self.id));
        drop(state);
        let is_saved = self.save().is_ok();
        if is_saved || !has_unrecorded {
            lock(&self.state).unrecorded_id.clone_from(&self.id);
        }
        !(had_file && is_saved)
    }

    /// Begins an import's run in one stream, before anything is appended.
    pub fn begin_import(&self, view: Arc<View>) -> Result<(), StorageError> {
        lock(&self.state).begin(view, &self.id);
        self.save()
    }

    /// Records the end of the run, after the streams are closed. The next start can do without it, so errors are only logged.
    pub fn finish(&self) {
        let mut state = lock(&self.state);
        for view in state.views.clone() {
            state.file.streams.entry(view.stream.clone()).or_default().finish(&view);
        }
        drop(state);
        let _ = self.save();
    }

    /// Returns whether there are changes that must be on disk before more events are delivered, or a write to retry.
    pub fn is_save_due(&self) -> bool {
        lock(&self.state).save_at.is_some_and(|time| time <= Instant::now())
    }

    pub fn save_if_due(&self) {
        if self.is_save_due() {
            let _ = self.save();
        }
    }

    fn save(&self) -> Result<(), StorageError> {
        let _writing = lock(&self.writing);
        let file = lock(&self.state).file.clone();
        let written = replace_file(&self.directory, FILE, RUNS.encode(&file), &self.has_failed_sync)
            .inspect(|()| expect_file(&self.directory.join(FILE), 1));
        let mut state = lock(&self.state);
        let is_outdated = state.file != file;
        match &written {
            Ok(()) => state.saved = Some(file),
            Err(_) if state.is_failing => {}
            Err(error) => RUNS.warn_unsaved(error),
        }
        state.is_failing = written.is_err();
        state.save_at =
            if state.is_failing { Some(Instant::now() + RETRY_DELAY) } else { is_outdated.then(Instant::now) };
        written
    }

    /// Returns the first offset and the id of each range of a stream, for a member that has requested them.
    pub fn ids_for(&self, stream: &str, consumer: &str) -> Vec<(u64, String)> {
        let mut ids = Vec::new();
        self.update(stream, consumer, |runs| {
            runs.consumers.entry(consumer.to_owned()).or_default().uses_runs = true;
            ids = runs.ids_for(consumer);
        });
        ids
    }

    /// Returns whether a consumer's latest member has requested the ids.
    pub fn are_used_by(&self, stream: &str, consumer: &str) -> bool {
        lock(&self.state).stream(stream).is_some_and(|runs| runs.consumers.get(consumer).is_some_and(|it| it.uses_runs))
    }

    /// Records that a consumer's latest member has not requested the ids.
    pub fn note_unused_by(&self, stream: &str, consumer: &str) {
        self.update(stream, consumer, |runs| {
            runs.consumers.entry(consumer.to_owned()).and_modify(|keys| keys.uses_runs = false);
        });
    }

    /// Forgets a stream's deleted consumers once there are too many.
    pub fn forget_deleted(&self, stream: &str, existing: impl ExactSizeIterator<Item = String>) {
        if let Some(runs) = lock(&self.state).stream(stream)
            && runs.consumers.len() > existing.len() + DELETED_CONSUMERS_MAX
        {
            let existing: BTreeSet<_> = existing.collect();
            runs.consumers.retain(|consumer, _| existing.contains(consumer));
        }
    }

    /// Calls `change` with a stream's runs. Schedules a save if the consumer then differs from the disk.
    fn update(&self, stream: &str, consumer: &str, change: impl FnOnce(&mut StreamRuns)) {
        let state = &mut *lock(&self.state);
        let Some(runs) = state.stream(stream) else { return };
        change(runs);
        let [current, saved] =
            [Some(&state.file), state.saved.as_ref()].map(|file| file?.streams.get(stream)?.consumers.get(consumer));
        if current != saved {
            state.save_at.get_or_insert_with(Instant::now);
        }
    }
}

impl RunsState {
    /// Returns whether the stream had events of no recorded run.
    fn begin(&mut self, view: Arc<View>, id: &str) -> bool {
        self.views.push(view.clone());
        self.file.streams.entry(view.stream.clone()).or_default().begin(&view, &self.unrecorded_id, id)
    }

    fn stream(&mut self, name: &str) -> Option<&mut StreamRuns> {
        self.file.streams.get_mut(name).filter(|_| self.views.iter().any(|view| view.stream == name))
    }
}
