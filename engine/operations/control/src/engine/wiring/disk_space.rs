//! Checks the free disk space at startup and after a reload.

use eventstream_config::Config;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::{disk, retain_offline};

use crate::engine::EngineError;
use crate::topology::disk_budget::{DiskSpace, headroom_bytes, needed_bytes};

const LOG_TARGET: &str = "eventstream::engine::logging";

/// Applies retention before anything is written, if the disk is nearly full. Otherwise, retention is left to the log
/// writer, so that crash recovery reads the log only once.
pub(super) fn retain_if_low(config: &Config, directory: &DataDirectory) -> Result<(), EngineError> {
    let (storage, disk) = (&config.storage, disk::for_process().map_err(EngineError)?);
    if disk.free_bytes(directory.path()).is_some_and(|free| free < headroom_bytes(storage))
        && let Err(error) = retain_offline(&disk, directory, storage, storage.min_free_bytes)
    {
        tracing::warn!(target: LOG_TARGET, %error, "cannot apply the retention limits during startup; will retry once the engine is running");
    }
    Ok(())
}

/// Warns if the configured limits let the engine fill its disk.
pub(crate) fn warn_if_disk_is_too_small(config: &Config, stream_bytes: Option<u64>) {
    let needed_bytes = needed_bytes(config);
    if let Some(space) =
        DiskSpace::with_streams(config, stream_bytes).filter(|space| space.available_bytes < needed_bytes)
    {
        tracing::warn!(
            target: LOG_TARGET, needed_bytes, available_bytes = space.available_bytes,
            "the disk can fill up before the retention limits are reached; run `eventstream doctor` for suggested \
             limits"
        );
    }
}
