//! Derives the options of the storage crate from the configuration.

use eventstream_core::letter_options::{LetterOptions, letter_buffer_bytes};
use eventstream_core::log_options::{Fsync, LogOptions, StreamSpec, StreamSpecs};
use eventstream_core::retention::{RetentionLimits, StreamRetention};
use eventstream_protocol::DEFAULT_STREAM;

use crate::{Compression, Config, FsyncPolicy, Storage, Stream, StreamPolicy};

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
    /// Returns the streams that are not replicated.
    pub fn local_specs(&self) -> StreamSpecs {
        let named = self.local_streams().map(|stream| stream_spec(stream, &self.storage));
        StreamSpecs { named: named.collect(), ..(&self.storage).into() }
    }

    /// Returns the replicated streams. The default one is `cluster.stream`.
    pub fn replicated_specs(&self) -> StreamSpecs {
        let named = self.replicated_streams().map(|stream| stream_spec(stream, &self.storage));
        let main = log_options(&self.cluster.stream, &self.storage, &self.main_stream_policy());
        // 0.6.0 never deleted replicated events for free space.
        let yields_space = self.retention_bytes_at_upgrade().is_none();
        StreamSpecs { named: named.collect(), default: LogOptions { yields_space, ..main } }
    }
}

fn stream_spec(stream: &Stream, config: &Storage) -> StreamSpec {
    StreamSpec { topics: stream.topics.clone(), options: log_options(&stream.name, config, &stream.policy) }
}

impl From<&Config> for RetentionLimits {
    fn from(config: &Config) -> Self {
        let main = config.cluster.is_on().then(|| config.main_stream_policy());
        let policies = config.storage.policies().chain(main.iter().map(|policy| (&*config.cluster.stream, policy)));
        let streams = policies.map(|(stream, policy)| StreamRetention {
            stream: stream.to_owned(),
            bytes: policy.retention_bytes,
            age: policy.retention_age,
        });
        Self { min_free_bytes: config.storage.min_free_bytes, streams: streams.collect() }
    }
}

impl From<&Storage> for StreamSpecs {
    fn from(config: &Storage) -> Self {
        let named = config.streams.iter().map(|stream| stream_spec(stream, config));
        Self { named: named.collect(), default: log_options(DEFAULT_STREAM, config, &config.policy) }
    }
}
