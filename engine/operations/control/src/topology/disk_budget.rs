//! Calculates a configuration's peak disk usage, and finds limits that fit a given disk. The engine applies them where
//! the file sets none, and `eventstream doctor` suggests them.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use eventstream_config::{Config, FsyncPolicy, Storage, StreamPolicy};
use eventstream_storage::disk::{Disk as _, RealDisk};
use eventstream_storage::topics::TopicSet;

const MIB: u64 = 1 << 20;
/// Allowance for directories, subscription positions and other small files.
const METADATA_BYTES: u64 = MIB;
/// Divisor for the share of the disk that suggested limits leave free. One eighth is safely above the 10% threshold of
/// the bundled disk space alert.
const FREE_DIVISOR: u64 = 8;
/// The same for the default limits, which do not know how much other files need.
const DEFAULT_FREE_DIVISOR: u64 = 4;
const ZFS_MAGIC: u64 = 0x2fc1_2fc1;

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
        let others =
            ["dlq"].into_iter().chain(["cluster", "log/@cluster"].into_iter().filter(|_| config.cluster.is_on()));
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
    let replicated =
        if cluster.is_on() { indexed(retained(&config.main_stream_policy()) + config.raft_log_bytes()) } else { 0 };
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

/// Returns a valid configuration that fits in `available_bytes`, if there is one.
pub fn fitted(config: &Config, available_bytes: u64) -> Option<Config> {
    lowered(config, available_bytes - available_bytes / FREE_DIVISOR, &|_| true)
}

/// Lowers the limits that the file does not set, if the data directory's file system is too small for them. Returns
/// whether it has. Only the total size counts, so that other programs' files never make the engine delete events.
pub fn fit_defaults(config: &mut Config) -> bool {
    let smaller = total_bytes(config).and_then(|size_bytes| with_defaults_for(config, size_bytes));
    smaller.map(|smaller| *config = smaller).is_some()
}

/// Returns the size of the file system that holds the whole data directory, if there is one with a fixed size.
fn total_bytes(config: &Config) -> Option<u64> {
    let directory = config.storage.directory.as_deref()?;
    let existing = directory.ancestors().find(|path| path.is_dir())?;
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let streams = config.storage.policies().map(|(stream, _)| Path::new("log").join(stream));
    let parts = streams.chain(["log", "dlq", "cluster"].map(PathBuf::from));
    let is_whole = parts.filter_map(|part| device(&directory.join(part))).all(|part| Some(part) == device(existing));
    // ZFS reports a size that shrinks when other datasets grow.
    let disk = rustix::fs::statfs(existing).ok().filter(|disk| is_whole && disk.f_type as u64 != ZFS_MAGIC)?;
    Some(disk.f_blocks.saturating_mul(disk.f_frsize as u64))
}

/// Like [`fit_defaults`], for a reload. The sizes that need a restart stay as they are, even if the disk has grown.
pub(crate) fn refit_defaults(config: &mut Config, running: &Config) {
    fit_defaults(config);
    let places = config.places.clone();
    for ((key, bytes), (_, old)) in sizes(config).into_iter().zip(sizes(&mut running.clone())) {
        if !places.has(key) && !running.places.has(key) {
            *bytes = *old;
        }
    }
}

fn with_defaults_for(config: &Config, size_bytes: u64) -> Option<Config> {
    let is_unset = |key: &str| !config.places.has(key);
    let set_bytes = reserved_bytes(config, &is_unset);
    // If the file's own limits take up the disk, smaller defaults would only delete more.
    if needed_bytes(config) <= size_bytes || set_bytes >= size_bytes - size_bytes / FREE_DIVISOR {
        return None;
    }
    lowered(config, size_bytes - (size_bytes - set_bytes) / DEFAULT_FREE_DIVISOR, &is_unset)
}

/// Returns whether the limit with a key may be changed.
type MayLower<'a> = &'a dyn Fn(&str) -> bool;

/// Returns the sizes that a running engine cannot change: first those of the dead letter queues, and then the others.
fn sizes(Config { storage, dlq, .. }: &mut Config) -> [(&'static str, &mut u64); 4] {
    [
        ("dlq.failed_disk_bytes", &mut dlq.failed_disk_bytes),
        ("dlq.shed_disk_bytes", &mut dlq.shed_disk_bytes),
        ("storage.segment_bytes", &mut storage.segment_bytes),
        ("storage.buffer_bytes", &mut storage.buffer_bytes),
    ]
}

/// Returns the sum of the retention and dead letter limits that must stay.
fn reserved_bytes(config: &Config, may_lower: MayLower<'_>) -> u64 {
    let mut config = capped(config, 0, may_lower);
    let streams: u64 = config.storage.policies().map(|(_, policy)| policy.retention_bytes).sum();
    let replicated = if config.cluster.is_on() { config.main_stream_policy().retention_bytes } else { 0 };
    let letters = sizes(&mut config).into_iter().take(2).filter(|(key, _)| !may_lower(key)).map(|(_, bytes)| *bytes);
    streams + replicated + letters.sum::<u64>()
}

/// Returns a valid configuration that fits in `target_bytes`, if there is one. Retention is lowered first. Dead letter
/// queues, segments and buffers are shrunk only if the disk is too small for them.
fn lowered(config: &Config, target_bytes: u64, may_lower: MayLower<'_>) -> Option<Config> {
    let frame_bytes = u64::from(config.limits.frame_bytes);
    let shared_bytes = target_bytes.saturating_sub(reserved_bytes(config, may_lower));
    let mut config = config.clone();
    let letters = Vec::from_iter(sizes(&mut config).into_iter().take(2).filter(|(key, _)| may_lower(key)));
    if letters.iter().map(|(_, bytes)| **bytes).sum::<u64>() > shared_bytes / 2 {
        let each_bytes = (shared_bytes / 8 / MIB * MIB).max(8 * frame_bytes).max(MIB);
        letters.into_iter().for_each(|(_, bytes)| *bytes = each_bytes.min(*bytes));
    }
    let peak_bytes = |config: &Config| retained_bytes(config) + headroom_bytes(&config.storage);
    let fits = |config: &Config, cap_bytes| peak_bytes(&capped(config, cap_bytes, may_lower)) <= target_bytes;
    // Retention deletes whole segments, so the retention limit should span several of them.
    let smallest_bytes = (2 * frame_bytes).max(MIB);
    while !fits(&config, 4 * config.storage.segment_bytes) {
        let units = Vec::from_iter(sizes(&mut config).into_iter().skip(2).filter(|(key, _)| may_lower(key)));
        let Some(larger_bytes) = units.iter().map(|(_, bytes)| **bytes).max().filter(|it| *it > smallest_bytes) else {
            break;
        };
        units.into_iter().for_each(|(_, bytes)| *bytes = (larger_bytes / 2).max(smallest_bytes).min(*bytes));
    }
    // Binary search for the largest limit that fits, in MiB.
    let (mut low, mut high) = (0, target_bytes / MIB + 1);
    while high - low > 1 {
        let middle = u64::midpoint(low, high);
        if fits(&config, middle * MIB) { low = middle } else { high = middle }
    }
    Some(capped(&config, low * MIB, may_lower)).filter(|config| config.validate().is_ok())
}

/// Returns a copy of the configuration with each stream's `retention_bytes` capped at `cap_bytes`.
fn capped(config: &Config, cap_bytes: u64, may_lower: MayLower<'_>) -> Config {
    let mut config = config.clone();
    // An upgraded node can have a limit of its own although the key is not set.
    let main_bytes = config.main_stream_policy().retention_bytes;
    if main_bytes != config.storage.policy.retention_bytes {
        config.cluster.retention_bytes = Some(main_bytes);
    }
    let is_replicated = config.cluster.is_on() && may_lower("cluster.retention_bytes");
    let Config { storage, cluster, .. } = &mut config;
    let named = storage.streams.iter_mut().enumerate();
    let named = named.filter(|(index, _)| may_lower(&format!("storage.streams[{index}].retention_bytes")));
    // A stream without its own limit inherits that of the section.
    let policies = named.map(|(_, stream)| &mut stream.policy).chain([&mut storage.policy]);
    let limits = policies.filter(|_| may_lower("storage.retention_bytes")).map(|policy| &mut policy.retention_bytes);
    for bytes in limits.chain(cluster.retention_bytes.as_mut().filter(|_| is_replicated)) {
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
    fn only_unset_limits_fit_a_small_disk() {
        const GIB: u64 = 1 << 30;
        let streams = "streams: [{name: a, topics: [a]}, {name: b, topics: [b], retention_bytes: 300MiB}]";
        let two_streams = config(&format!("storage: {{directory: /a, {streams}}}\ndlq: {{shed_disk_bytes: 100MiB}}"));
        for size_bytes in [GIB, 4 * GIB, 20 * GIB] {
            let small = with_defaults_for(&two_streams, size_bytes).unwrap();
            let [a, b, default] = [0, 1, 2].map(|index| small.storage.policies().nth(index).unwrap().1.retention_bytes);
            assert_eq!((a, b, small.dlq.shed_disk_bytes), (default, 300 * MIB, 100 * MIB), "{size_bytes}");
            assert!((size_bytes / 4 * 3 - MIB..size_bytes / 8 * 7).contains(&needed_bytes(&small)), "{size_bytes}");
        }
        for (text, size_bytes, why) in [
            ("storage: {directory: /a}", 13 * GIB, "the defaults fit"),
            ("storage: {directory: /a, min_free_bytes: 1GiB}", 8 * GIB, "retention follows the free space"),
            ("storage: {directory: /a, retention_bytes: 8GiB}", 8 * GIB, "no default can help"),
            ("storage: {directory: /a}", 0, "the file system has no size"),
        ] {
            assert!(with_defaults_for(&config(text), size_bytes).is_none(), "{why}");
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
