//! Starts the threads that compress and scrub the event log.

use std::sync::Arc;

use eventstream_config::Compression;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::log::{EventLog, View};
use eventstream_storage::{Maintenance, MaintenanceSpec, SpoolControl, Streams};

use super::Context;
use crate::engine::EngineError;

pub(super) fn start(
    context: &Context<'_>,
    streams: &Streams,
    other_views: Vec<Arc<View>>,
    directory: &DataDirectory,
    restart: Arc<SpoolControl>,
) -> Result<Maintenance, EngineError> {
    let spec = MaintenanceSpec {
        directory: directory.path().to_owned(),
        views: streams.logs().iter().chain(streams.copies()).map(EventLog::view).collect(),
        compresses: context.config.storage.compression == Compression::Zstd,
        scrub_bytes_per_s: context.config.storage.scrub_bytes_per_s,
        cpus: context.run.plan.control_cpus.clone(),
    };
    // Until a takeover is confirmed, the predecessor may resume, and it may not know the format of new blocks.
    let is_restart = context.run.is_restart;
    Maintenance::start(spec, other_views, move || !is_restart || restart.is_serving())
        .map_err(|error| EngineError(format!("cannot start the event log's background threads: {error}")))
}
