//! Checks the data directory's disk for sync latency, and for enough space for the configured retention.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use eventstream_config::Config;
use eventstream_control::topology::disk_budget::{
    DiskSpace, fit_defaults, fitted, headroom_bytes, max_min_free_bytes, needed_bytes, suggested_min_free_bytes,
};
use rustix::fs::{Mode, OFlags};

use super::check::Check;

/// Maximum number of syncs to measure. The measurement also stops after `LONGEST`.
const SYNCS: usize = 50;
const LONGEST: Duration = Duration::from_secs(2);
/// Data written before each sync, about the size of a burst of small events.
const WRITTEN: [u8; 4096] = [0; 4096];
/// Sync latency above which a disk is reported as slow. Fewer than 100 syncs per second suggests that the disk has no
/// power-safe write cache.
const SLOW: Duration = Duration::from_millis(10);

pub fn checks(config: &Config) -> Vec<Check> {
    let Some(directory) = &config.storage.directory else {
        let fix = "set storage.directory";
        return vec![
            Check::advice("disk", "no storage.directory is configured", "events are not kept across restarts")
                .with_fix(fix),
        ];
    };
    // The engine creates the directory, so test the nearest ancestor that exists.
    let Some(existing) = directory.ancestors().find(|existing| existing.is_dir()) else { return Vec::new() };
    let mut checks = vec![match sync_times(existing) {
        Ok(times) => syncs(&times),
        Err(error) => {
            let fix = match error.kind() {
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                    "free up disk space, or lower the retention limits".to_owned()
                }
                _ => format!(
                    "give the engine's user write permission, for example with chown, or use a directory other \
                     than {}",
                    directory.display()
                ),
            };
            Check::problem(
                "disk",
                format!("cannot write to {}: {error}", existing.display()),
                "events cannot be stored",
            )
            .with_fix(fix)
        }
    }];
    checks.extend(DiskSpace::of(config).map(|disk| space(config, disk)).unwrap_or_default());
    checks
}

/// Measures sync latency with an unnamed temporary file, which is deleted when it is closed.
fn sync_times(existing: &Path) -> std::io::Result<Vec<Duration>> {
    let mut file =
        File::from(rustix::fs::open(existing, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR)?);
    let (started, mut times) = (Instant::now(), Vec::new());
    while times.len() < SYNCS && started.elapsed() < LONGEST {
        file.write_all(&WRITTEN)?;
        let before = Instant::now();
        file.sync_data()?;
        times.push(before.elapsed());
    }
    times.sort_unstable();
    Ok(times)
}

fn syncs(times: &[Duration]) -> Check {
    let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
    let milliseconds = |time: Duration| time.as_secs_f64() * 1e3;
    let found = format!(
        "a sync takes {:.2} ms (median); the slowest took {:.2} ms",
        milliseconds(median),
        milliseconds(longest)
    );
    if median < SLOW {
        return Check::ok("disk", found);
    }
    Check::advice("disk", found, "each `durable` acknowledgement has to wait for a sync")
        .with_fix("put storage.directory on a disk with power-loss protection for its write cache")
}

fn size(bytes: u64) -> String {
    if bytes < 10 << 30 {
        format!("{} MiB", bytes >> 20)
    } else {
        format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30))
    }
}

/// Checks that the configured size limits fit on the disk, and that `storage.min_free_bytes` is suitable.
///
/// If the limits do not fit, suggests lower ones. `storage.min_free_bytes` is then checked against the suggested limits
/// if no value would work with the current ones.
fn space(config: &Config, disk: DiskSpace) -> Vec<Check> {
    let mut effective = config.clone();
    fit_defaults(&mut effective);
    let needed_bytes = needed_bytes(&effective);
    let found = format!(
        "events, dead letters and reserved space need up to {}; available disk space is {}",
        size(needed_bytes),
        size(disk.available_bytes)
    );
    if needed_bytes <= disk.available_bytes {
        return [Check::ok("disk space", found)].into_iter().chain(free_space(&effective, disk)).collect();
    }
    let problem = Check::problem(
        "disk space",
        found,
        "the disk will fill up before old events are deleted, which will block new events",
    );
    let Some(fitted) = fitted(config, disk.available_bytes) else {
        return vec![problem.with_fix("free up disk space, or use a larger disk")];
    };
    let keys = changed_keys(config, &fitted);
    let together = if keys.len() > 1 { ", applied together" } else { "" };
    let problem = problem.with_fix(format!("{}{together}, or use a larger disk", keys.join(", ")));
    // Prefer a `min_free_bytes` that also works without the suggested changes.
    let basis = if suggested_min_free_bytes(config, disk).is_some() { config } else { &fitted };
    [problem].into_iter().chain(free_space(basis, disk)).collect()
}

/// Returns `key: value` for each limit that was lowered.
fn changed_keys(old: &Config, new: &Config) -> Vec<String> {
    let limits = |config: &Config| {
        let Config { storage, dlq, cluster, .. } = config;
        let general = [
            ("storage.retention_bytes", storage.policy.retention_bytes),
            ("storage.segment_bytes", storage.segment_bytes),
            ("storage.buffer_bytes", storage.buffer_bytes),
            ("dlq.failed_disk_bytes", dlq.failed_disk_bytes),
            ("dlq.shed_disk_bytes", dlq.shed_disk_bytes),
            ("cluster.retention_bytes", cluster.retention_bytes.unwrap_or_default()),
        ];
        let streams = storage.streams.iter().enumerate();
        let streams = streams
            .map(|(index, stream)| (format!("storage.streams[{index}].retention_bytes"), stream.policy.retention_bytes))
            // The other streams inherit the general limit.
            .filter(|(key, _)| old.places.has(key));
        general.into_iter().map(|(key, bytes)| (key.to_owned(), bytes)).chain(streams).collect::<Vec<_>>()
    };
    let changed = limits(old).into_iter().zip(limits(new)).filter(|(old, new)| old != new);
    changed.map(|(_, (key, bytes))| format!("{key}: {bytes}")).collect()
}

fn free_space(config: &Config, disk: DiskSpace) -> Option<Check> {
    const NAME: &str = "free space";
    let (min_free_bytes, headroom_bytes) = (config.storage.min_free_bytes, headroom_bytes(&config.storage));
    let fix = |bytes: u64| format!("storage.min_free_bytes: {bytes}");
    let suggested = suggested_min_free_bytes(config, disk);
    let kept = format!("retention keeps {} of disk space free", size(min_free_bytes));
    if min_free_bytes > max_min_free_bytes(config, disk) {
        let found = format!("storage.min_free_bytes leaves no space for events: {kept}");
        return Some(
            Check::problem(NAME, found, "events are deleted immediately").with_fix(fix(suggested.unwrap_or(0))),
        );
    }
    let found = match min_free_bytes {
        0 => "retention does not take free disk space into account".to_owned(),
        bytes if bytes < headroom_bytes => {
            format!("{kept}, but the log can grow by {} in a single step", size(headroom_bytes))
        }
        _ => return Some(Check::ok(NAME, kept)),
    };
    let costs = "if other files fill the disk, new events are blocked instead of replacing the oldest events";
    Some(Check::advice(NAME, found, costs).with_fix(fix(suggested?)))
}

#[cfg(test)]
mod tests {
    use super::super::check::Level;
    use super::*;

    #[test]
    fn a_slow_disk_is_found() {
        let syncing = |ms| syncs(&[Duration::from_millis(ms)]).level;
        assert_eq!([syncing(9), syncing(10)], [Level::Ok, Level::Advice]);
    }

    #[test]
    fn the_fix_names_only_streams_with_their_own_limit() {
        let streams = "[{name: a, topics: [a]}, {name: b, topics: [b], retention_bytes: 99999999999}]";
        let config = Config::parse(&format!("storage: {{directory: /a, streams: {streams}}}"), "test").unwrap();
        let checks = space(&config, DiskSpace { size_bytes: 20 << 30, available_bytes: 20 << 30 });
        let fix = checks[0].fix.as_deref().unwrap();
        assert!(fix.contains("streams[1].retention_bytes: ") && !fix.contains("streams[0]"), "{fix}");
    }

    #[test]
    fn min_free_bytes_must_be_neither_too_small_nor_too_large() {
        let level = |bytes: u64| {
            let config =
                Config::parse(&format!("storage: {{directory: /a, min_free_bytes: {bytes}}}"), "test").unwrap();
            free_space(&config, DiskSpace { size_bytes: 20 << 30, available_bytes: 20 << 30 }).unwrap().level
        };
        assert_eq!(
            [0, 1 << 20, 1 << 30, 19 << 30].map(level),
            [Level::Advice, Level::Advice, Level::Ok, Level::Problem]
        );
    }
}
