//! Storage settings: the data directory, the event log's streams, and their sync and retention policies.

use std::path::PathBuf;
use std::time::Duration;

use eventstream_protocol::{DEFAULT_STREAM, TopicFilter};
use eventstream_settings::{Kind, Settings, Text, list, nullable, range, section, settings, text, zero_is_none};

use super::kinds::{directory, path, plain_name, topic_filters};
use super::words::{Compression, FsyncPolicy};

settings! {
    /// Settings of the data directory, which holds the event log, dead letters and durable subscription positions.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Storage: Default, Serialize {
        /// The data directory. Only one engine can use it at a time. null: nothing is stored on disk.
        pub directory: Option<PathBuf> => nullable(path(directory));
        /// Maximum size of a segment file, at least twice limits.frame_bytes. Retention deletes whole segments.
        // Positions in a segment are aligned, and its preallocated size is a whole number of pages.
        pub segment_bytes: u64 = 128 << 20 => range(1 << 20, 4 << 30, "bytes");
        /// Size of each stream's buffer for records that are not yet durable, at least twice limits.frame_bytes. The
        /// engine uses up to twice this much memory.
        pub buffer_bytes: u64 = 32 << 20 => range(1 << 20, 4 << 30, "bytes");
        /// When the disk has less free space than this, the engine deletes the oldest segments across all streams,
        /// regardless of the other retention limits. `eventstream doctor` suggests a value.
        pub min_free_bytes: u64 = 0 => range(0, 1 << 50, "bytes, 0: off"), live;
        /// Compression of the event log: large batches before they are written, and all other events once their segment
        /// is closed.
        pub compression: Compression = Compression::Zstd => Compression::WORDS;
        /// With compression, the engine closes a segment this long after its first event, once it has at least 1 MiB.
        pub compress_after as "compress_after_ms": Duration = Duration::from_secs(600)
            => range(100, 365 * 86_400_000, "ms");
        /// Number of threads that encode the blocks of a busy stream. The automatic number is half of the CPUs without a
        /// data thread, from 1 to 16, and at most one per GiB of a memory limit. Up to four more decode blocks for a
        /// subscriber that is far behind.
        pub threads: u32 = 0 => range(0, 64, "threads, 0: automatic");
        /// Rate at which the engine reads closed segments to detect corruption, after startup and then once a day.
        pub scrub_bytes_per_s: u64 = 16 << 20 => range(0, 1 << 40, "bytes per second, 0: off");
        /// Policy for the stream `default`, which other streams inherit unless they override it.
        pub policy: StreamPolicy = StreamPolicy::initial() => section(), flat, early;
        /// Additional streams, each with its own offsets, syncs and retention. A stream inherits the keys that it omits
        /// from this section. An event goes to the first stream that matches its topic, or else to the stream
        /// `default`. For example: `{name: orders, topics: ['orders/#'], fsync: always}`.
        pub streams using(policy): Vec<Stream> => streams(policy);
    }
}

settings! {
    /// A stream's sync and retention policy.
    #[derive(Clone, Debug, PartialEq)]
    pub struct StreamPolicy: Serialize {
        /// When to sync records to disk.
        /// - `always`: immediately, together with all other records written so far. To speed up syncs, the engine fills
        ///   the next segment with zeros in advance, which writes every byte twice and needs space for one more
        ///   segment.
        /// - `every`: at once if a publisher waits for its ack, within 5 ms if a subscriber other than a bridge follows
        ///   the stream, and at the latest after fsync_every_ms.
        /// - `never`: when the kernel decides to. If the machine crashes, an unknown number of events is lost.
        pub fsync: FsyncPolicy = FsyncPolicy::Every => FsyncPolicy::WORDS;
        /// Sync interval for `fsync: every`.
        pub fsync_every as "fsync_every_ms": Duration = Duration::from_millis(200) => range(1, 60_000, "ms");
        /// Maximum size of each stream, at least two segments. Above this size, the engine deletes the oldest segments.
        /// On a disk that is too small for all default limits, this default is lower, and so can be those of the
        /// segments, the buffer and the dead letters.
        pub retention_bytes: u64 = 10 << 30 => range(2 << 20, 1 << 50, "bytes"), live;
        /// The engine deletes a segment when its last record is older than this. Changes to the system clock do not
        /// affect the age. Must be at least dedup.window_ms.
        pub retention_age as "retention_age_ms": Option<Duration> = Some(Duration::from_secs(7 * 24 * 3600))
            => zero_is_none(range(0, 10 * 365 * 86_400_000, "ms, 0: never")), live;
    }
}

settings! {
    /// A configured stream.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Stream: Serialize {
        /// Unique name by which subscribers refer to the stream.
        pub name: Box<str> => STREAM_NAME, if_missing("is missing; each stream needs a name");
        /// Filters for the topics in this stream. `+` matches one level, and `#` matches all remaining levels.
        pub topics: Vec<TopicFilter> => topic_filters(), if_missing(NO_TOPICS);
        /// Sync and retention policy of this stream.
        pub policy: StreamPolicy = StreamPolicy::initial() => section(), flat;
    }
}

const STREAMS_MAX: usize = 64;
const NO_TOPICS: &str = "is missing; each stream needs topics";

impl Storage {
    /// Returns the name and policy of every stream, with `default` last.
    pub fn policies(&self) -> impl Iterator<Item = (&str, &StreamPolicy)> {
        self.streams.iter().map(|stream| (&*stream.name, &stream.policy)).chain([(DEFAULT_STREAM, &self.policy)])
    }

    /// Returns the kind of the section. Limits that are meant for another data directory must not delete this one's
    /// events, so a reload ignores them.
    pub(super) fn kind() -> impl Kind<Self> {
        section::<Self>().reload_if(|running, new| running.directory == new.directory)
    }

    /// Raises each retention limit to that of `before`, which has the same streams.
    pub(super) fn keep_at_least(&mut self, before: &Self) {
        let policies = self.streams.iter_mut().map(|stream| &mut stream.policy).chain([&mut self.policy]);
        for (policy, (_, before)) in policies.zip(before.policies()) {
            policy.retention_bytes = policy.retention_bytes.max(before.retention_bytes);
            policy.retention_age = policy.retention_age.zip(before.retention_age).map(|(new, old)| new.max(old));
        }
    }
}

fn streams(policy: &StreamPolicy) -> impl Kind<Vec<Stream>> {
    let stream = section()
        .with_defaults(Stream { policy: policy.clone(), ..Stream::initial() })
        .reload_if(|running, new| running.name == new.name);
    list(STREAMS_MAX, "streams", stream).each(|stream, item, earlier| {
        if item.key("topics").items().next().is_none() {
            item.key("topics").error(NO_TOPICS);
        }
        for (filter, item) in stream.topics.iter().zip(item.key("topics").items()) {
            if let Some(Stream { name, .. }) = earlier.iter().find(|it| it.topics.iter().any(|it| it.covers(filter))) {
                item.error(format!(
                    "`{filter}` can never match, because the earlier stream {name} takes all its topics"
                ));
            }
        }
        if earlier.iter().any(|other| other.name == stream.name) {
            item.error(format!("stream {} is listed twice", stream.name));
        }
    })
}

pub(super) const STREAM_NAME: Text<Box<str>> = text("the name of a stream", stream_name);

/// Validates a stream name, which is also used as a directory name.
fn stream_name(name: &str) -> Result<Box<str>, String> {
    if name == DEFAULT_STREAM {
        return Err(format!("{DEFAULT_STREAM} is reserved for topics that are not assigned to another stream"));
    }
    plain_name(name)
}
