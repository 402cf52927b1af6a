//! Derives the options of the storage crate from the configuration.

use eventstream_core::letter_options::{LetterOptions, letter_buffer_bytes};
use eventstream_core::log_options::{Fsync, LogOptions, StreamSpec, StreamSpecs};
use eventstream_core::retention::{RetentionLimits, StreamRetention};
use eventstream_protocol::DEFAULT_STREAM;

use crate::{Compression, Config, FsyncPolicy, Storage, StreamPolicy};

fn fsync(policy: &StreamPolicy) -> Fsync {
    match policy.fsync {
        FsyncPolicy::Always => Fsync::Always,
        FsyncPolicy::Every => Fsync::Every(policy.fsync_every.as_nanos() as u64),
        FsyncPolicy::Never => Fsync::Never,
    }
}

/// Returns the configured options of a stream.
pub fn log_options(name: &str, config: &Storage, policy: &StreamPolicy) -> LogOptions {
    LogOptions {
        fsync: fsync(policy),
        segment_bytes: config.segment_bytes,
        close_after_ns: (config.compression != Compression::None).then_some(config.compress_after.as_nanos() as u64),
        retention_bytes: policy.retention_bytes,
        retention_age: policy.retention_age,
        buffer_bytes: config.buffer_bytes as usize,
        prewrites: policy.fsync == FsyncPolicy::Always,
        ..LogOptions::new(name)
    }
}

/// Returns the size of a dead letter queue's buffer. Under a memory limit, it is at most a 32nd of the limit, as long as
/// the largest dead letter fits.
pub fn fitted_letter_buffer_bytes(config: &Config) -> u64 {
    let frame_bytes = u64::from(config.limits.frame_bytes);
    config.share_of_limit(32, letter_buffer_bytes(frame_bytes)).max(4 * frame_bytes)
}

/// Returns the configured options of a dead letter queue that may use `bytes` on disk.
pub fn letter_options(config: &Config, bytes: u64, after_crash: bool) -> LetterOptions {
    let frame_bytes = u64::from(config.limits.frame_bytes);
    LetterOptions {
        fsync: fsync(&config.storage.policy),
        bytes,
        buffer_bytes: fitted_letter_buffer_bytes(config) as usize,
        frame_bytes,
        after_crash,
    }
}

impl Config {
    /// Returns the age limit of the replicated stream, which has one only if it is set explicitly.
    pub fn replicated_retention_age(&self) -> Option<std::time::Duration> {
        let age = self.storage.policy.retention_age;
        age.filter(|_| self.places.has("storage.retention_age_ms") || age != Storage::default().policy.retention_age)
    }
}

impl From<&Storage> for RetentionLimits {
    fn from(config: &Storage) -> Self {
        let streams = config.policies().map(|(stream, policy)| StreamRetention {
            stream: stream.to_owned(),
            bytes: policy.retention_bytes,
            age: policy.retention_age,
        });
        Self { min_free_bytes: config.min_free_bytes, streams: streams.collect() }
    }
}

impl From<&Storage> for StreamSpecs {
    fn from(config: &Storage) -> Self {
        let named = config.streams.iter().map(|stream| StreamSpec {
            topics: stream.topics.clone(),
            options: log_options(&stream.name, config, &stream.policy),
        });
        Self { named: named.collect(), default: log_options(DEFAULT_STREAM, config, &config.policy) }
    }
}
