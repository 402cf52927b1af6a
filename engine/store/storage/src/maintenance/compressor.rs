//! The `compress` thread. It also syncs and indexes the segments that were closed without a sync, so that startup need
//! not scan them, and runs the [`Watcher`].

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use super::super::error::StorageError;
use super::super::log::{CompressionBuffers, Findings, View, verify_segment};
use super::watcher::Watcher;
use super::{MaintenanceStatus, is_queue};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longest pause after consecutive failures. A failed attempt may have compressed most of a segment before it failed.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Time without work after which the buffers are freed.
const IDLE_MAX: Duration = Duration::from_secs(10);

pub(super) fn run(status: &MaintenanceStatus, mut watcher: Watcher, is_allowed: impl Fn() -> bool) {
    while !is_allowed() && status.sleep(POLL_INTERVAL) {}
    let views = &status.spec.views;
    // For each stream, the number of the first segment that may lack an index file.
    let mut unsealed = vec![0; status.all_views().count()];
    let mut cataloged = vec![0; views.len()];
    let mut pause = Duration::ZERO;
    let mut failure_count = 0;
    let mut buffers = CompressionBuffers::default();
    let mut worked_at = Instant::now();
    while status.sleep(pause) {
        watcher.check_if_due(status);
        let (mut has_worked, mut failure) = (false, None);
        for (view, unsealed) in views.iter().zip(&mut unsealed).filter(|(view, _)| !view.is_recovering()) {
            has_worked |= view.repair_next(&status.stop);
            match compress_next(status, view, &mut buffers, failure_count) {
                Ok(has_compressed) => has_worked |= has_compressed,
                Err(error) => failure = Some(error),
            }
            seal(status, view, unsealed);
        }
        for (view, written) in views.iter().zip(&mut cataloged).filter(|(view, _)| !view.is_recovering()) {
            // Without a catalog, the next start only takes longer.
            let _ = view.update_catalog(written, &status.stop);
        }
        let others = status.other_views.iter().zip(&mut unsealed[views.len()..]);
        for (queue, unsealed) in others.filter(|(view, _)| is_queue(view) && !view.is_recovering()) {
            seal(status, queue, unsealed);
        }
        if status.is_stopping() {
            return;
        }
        if has_worked {
            worked_at = Instant::now();
        } else if worked_at.elapsed() >= IDLE_MAX {
            buffers = CompressionBuffers::default();
        }
        pause = match failure {
            _ if has_worked => Duration::ZERO,
            Some(_) => (2 * pause).clamp(POLL_INTERVAL, BACKOFF_MAX),
            None => POLL_INTERVAL,
        };
        failure_count += usize::from(failure.is_some());
        if failure.is_none() && !has_worked {
            failure_count = 0;
        }
        status.problems().compression_error = failure.map(|error| error.to_string());
    }
}

/// Compresses the newest segment in a stream's backlog. Returns whether there was one. Each earlier failure moves
/// the choice to the next older segment, so that one segment cannot block the others.
fn compress_next(
    status: &MaintenanceStatus,
    view: &View,
    buffers: &mut CompressionBuffers,
    failure_count: usize,
) -> Result<bool, StorageError> {
    let backlog = status.backlog(view);
    let Some(segment) = backlog.iter().rev().nth(failure_count % backlog.len().max(1)) else { return Ok(false) };
    match view.compress(segment, buffers, &status.stop) {
        Ok(_) => {}
        Err(error)
            if error.error.kind() == ErrorKind::InvalidData || error.path.try_exists().is_ok_and(|exists| !exists) =>
        {
            let findings = view.disk.open_to_read(&error.path).ok().and_then(|file| {
                verify_segment(&*view.disk, &view.directory, &*file, &segment.header, segment.next_offset()).ok()
            });
            status.found_corrupt(view, segment, findings.filter(Findings::is_damage).ok_or(error));
        }
        Err(error) => return Err(error),
    }
    Ok(true)
}

/// Writes the missing index files of the closed segments from number `unsealed` on. A missing file only costs a scan at
/// the next startup, but a failed sync means that the segment may not be on disk.
fn seal(status: &MaintenanceStatus, view: &View, unsealed: &mut u64) {
    let (segments, first) = (&view.outline().changing, *unsealed);
    for segment in segments.iter().filter(|segment| segment.number() >= first && segment.index().is_some()) {
        if status.is_stopping() {
            return;
        }
        match view.seal(segment, &status.stop) {
            Ok(()) => {}
            Err(error) if segment.is_abandoned() => status.found_corrupt(view, segment, Err(error)),
            Err(failed) if failed.error.kind() == ErrorKind::NotFound => {}
            Err(_) => return,
        }
        *unsealed = segment.number() + 1;
    }
}
