//! Loads the [`Runs`] of a data directory, which may be a restored backup.

use std::sync::Arc;

use crate::backup::source_identity;
use crate::directory::DataDirectory;
use crate::error::StorageError;
use crate::losses::record_lost_files;
use crate::runs::{FILE, Runs, random_id};

/// Loads the runs for an engine, before [`DataDirectory::begin_run`]. Creates the log's identity if necessary, which is
/// then also the id of this run.
pub fn for_engine(directory: &DataDirectory) -> Result<&Arc<Runs>, StorageError> {
    let (is_new, identity) = (!directory.has_identity(), directory.identity()?);
    Ok(directory.runs.get_or_init(|| load(directory, identity, is_new).into()))
}

/// Loads the runs for an import. Returns `None` for a new log, whose events get the id of the first engine's run.
pub fn for_import(directory: &DataDirectory) -> Result<Option<Runs>, StorageError> {
    record_lost_files(directory)?;
    let path = directory.path();
    let identity = match directory.has_identity() {
        true => Some(directory.identity()?),
        false => source_identity(path).or_else(|| path.join(FILE).exists().then(random_id)),
    };
    // An identity shows that a restored backup no longer follows its manifest, which the import would contradict.
    if source_identity(path).is_some() {
        directory.identity()?;
    }
    Ok(identity.map(|identity| load(directory, identity, false)))
}

fn load(directory: &DataDirectory, identity: String, is_first_run: bool) -> Runs {
    let path = directory.path();
    Runs::load(path, directory.has_failed_sync.clone(), identity, source_identity(path), is_first_run)
}
