//! Keeps a start that fails while it opens the log from being taken for a crash.
//!
//! The file `run` names the new run before the log is opened. If the start then fails, the next one must still learn how
//! and when the last real run ended: cleanly, in a crash, or with a backup.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use crate::directory::DataDirectory;
use crate::error::StorageError;
use crate::run_file::{Run, last_run};

const LOG_TARGET: &str = "eventstream::storage::runs";

/// Undoes [`DataDirectory::begin_run`] when it is dropped, unless it has been [cancelled](Self::cancel).
#[must_use]
pub struct RunRollback {
    directory: Option<Arc<DataDirectory>>,
    /// The previous run and the time at which it was recorded, or `None` in a new directory.
    previous: Option<(Run, SystemTime)>,
}

impl RunRollback {
    /// Call this before the run begins. An unreadable `run` file counts as a crash, so it needs no rollback.
    pub fn new(directory: &Arc<DataDirectory>) -> Self {
        let file = directory.path().join("run");
        let previous = last_run(directory.path()).zip(file.metadata().and_then(|file| file.modified()).ok());
        Self { directory: (previous.is_some() || !file.exists()).then(|| directory.clone()), previous }
    }

    /// Lets the run count. Call this before it appends an event or consumes any saved state.
    pub fn cancel(mut self) {
        self.directory = None;
    }

    fn restore(&mut self, directory: &DataDirectory) -> Result<(), StorageError> {
        let has_begun = |run: &Run| run.run_id == directory.owner.run_id;
        let Some(failed) = last_run(directory.path()).filter(has_begun) else { return Ok(()) };
        let file = directory.path().join("run");
        let Some((Run { run_id, started_ns, ended_in_order, .. }, recorded_at)) = self.previous.take() else {
            return std::fs::remove_file(&file).map_err(StorageError::at(&file, "remove"));
        };
        // The other fields describe files that the failed start has already updated.
        directory.store_run(&Run { run_id, started_ns, ended_in_order, ..failed })?;
        File::open(&file).and_then(|file| file.set_modified(recorded_at)).map_err(StorageError::at(&file, "date"))
    }
}

impl Drop for RunRollback {
    fn drop(&mut self) {
        // After a failed sync, the next start must check the log.
        let directory = self.directory.take().filter(|directory| !directory.has_failed_sync.load(Ordering::Relaxed));
        if let Some(Err(error)) = directory.map(|directory| self.restore(&directory)) {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot record that this start failed; the next one may report a crash"
            );
        }
    }
}
