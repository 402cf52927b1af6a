//! A data directory that outlives the engine under test. Tests can inject disk faults and read the log.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_core::frame::Class;
use eventstream_storage::disk::RealDisk;
use eventstream_storage::format::RecordView;
use eventstream_storage::log::{Findings, Item, Start, Survey, Trust};
use tempfile::TempDir;

use crate::publisher::payload_of;

/// A temporary directory that holds the data directory and the fault injection files. Deleted on drop.
pub struct DataDir {
    root: TempDir,
    runs: u32,
    faults: u32,
}

/// A record in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Logged {
    pub offset: u64,
    pub id: u64,
    pub class: Class,
}

impl DataDir {
    pub fn new() -> Self {
        Self { root: TempDir::new().expect("a temporary directory"), runs: 0, faults: 0 }
    }

    /// Returns the path of the data directory, which the engine creates.
    pub fn path(&self) -> PathBuf {
        self.root.path().join("data")
    }

    /// Returns a `storage` configuration section for this directory, with the extra keys in `more`, such as `fsync:
    /// always`.
    pub fn storage(&self, more: &str) -> String {
        format!("storage: {{directory: {}, {more}}}\n", self.path().display())
    }

    /// Returns the fault injection settings for the next engine run. The run has its own journal, and no faults until
    /// [`fault`](Self::fault) is called.
    pub fn next_run(&mut self) -> String {
        self.runs += 1;
        let _ = fs::remove_file(self.control());
        format!("journal={},control={}", self.journal().display(), self.control().display())
    }

    /// Returns the path of the last run's journal of writes and syncs.
    pub fn journal(&self) -> PathBuf {
        self.root.path().join(format!("journal-{}", self.runs))
    }

    fn control(&self) -> PathBuf {
        self.root.path().join("control")
    }

    /// Injects the disk faults described by `words`, replacing any earlier ones.
    pub fn fault(&mut self, words: &str) {
        // Make each file unique, so that repeating a fault triggers it again. The rename makes the update atomic.
        self.faults += 1;
        let (new, order) = (self.root.path().join("control.new"), "\n".repeat(self.faults as usize));
        fs::write(&new, format!("{words}{order}")).expect("the directory is writable");
        fs::rename(new, self.control()).expect("the directory is writable");
    }

    /// Verifies the stream `default`. Returns its records in order, and any problems found.
    pub fn read(&self) -> (Vec<Logged>, Findings) {
        read(&self.path().join("log/default"), Trust::Nothing)
    }

    /// Returns the records of the stream `default`, trusting the indexes.
    pub fn read_by_indexes(&self) -> Vec<Logged> {
        read(&self.path().join("log/default"), Trust::Indexes).0
    }
}

fn read(directory: &Path, trust: Trust) -> (Vec<Logged>, Findings) {
    map_records(directory, trust, |record| {
        let id = u128::from_be_bytes(record.event().id().expect("all events have ids")) as u64;
        assert_eq!(record.event().payload(), payload_of(id), "event {id}");
        Logged { offset: record.offset, id, class: record.class }
    })
}

/// Applies `convert` to each record of the stream `default` in `directory`.
pub fn map_records<T>(directory: &Path, trust: Trust, convert: impl Fn(&RecordView<'_>) -> T) -> (Vec<T>, Findings) {
    let disk = Arc::new(RealDisk);
    let survey = Survey::of(&*disk, directory, "default", trust).expect("the log can be read");
    let (view, findings) = survey.into_view(disk, directory.to_owned(), "default");
    let mut reader = Arc::new(view).reader(Start::Earliest, None).expect("a valid start position");
    let mut records = Vec::new();
    while let Some(item) = reader.read().expect("the log can be read") {
        let Item::Record(record) = item else { continue };
        records.push(convert(&record));
    }
    (records, findings)
}

impl Default for DataDir {
    fn default() -> Self {
        Self::new()
    }
}
