//! Predicts which records retention will delete after an import.

use std::path::Path;

use eventstream_config::{Config, Storage, StreamPolicy};
use eventstream_control::topology::disk_budget::fit_defaults;
use eventstream_core::runtime::clock::unix_now;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::last_limits;

use super::local_view;

pub(crate) struct Expiry {
    /// The origin of the limits.
    source: &'static str,
    bytes_max: u64,
    /// The time before which a record exceeds the age limit.
    oldest_ns: u64,
    old_count: u64,
}

/// Returns the settings that an engine with this configuration would apply to `directory`.
pub(super) fn storage_at(mut config: Config, directory: &Path) -> Storage {
    config.storage.directory = std::path::absolute(directory).ok();
    fit_defaults(&mut config);
    config.storage
}

impl Expiry {
    pub fn new(directory: &DataDirectory, stream: &str, storage: Option<&Storage>) -> Self {
        let limits = |policy: &StreamPolicy| (policy.retention_bytes, policy.retention_age);
        let configured = storage.and_then(|storage| storage.policies().find(|(name, _)| *name == stream));
        let (source, (bytes_max, age)) = match (configured, last_limits(directory, stream)) {
            (Some((_, policy)), _) => ("the configured", limits(policy)),
            (None, Some(last)) => ("the last engine's", last),
            (None, None) => ("the default", limits(&storage_at(Config::default(), directory.path()).policy)),
        };
        let oldest_ns = age.map_or(0, |age| unix_now().saturating_sub(age.as_nanos() as u64));
        Self { source, bytes_max, oldest_ns, old_count: 0 }
    }

    pub fn note(&mut self, time_ns: u64) {
        self.old_count += u64::from(time_ns < self.oldest_ns);
    }

    /// Returns a warning for each limit that the closed stream exceeds.
    pub fn warnings(&self, directory: &DataDirectory, stream: &str) -> impl Iterator<Item = String> {
        let Self { source, bytes_max, old_count, .. } = *self;
        let segments = local_view(directory, stream).map(|(view, _)| view.segments()).unwrap_or_default();
        let bytes: u64 = segments.iter().map(|segment| segment.end()).sum();
        let size =
            format!("its {bytes} bytes exceed {source} retention_bytes, so retention will delete its first records");
        let age =
            format!("{old_count} records are older than {source} retention_age_ms, so retention will delete them");
        let exceeded = (bytes > bytes_max).then_some(size).into_iter().chain((old_count > 0).then_some(age));
        exceeded.map(|warning| warning + "; raise that limit before you start an engine")
    }
}
