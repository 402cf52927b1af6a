//! Carries the keys of events into a backup, and out of it again.

use std::path::Path;

use super::LOST_IN_BOTH;
use super::manifest::{Manifest, RUN_ID, last_run};
use super::target::Target;
use crate::error::StorageError;
use crate::inventory::state_files::lost_files;
use crate::runs::{FILE, RUNS, RunsFile};

/// Copies the file `runs`, unless the source has lost it and the operator has not accepted that.
pub(super) fn copy(source: &Path, target: &mut Target) -> Result<(), StorageError> {
    match (RunsFile::read(source), RunsFile::read(target.directory.path()).unwrap_or_default()) {
        (Ok(Some(new)), old) if old.is_none() || !lost_files(source).contains_key(FILE) => {
            target.replace(FILE, RUNS.encode(&new).as_bytes())?;
        }
        (_, Some(_)) => target.report(FILE, "the source has lost this file, so the backup keeps its earlier copy"),
        (Err(fault), None) => target.report(FILE, format!("the source's file {fault}")),
        (Ok(_), None) => {
            if target.manifest.files.remove(FILE).is_some() {
                target.report(FILE, LOST_IN_BOTH);
            }
        }
    }
    Ok(())
}

/// Returns the identity of the log that `directory` was made from, if it is a backup on which no engine has run.
pub(crate) fn source_identity(directory: &Path) -> Option<String> {
    last_run(directory).filter(|run| run == RUN_ID)?;
    Some(Manifest::read(directory).ok()??.identity).filter(|identity| !identity.is_empty())
}
