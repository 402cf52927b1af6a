//! Disk baseline that writes to a file and syncs it periodically.
//!
//! It writes constant data and does no other work, so its throughput is an upper bound for any log on this disk.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate};

use super::latencies::LatencyHistogram;
use super::{Report, Seen};
use crate::stop;

/// Interval between syncs. This and the segment size match the engine's defaults.
const SYNC_INTERVAL: Duration = Duration::from_millis(5);
const SEGMENT_BYTES: u64 = 128 << 20;
/// Size of each write, similar to that of the log writer under load.
const WRITE_BYTES: usize = 1 << 20;
/// Maximum amount of unsynced data. Without a limit, the writer would fill the page cache and leave one long final sync.
const UNSYNCED_BYTES_MAX: u64 = 64 << 20;

/// Writes records of `record_bytes` bytes to a file until a signal arrives, then removes the file.
///
/// If `together` is set, the file is synced after each batch of that many records. Otherwise, it is synced
/// periodically. If `grows` is set, each pass over the file also preallocates another segment, as a log does.
pub fn keep(
    path: &Path,
    record_bytes: u32,
    together: Option<u32>,
    grows: bool,
    ready: impl FnOnce(),
) -> Result<Report, String> {
    let fail = |error: io::Error| format!("--file {}: {error}", path.display());
    let file = OpenOptions::new().write(true).create(true).truncate(true).open(path).map_err(fail)?;
    let mut latencies = LatencyHistogram::new()?;
    let next = grows.then(|| path.with_extension("next"));
    let written = match together {
        Some(records) => {
            write_each(&file, record_bytes as usize * records as usize, next.as_deref(), &mut latencies, ready)
        }
        None => write(&file, ready),
    };
    let (bytes, seconds) = written.and_then(|written| std::fs::remove_file(path).map(|()| written)).map_err(fail)?;
    let events = bytes / u64::from(record_bytes.max(1));
    let seen = Seen { events, ..Seen::default() };
    let latency_ns = together.map(|_| latencies.latency());
    Ok(Report { seconds, busy_seconds: seconds, dropped: 0, seen, latency_ns })
}

/// Writes and syncs one batch at a time. The file is zero-filled first, so that a sync only has to flush data and not
/// allocate blocks.
fn write_each(
    file: &File,
    bytes: usize,
    next: Option<&Path>,
    latencies: &mut LatencyHistogram,
    ready: impl FnOnce(),
) -> io::Result<(u64, f64)> {
    let records = vec![0x5a; bytes];
    let zeros = vec![0; WRITE_BYTES];
    for position in (0..SEGMENT_BYTES).step_by(WRITE_BYTES) {
        file.write_all_at(&zeros, position)?;
    }
    file.sync_all()?;
    ready();
    let rounds = (SEGMENT_BYTES / bytes.max(1) as u64).max(1);
    let (began, mut written, mut prewriters) = (Instant::now(), 0, Vec::new());
    while !stop::is_requested() {
        if let Some(next) = next.filter(|_| written % rounds == 0) {
            let path = next.with_added_extension(written.to_string());
            prewriters.push(thread::spawn(move || prewrite(&path).map(|()| path)));
        }
        let before = Instant::now();
        file.write_all_at(&records, written % rounds * bytes as u64)?;
        file.sync_data()?;
        latencies.note(before.elapsed());
        written += 1;
    }
    let seconds = began.elapsed().as_secs_f64();
    for prewriter in prewriters {
        std::fs::remove_file(prewriter.join().expect("the zero-fill thread panicked")?)?;
    }
    Ok((written * bytes as u64, seconds))
}

/// Fills a new segment with zeros, as the engine does. Syncing blocks that were never written takes twice as long.
fn prewrite(path: &Path) -> io::Result<()> {
    let (file, zeros) = (File::create(path)?, vec![0; WRITE_BYTES]);
    fallocate(&file, FallocateFlags::empty(), 0, SEGMENT_BYTES)?;
    (0..SEGMENT_BYTES)
        .step_by(WRITE_BYTES)
        .try_for_each(|at| file.write_all_at(&zeros, at).and_then(|()| file.sync_data()))
}

/// Writes on this thread while a second thread syncs, so that writes and syncs overlap as they do in the engine.
fn write(file: &File, ready: impl FnOnce()) -> io::Result<(u64, f64)> {
    let chunk = vec![0x5a; WRITE_BYTES];
    let (written, synced, is_done) = (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
    let sync = || {
        while !is_done.load(Relaxed) {
            let (began, position) = (Instant::now(), written.load(Relaxed));
            file.sync_data()?;
            synced.store(position, Relaxed);
            thread::sleep(SYNC_INTERVAL.saturating_sub(began.elapsed()));
        }
        io::Result::Ok(())
    };
    let append = || {
        let position = written.load(Relaxed);
        if position - synced.load(Relaxed) >= UNSYNCED_BYTES_MAX {
            thread::sleep(Duration::from_micros(100));
            return Ok(());
        }
        if position.is_multiple_of(SEGMENT_BYTES) {
            fallocate(file, FallocateFlags::empty(), position, SEGMENT_BYTES)?;
        }
        file.write_all_at(&chunk, position).map(|()| written.store(position + WRITE_BYTES as u64, Relaxed))
    };
    ready();
    let began = Instant::now();
    thread::scope(|scope| {
        let (syncer, mut result) = (scope.spawn(sync), Ok(()));
        while result.is_ok() && !stop::is_requested() && !syncer.is_finished() {
            result = append();
        }
        is_done.store(true, Relaxed);
        result.and(syncer.join().expect("the sync thread panicked"))
    })?;
    file.sync_data()?;
    Ok((written.into_inner(), began.elapsed().as_secs_f64()))
}
