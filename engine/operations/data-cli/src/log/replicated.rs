//! Reads the replicated streams of a node's data directory, for `log info`, `verify`, `export` and `search`.

use std::path::PathBuf;
use std::sync::Arc;

use eventstream_config::Cluster;
use eventstream_replica::Directory;
use eventstream_replica::format::{IDENTITY_FILE, MAIN_STREAM};
use eventstream_replica::log::Archive;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::disk;
use eventstream_storage::log::{Trust, View};
use eventstream_storage::replicated::{CompleteStream, RAFT_DIRECTORY, survey_raft_log};

use super::Summary;

pub(super) struct Replicated<'d> {
    directory: &'d DataDirectory,
    raft: PathBuf,
    archive: Archive,
}

/// Returns the name by which the commands refer to each replicated stream, and its name in the raft log.
///
/// The data directory does not record `cluster.stream`, so its default is used. If a local stream already has that
/// name, the name of the raft log's directory is used instead.
pub(super) fn stream_names(directory: &DataDirectory) -> Vec<(String, String)> {
    let main = Cluster::default().stream;
    let main = if directory.stream(&main).is_dir() { RAFT_DIRECTORY } else { &main };
    let named = directory.replicated_streams().unwrap_or_default().into_iter().filter(|key| key != MAIN_STREAM);
    let all = named.map(|key| (key.clone(), key)).chain([(main.to_owned(), MAIN_STREAM.to_owned())]);
    all.filter(|_| directory.path().join(RAFT_DIRECTORY).join(IDENTITY_FILE).exists()).collect()
}

impl<'d> Replicated<'d> {
    pub fn open(directory: &'d DataDirectory) -> Result<Self, String> {
        let (raft, is_in_use) = (directory.path().join(RAFT_DIRECTORY), directory.is_in_use());
        let mut archive = survey_raft_log(&raft).map_err(|error| error.to_string())?;
        // To a survey, an entry that is being written looks like a lost tail.
        archive.lost_offsets.take_if(|_| is_in_use);
        // A segment that retention is deleting looks lost too. A backup, which has no identity, may copy that state.
        archive.lost_start.take_if(|_| is_in_use || !directory.has_identity());
        Ok(Self { directory, raft, archive })
    }

    fn stream(&self, key: &str) -> Result<CompleteStream, String> {
        CompleteStream::open(&disk::for_process()?, self.directory, &self.archive, key)
            .map_err(|error| error.to_string())
    }

    /// Returns a stream, and the offset from which its events are not known to be committed.
    pub fn view(&self, name: &str, key: &str) -> Result<(Arc<View>, u64), String> {
        let stream = self.stream(key)?;
        let committed_offset = stream.committed_offset;
        let (view, _) = stream.into_view(disk::for_process()?, name).map_err(|error| error.to_string())?;
        Ok((Arc::new(view), committed_offset))
    }

    /// Returns whether entries at the end of the raft log were once durable, but are missing.
    pub fn has_lost_tail(&self) -> bool {
        self.archive.lost_offsets.is_some()
    }

    pub fn summary(&self, name: String, key: &str, trust: Trust) -> Result<Summary, String> {
        // A replicated stream is opened in the same way after a crash as after a clean shutdown.
        Ok(Summary { closed: true, ..Summary::of(name, &self.stream(key)?.directory, trust)? })
    }

    /// Returns the faults of the raft log, if it has any.
    pub fn faults(&self, trust: Trust) -> Result<Option<Summary>, String> {
        let first = if trust == Trust::Nothing { 0 } else { self.archive.committed };
        let checked =
            Directory::new(&self.raft).and_then(|disk| self.archive.check(&disk, first..=u64::MAX, |_, _| true));
        let mut found = checked.map_err(|error| format!("{}: {error}", self.raft.display()))?;
        // A running node may have just cut its log.
        found.retain(|corruption| !corruption.is_lost && (corruption.bytes.end > 0 || !self.directory.is_in_use()));
        let lost = self
            .archive
            .lost_offsets
            .iter()
            .map(|lost| format!("its last {} events are missing", lost.end - lost.start));
        let differences = Vec::from_iter(found.iter().map(|part| format!("corruption in {part}")).chain(lost));
        Ok((!differences.is_empty()).then(|| Summary {
            name: "raft log".to_owned(),
            differences,
            ..Summary::default()
        }))
    }
}
