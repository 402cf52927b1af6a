//! Starts the threads that compress and scrub the event log.

use std::sync::Arc;

use eventstream_config::Compression;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::log::{EventLog, View};
use eventstream_storage::{Maintenance, MaintenanceSpec, Streams};

use super::Context;
use crate::engine::EngineError;

pub(super) fn start(
    context: &Context<'_>,
    streams: &Streams,
    other_views: Vec<Arc<View>>,
    directory: &DataDirectory,
) -> Result<Maintenance, EngineError> {
    let spec = MaintenanceSpec {
        directory: directory.path().to_owned(),
        views: streams.logs().iter().map(EventLog::view).collect(),
        compresses: context.config.storage.compression == Compression::Zstd,
        scrub_bytes_per_s: context.config.storage.scrub_bytes_per_s,
        cpus: context.run.plan.control_cpus.clone(),
    };
    Maintenance::start_with(spec, other_views)
        .map_err(|error| EngineError(format!("cannot start the event log's background threads: {error}")))
}
