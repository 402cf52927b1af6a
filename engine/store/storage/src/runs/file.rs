//! The file `runs`, which is one checked line.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::stream::StreamRuns;
use crate::inventory::state_files::lost_files;
use crate::run_file::last_run;
use crate::state_file::StateFile;

pub(crate) const RUNS: StateFile<RunsFile> = StateFile::RUNS;
pub(crate) const FILE: &str = RUNS.name;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunsFile {
    /// Unused. 0.5.0 requires the key, and reads this file when it resumes after a failed takeover.
    has_engine_run: bool,
    pub(super) streams: BTreeMap<String, StreamRuns>,
}

impl RunsFile {
    pub(super) fn new() -> Self {
        Self { has_engine_run: true, streams: BTreeMap::new() }
    }

    /// Returns `None` if no run has been recorded yet, and a description of the fault if the file is lost.
    pub fn read(directory: &Path) -> Result<Option<Self>, String> {
        // The note comes first, because a starting engine writes it last.
        let is_expected = last_run(directory).and_then(|run| run.runs).is_some_and(|note| note.has_file)
            || lost_files(directory).contains_key(FILE);
        match RUNS.read(directory) {
            Err(error) if error.error.kind() == ErrorKind::InvalidData => Err("is corrupt".to_owned()),
            Err(error) => Err(format!("cannot be read ({})", error.error)),
            Ok(None) if is_expected => Err("is missing".to_owned()),
            Ok(file) => Ok(file),
        }
    }
}
