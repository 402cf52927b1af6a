//! Storage settings: the data directory, the event log's streams, and their sync and retention policies.

use std::path::PathBuf;
use std::time::Duration;

use eventstream_protocol::{DEFAULT_STREAM, TopicFilter};
use serde::Serialize;

use super::document::{Value, shown};
use super::limit::{Limit, range};
use super::reader::{Item, Section};
use super::words::{Compression, FsyncPolicy};
use super::{millis, optional_millis};

/// Settings of the data directory, which holds the event log, dead letters and durable subscription positions.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Storage {
    /// Path of the data directory. With `None`, nothing is stored on disk.
    #[serde(serialize_with = "super::path")]
    pub directory: Option<PathBuf>,
    /// Maximum size of a segment file in bytes. Retention deletes whole segments.
    pub segment_bytes: u64,
    /// Size of each stream's buffer for records that are not yet durable, in bytes.
    pub buffer_bytes: u64,
    /// Free disk space in bytes below which the oldest segments of all streams are deleted. 0 disables this.
    pub min_free_bytes: u64,
    /// Compression of closed segments.
    pub compression: Compression,
    /// Age at which a segment is closed for compression even if it is not full.
    #[serde(rename = "compress_after_ms", serialize_with = "millis")]
    pub compress_after: Duration,
    /// Rate at which closed segments are read in the background to detect corruption. 0 disables this.
    pub scrub_bytes_per_s: u64,
    /// Policy for the stream `default`, which other streams inherit unless they override it.
    #[serde(flatten)]
    pub policy: StreamPolicy,
    /// Additional streams. A topic goes to the first stream that matches it, or else to the stream `default`.
    pub streams: Vec<Stream>,
}

/// A stream's sync and retention policy.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StreamPolicy {
    /// Policy for syncing written records to disk.
    pub fsync: FsyncPolicy,
    /// Maximum delay from the first unsynced record to the next sync, with [`FsyncPolicy::Every`].
    #[serde(rename = "fsync_every_ms", serialize_with = "millis")]
    pub fsync_every: Duration,
    /// Size of the stream in bytes above which the oldest segments are deleted.
    pub retention_bytes: u64,
    /// Age after which segments are deleted. With `None`, retention depends only on size.
    #[serde(rename = "retention_age_ms", serialize_with = "optional_millis")]
    pub retention_age: Option<Duration>,
}

/// A configured stream.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Stream {
    /// Unique name by which subscribers refer to the stream.
    pub name: Box<str>,
    /// Filters that select the topics stored in this stream.
    pub topics: Vec<TopicFilter>,
    /// Sync and retention policy of this stream.
    #[serde(flatten)]
    pub policy: StreamPolicy,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            directory: None,
            segment_bytes: 128 << 20,
            buffer_bytes: 32 << 20,
            min_free_bytes: 0,
            compression: Compression::Zstd,
            compress_after: Duration::from_secs(600),
            scrub_bytes_per_s: 16 << 20,
            policy: StreamPolicy {
                fsync: FsyncPolicy::Every,
                fsync_every: Duration::from_millis(5),
                retention_bytes: 10 << 30,
                retention_age: Some(Duration::from_secs(7 * 24 * 3600)),
            },
            streams: Vec::new(),
        }
    }
}

const STREAMS_MAX: usize = 64;
const FILTERS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;

impl Storage {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        let policy = StreamPolicy::read(s, &d.policy);
        Self {
            directory: s.optional_text("directory", "an absolute path", directory),
            // Positions in a segment are aligned, and its preallocated size is a whole number of pages.
            segment_bytes: s.integer("segment_bytes", range(1 << 20, 4 << 30, "bytes"), d.segment_bytes),
            buffer_bytes: s.integer("buffer_bytes", range(1 << 20, 4 << 30, "bytes"), d.buffer_bytes),
            min_free_bytes: s.integer("min_free_bytes", range(0, 1 << 50, "bytes, 0: off"), d.min_free_bytes),
            compression: s.word("compression", d.compression),
            compress_after: s.millis("compress_after_ms", range(100, 365 * 86_400_000, "ms"), d.compress_after),
            scrub_bytes_per_s: s.integer(
                "scrub_bytes_per_s",
                range(0, 1 << 40, "bytes per second, 0: off"),
                d.scrub_bytes_per_s,
            ),
            streams: read_streams(s, &policy),
            policy,
        }
    }

    /// Returns the name and policy of every stream, with `default` last.
    pub(crate) fn policies(&self) -> impl Iterator<Item = (&str, &StreamPolicy)> {
        self.streams.iter().map(|stream| (&*stream.name, &stream.policy)).chain([(DEFAULT_STREAM, &self.policy)])
    }

    /// Returns a copy with the retention settings from `new`. Used to apply a reload.
    ///
    /// If `new` has a different data directory or none at all, its settings are ignored. They are not meant for the
    /// current directory and must not cause its events to be deleted.
    pub(crate) fn with_retention_of(&self, new: &Self) -> Self {
        let mut this = self.clone();
        if new.directory != self.directory {
            return this;
        }
        this.min_free_bytes = new.min_free_bytes;
        let streams = this.streams.iter_mut().map(|stream| (&*stream.name, &mut stream.policy));
        for (name, policy) in streams.chain([(DEFAULT_STREAM, &mut this.policy)]) {
            if let Some((_, new)) = new.policies().find(|(other, _)| *other == name) {
                (policy.retention_bytes, policy.retention_age) = (new.retention_bytes, new.retention_age);
            }
        }
        this
    }
}

impl StreamPolicy {
    fn read(s: &mut Section<'_, '_>, d: &Self) -> Self {
        const BYTES: Limit = range(2 << 20, 1 << 50, "bytes");
        const AGE: Limit = range(0, 10 * 365 * 86_400_000, "ms, 0: never");
        let age = s.millis("retention_age_ms", AGE, d.retention_age.unwrap_or_default());
        Self {
            fsync: s.word("fsync", d.fsync),
            fsync_every: s.millis("fsync_every_ms", range(1, 60_000, "ms"), d.fsync_every),
            retention_bytes: s.integer("retention_bytes", BYTES, d.retention_bytes),
            retention_age: Some(age).filter(|age| !age.is_zero()),
        }
    }
}

fn read_streams(s: &mut Section<'_, '_>, policy: &StreamPolicy) -> Vec<Stream> {
    let mut names: Vec<Box<str>> = Vec::new();
    let streams = s.list("streams", STREAMS_MAX, "streams", |item| {
        let stream = item.placed_section(|s| read_stream(s, policy))??;
        if names.contains(&stream.name) {
            item.error(format!("stream {} is listed twice", stream.name));
        }
        names.push(stream.name.clone());
        Some(stream)
    });
    streams.unwrap_or_default()
}

fn read_stream(s: &mut Section<'_, '_>, policy: &StreamPolicy) -> Option<Stream> {
    let name = s.value(
        "name",
        None,
        || "text".to_owned(),
        |value| match value {
            Value::Text(name) => check_name(name).map(|()| Some(Box::from(name.as_ref()))),
            other => Err(format!("expected the name of a stream, found {other} (quote it to use it as a string)")),
        },
    );
    if !s.has("name") {
        s.error("name", "is missing; each stream needs a name");
    }
    let topics = read_filters(s);
    if topics.as_ref().is_none_or(Vec::is_empty) && s.list_len("topics").unwrap_or_default() == 0 {
        s.error("topics", "is missing; each stream needs topics");
    }
    let policy = StreamPolicy::read(s, policy);
    Some(Stream { name: name?, topics: topics?, policy })
}

pub(super) fn read_filters(s: &mut Section<'_, '_>) -> Option<Vec<TopicFilter>> {
    s.list("topics", FILTERS_MAX, "topic filters", read_filter)
}

fn read_filter(item: &Item<'_, '_>) -> Option<TopicFilter> {
    let text = item.text()?;
    TopicFilter::parse(text).map_err(|why| item.error(format!("filter `{}`: {why}", shown(text)))).ok()
}

/// Validates a stream name, which is also used as a directory name.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-' || byte == b'_';
    if name == DEFAULT_STREAM {
        Err(format!("{DEFAULT_STREAM} is reserved for topics that are not assigned to another stream"))
    } else if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        Ok(())
    } else {
        Err(format!("name `{}` must be 1 to {NAME_BYTES_MAX} characters from a-z, 0-9, - and _", shown(name)))
    }
}

fn directory(path: &str) -> Result<PathBuf, String> {
    if path.starts_with('/') && !path.contains('\0') && path.len() > 1 {
        Ok(PathBuf::from(path))
    } else {
        Err(format!("value `{}` is not an absolute directory path", shown(path)))
    }
}
