//! The disk of the data directory: how long a sync takes, and whether what is to be kept has room.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use eventstream::config::{Cluster, Storage};
use rustix::fs::{Mode, OFlags};

use super::check::Check;

/// Number of syncs to measure, and the time after which no further one begins.
const SYNCS: usize = 50;
const LONGEST: Duration = Duration::from_secs(2);
/// As much as a burst of small events.
const WRITTEN: [u8; 4096] = [0; 4096];
/// Above this a disk syncs fewer than a hundred times a second: one without a cache that survives a power failure.
const SLOW: Duration = Duration::from_millis(10);

pub fn checks(storage: &Storage, cluster: &Cluster) -> Vec<Check> {
    let Some(directory) = &storage.directory else {
        let fix = "set storage.directory";
        return vec![
            Check::advice("disk", "no storage.directory is configured", "no event survives a restart").mended_by(fix),
        ];
    };
    // The engine makes the directory itself.
    let Some(place) = directory.ancestors().find(|place| place.is_dir()) else { return Vec::new() };
    let mut checks = vec![match sync_times(place) {
        Ok(times) => syncs(&times),
        Err(error) => Check::problem("disk", format!("cannot write in {}: {error}", place.display()), "no event is kept")
            .mended_by(format!("give the engine's user the right to write there, for example with chown, or choose another directory than {}", directory.display())),
    }];
    checks.extend(rustix::fs::statvfs(place).ok().map(|disk| {
        let streams = storage.streams.iter().map(|stream| stream.policy.retention_bytes);
        let kept = streams.chain([storage.policy.retention_bytes]).fold(0, u64::saturating_add);
        let replicated = if cluster.topics.is_empty() { 0 } else { cluster.retention_bytes };
        let room = disk.f_bavail * disk.f_frsize + used(directory);
        let check = space(kept.saturating_add(replicated), room, directory);
        if replicated == 0 || check.fix.is_none() {
            return check;
        }
        let fix = "lower cluster.retention_bytes and storage.retention_bytes to a sum of";
        check.mended_by(format!("{fix} {}, or use a larger disk", room / 10 * 9))
    }));
    checks
}

/// Writes to a file without a name, which is gone once it is closed.
fn sync_times(place: &Path) -> std::io::Result<Vec<Duration>> {
    let mut file = File::from(rustix::fs::open(place, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR)?);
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
    let found = format!("a sync takes {:.2} ms, at most {:.2} ms", milliseconds(median), milliseconds(longest));
    if median < SLOW {
        return Check::ok("disk", found);
    }
    Check::advice("disk", found, "each `durable` acknowledgement takes at least that long")
        .mended_by("put storage.directory on a disk whose cache survives a power failure")
}

/// Bytes that the data directory has already, and may give back.
fn used(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(data) if data.is_dir() => used(&entry.path()),
        Ok(data) => data.len(),
        Err(_) => 0,
    };
    entries.map(size).sum()
}

fn space(kept: u64, room: u64, directory: &Path) -> Check {
    let gibibytes = |bytes: u64| bytes as f64 / f64::from(1 << 30);
    let found = format!(
        "retention keeps up to {:.1} GiB of events, {} has room for {:.1} GiB",
        gibibytes(kept),
        directory.display(),
        gibibytes(room)
    );
    if kept <= room {
        return Check::ok("disk space", found);
    }
    Check::problem("disk space", found, "the disk fills up before old events are deleted, and new ones wait")
        .mended_by(format!("storage.retention_bytes: {}, or a larger disk", room / 10 * 9))
}

#[cfg(test)]
mod tests {
    use super::super::check::Level;
    use super::*;

    #[test]
    fn a_slow_disk_and_a_small_one_are_found() {
        let syncing = |ms| syncs(&[Duration::from_millis(ms)]).level;
        assert_eq!([syncing(9), syncing(10)], [Level::Ok, Level::Advice]);
        let keeping = |kept| space(kept, 100 << 30, Path::new("/data"));
        assert_eq!(keeping(100 << 30).level, Level::Ok);
        let full = keeping(101 << 30);
        assert_eq!((full.level, full.fix.unwrap().contains("96636764160")), (Level::Problem, true));
    }
}
