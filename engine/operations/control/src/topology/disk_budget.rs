//! Calculates a configuration's peak disk usage, and suggests limits that fit a given disk. Used by both the engine and
//! `eventstream doctor`.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use eventstream_config::{Config, FsyncPolicy, Storage, StreamPolicy};
use eventstream_storage::disk::{Disk as _, RealDisk};
use eventstream_storage::topics::TopicSet;

const MIB: u64 = 1 << 20;
/// Allowance for directories, subscription positions and other small files.
const METADATA_BYTES: u64 = MIB;
/// Divisor for the share of the disk that suggested limits leave free. One eighth is safely above the 10% threshold of
/// the bundled disk space alert.
const FREE_DIVISOR: u64 = 8;

/// Size and available space of the data directory's file system.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    pub size_bytes: u64,
    /// Space available to the engine, in bytes. This is the free space plus the size of the engine's existing files.
    /// Files of streams that are no longer configured are excluded, because no configured limit covers them.
    pub available_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system of `storage.directory`, which need not exist yet.
    pub fn of(config: &Config) -> Option<Self> {
        Self::with_streams(config, None)
    }

    /// Like [`of`](Self::of), but does not visit the files of the streams if their size is known.
    pub(crate) fn with_streams(config: &Config, stream_bytes: Option<u64>) -> Option<Self> {
        let directory = config.storage.directory.as_deref()?;
        let existing = directory.ancestors().find(|path| path.is_dir())?;
        let size_bytes = rustix::fs::statvfs(existing).ok().map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize))?;
        let streams = config.storage.policies().map(|(stream, _)| directory.join("log").join(stream));
        let others = ["dlq"].into_iter().chain(config.cluster.is_on().then_some("cluster"));
        let stream_bytes = stream_bytes.unwrap_or_else(|| streams.map(|path| allocated(&path)).sum());
        let own_bytes = stream_bytes + others.map(|name| allocated(&directory.join(name))).sum::<u64>();
        Some(Self { size_bytes, available_bytes: RealDisk.free_bytes(existing)?.saturating_add(own_bytes) })
    }
}

fn allocated(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => allocated(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    entries.map(size).sum()
}

/// Returns the size of the index files for `bytes` of segments. Each index has a topic filter and one entry per 64 KiB.
fn index_bytes(bytes: u64, segment_bytes: u64) -> u64 {
    (bytes / segment_bytes + 2) * (TopicSet::BYTES as u64 + (12 << 10)) + bytes / 2048
}

/// Returns the space that the streams can fill between two retention runs: one active segment and one write buffer per
/// stream. A `storage.min_free_bytes` below this value cannot keep the disk from filling up.
pub fn headroom_bytes(storage: &Storage) -> u64 {
    storage.policies().count() as u64 * (storage.segment_bytes + storage.buffer_bytes)
}

/// Returns the peak size of the data directory, excluding headroom, assuming that each stream retains
/// `retained(policy)` bytes.
fn stored_bytes(config: &Config, retained: impl Fn(&StreamPolicy) -> u64) -> u64 {
    let Config { storage, dlq, cluster, .. } = config;
    let indexed = |bytes| bytes + index_bytes(bytes, storage.segment_bytes);
    let prewritten =
        |policy: &StreamPolicy| if policy.fsync == FsyncPolicy::Always { storage.segment_bytes } else { 0 };
    let streams: u64 = storage.policies().map(|(_, policy)| indexed(retained(policy)) + prewritten(policy)).sum();
    let replicated = if cluster.is_on() { indexed(cluster.retention_bytes + 2 * storage.segment_bytes) } else { 0 };
    // A dead letter queue has eight segments, and its limit includes its reserve.
    let letters = [dlq.failed_disk_bytes, dlq.shed_disk_bytes].map(|bytes| bytes + index_bytes(bytes, bytes / 8));
    streams + replicated + letters.iter().sum::<u64>() + METADATA_BYTES
}

/// Returns the minimum size to which retention can shrink the data directory to satisfy `storage.min_free_bytes`. This
/// is two segments per stream, plus all data that retention cannot delete.
fn floor_bytes(config: &Config) -> u64 {
    stored_bytes(config, |_| 2 * config.storage.segment_bytes)
}

/// Returns the disk space needed to guarantee that writes never run out of space.
pub fn needed_bytes(config: &Config) -> u64 {
    let headroom = headroom_bytes(&config.storage);
    let follows_free_space = config.storage.min_free_bytes >= headroom;
    headroom + if follows_free_space { floor_bytes(config) } else { retained_bytes(config) }
}

fn retained_bytes(config: &Config) -> u64 {
    stored_bytes(config, |policy| policy.retention_bytes)
}

/// Returns the largest `storage.min_free_bytes` that still leaves space for the event log to retain events.
pub fn max_min_free_bytes(config: &Config, space: DiskSpace) -> u64 {
    space.available_bytes.saturating_sub(floor_bytes(config))
}

/// Returns a `storage.min_free_bytes` that keeps the disk from filling up, if there is one.
pub fn suggested_min_free_bytes(config: &Config, space: DiskSpace) -> Option<u64> {
    // If other data takes up most of the disk, a fixed fraction of its size would leave little space for events.
    let wanted = (space.size_bytes / FREE_DIVISOR).min(max_min_free_bytes(config, space) / 2) / MIB * MIB;
    Some(wanted.max(headroom_bytes(&config.storage))).filter(|bytes| *bytes <= max_min_free_bytes(config, space))
}

/// Returns a valid configuration that fits in `available_bytes`, if there is one. Retention is lowered first. Dead
/// letter queues, segments and buffers are shrunk only if the disk is too small for them.
pub fn fitted(config: &Config, available_bytes: u64) -> Option<Config> {
    let target_bytes = available_bytes - available_bytes / FREE_DIVISOR;
    let frame_bytes = u64::from(config.limits.frame_bytes);
    let mut config = config.clone();
    let dlq = &mut config.dlq;
    if dlq.failed_disk_bytes + dlq.shed_disk_bytes > target_bytes / 2 {
        let each_bytes = (target_bytes / 8 / MIB * MIB).max(8 * frame_bytes).max(MIB);
        dlq.failed_disk_bytes = dlq.failed_disk_bytes.min(each_bytes);
        dlq.shed_disk_bytes = dlq.shed_disk_bytes.min(each_bytes);
    }
    let peak_bytes = |config: &Config| retained_bytes(config) + headroom_bytes(&config.storage);
    let fits = |config: &Config, cap_bytes| peak_bytes(&capped(config, cap_bytes)) <= target_bytes;
    // Retention deletes whole segments, so the retention limit should span several of them.
    let smallest_bytes = (2 * frame_bytes).max(MIB);
    while !fits(&config, 4 * config.storage.segment_bytes) {
        let Storage { segment_bytes, buffer_bytes, .. } = &mut config.storage;
        let larger_bytes = (*segment_bytes).max(*buffer_bytes);
        if larger_bytes <= smallest_bytes {
            break;
        }
        let halved_bytes = (larger_bytes / 2).max(smallest_bytes);
        (*segment_bytes, *buffer_bytes) = (halved_bytes.min(*segment_bytes), halved_bytes.min(*buffer_bytes));
    }
    // Binary search for the largest limit that fits, in MiB.
    let (mut low, mut high) = (0, target_bytes / MIB + 1);
    while high - low > 1 {
        let middle = u64::midpoint(low, high);
        if fits(&config, middle * MIB) { low = middle } else { high = middle }
    }
    Some(capped(&config, low * MIB)).filter(|config| config.validate().is_ok())
}

/// Returns a copy of the configuration with each stream's `retention_bytes` capped at `cap_bytes`.
fn capped(config: &Config, cap_bytes: u64) -> Config {
    let mut config = config.clone();
    let is_replicated = config.cluster.is_on();
    let Config { storage, cluster, .. } = &mut config;
    let policies = storage.streams.iter_mut().map(|stream| &mut stream.policy).chain([&mut storage.policy]);
    let limits = policies.map(|policy| &mut policy.retention_bytes);
    for bytes in limits.chain(is_replicated.then_some(&mut cluster.retention_bytes)) {
        *bytes = cap_bytes.min(*bytes);
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> Config {
        Config::parse(text, "test").unwrap_or_else(|error| panic!("{error}"))
    }

    #[test]
    fn the_budget_includes_dead_letters_active_segments_and_prewritten_segments() {
        let needed_mib = |text| needed_bytes(&config(text)) / MIB;
        let default = needed_mib("storage: {directory: /a}");
        assert!((10_240 + 2048 + 128 + 32..12_470).contains(&default), "{default}");
        assert_eq!(needed_mib("storage: {directory: /a, fsync: always}"), default + 128);
        assert_eq!(
            needed_mib("storage: {directory: /a, min_free_bytes: 1000}"),
            default,
            "min_free_bytes below the headroom should be ignored"
        );
        assert!(needed_mib("storage: {directory: /a, min_free_bytes: 1073741824}") < 2500);
    }

    #[test]
    fn every_suggestion_is_valid_and_fits() {
        let texts = [
            "storage: {directory: /a}",
            "storage: {directory: /a, fsync: always, streams: [{name: s, topics: [s], retention_bytes: 300000000}]}",
            "storage: {directory: /a, segment_bytes: 1048576, min_free_bytes: 100000000}\nlimits: {frame_bytes: 65536}",
        ];
        for text in texts {
            assert!(fitted(&config(text), 4 * MIB).is_none(), "{text}");
            for available_bytes in [48, 64, 200, 450, 1000, 2500, 5000, 11_000].map(|mib| mib * MIB) {
                let mut fitted = fitted(&config(text), available_bytes).expect(text);
                assert!(needed_bytes(&fitted) <= available_bytes, "{text} on {available_bytes}");
                let space = DiskSpace { size_bytes: 2 * available_bytes, available_bytes };
                fitted.storage.min_free_bytes = suggested_min_free_bytes(&fitted, space).expect(text);
                fitted.storage.policy.retention_bytes = 1 << 40;
                assert!(needed_bytes(&fitted) <= available_bytes, "{text} on {available_bytes}, by free space");
            }
        }
    }

    #[test]
    fn a_large_disk_needs_only_a_lower_retention() {
        let mut config = config("storage: {directory: /a}");
        let fitted = fitted(&config, 8 << 30).unwrap();
        config.storage.policy.retention_bytes = fitted.storage.policy.retention_bytes;
        assert!(config == fitted && fitted.storage.policy.retention_bytes > 4 << 30);
    }
}
