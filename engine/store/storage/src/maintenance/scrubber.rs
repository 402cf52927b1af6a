//! The `scrub` thread. It verifies the checksums of all closed segments after startup, and then once a day.
//!
//! A long pass saves its position in the file `scrub` of each stream. The next run starts there, and takes the streams
//! that have waited longest first, so that frequent restarts leave no part of the log unchecked.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::io::Errno;

use super::super::disk::DiskFile;
use super::super::error::StorageError;
use super::super::log::{Findings, Segment, View, verify_segment};
use super::{LOG_TARGET, MaintenanceStatus};

const PASS_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Polling interval while the process is out of descriptors.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const POSITION_FILE: &str = "scrub";
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// Size that a smaller segment counts as, so that many of them do not keep a CPU busy.
const SEGMENT_BYTES_MIN: u64 = 256 << 10;
const FEW_SEGMENTS: usize = 128;
/// A pause is made once it is this long, because each one costs a wakeup.
const PAUSE_MIN: Duration = Duration::from_millis(50);

pub(super) fn run(status: &MaintenanceStatus) {
    loop {
        let mut views = Vec::from_iter(status.all_views());
        views.sort_by_cached_key(|view| {
            view.directory.join(POSITION_FILE).metadata().and_then(|file| file.modified()).ok()
        });
        views.into_iter().for_each(|view| scrub(status, view));
        if !status.is_stopping() {
            status.scrub_passes.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(target: LOG_TARGET, "finished a scrub of the event log");
        }
        if !status.sleep(PASS_INTERVAL) {
            return;
        }
    }
}

/// Returns the indexes of the segments that were corrupt, and of all others from the saved position on. `saved` has the
/// numbers of the next segment and of the corrupt ones.
fn resume(saved: &str, numbers: &[u64]) -> (BTreeSet<usize>, Vec<usize>) {
    let mut saved = saved.lines().filter_map(|line| line.parse::<u64>().ok());
    let first = saved.next().map_or(0, |next| numbers.partition_point(|number| *number < next));
    let suspects = BTreeSet::from_iter(saved.filter_map(|number| numbers.binary_search(&number).ok()));
    let others = (first..numbers.len()).chain(0..first).filter(|index| !suspects.contains(index)).collect();
    (suspects, others)
}

fn scrub(status: &MaintenanceStatus, view: &View) {
    let segments = view.segments();
    let saved = std::fs::read_to_string(view.directory.join(POSITION_FILE)).unwrap_or_default();
    let (suspects, others) = resume(&saved, &Vec::from_iter(segments.iter().map(|segment| segment.number())));
    let (pace, mut saved_at) = (Pace { status, owed_bytes: AtomicU64::new(0) }, Instant::now());
    for index in suspects.iter().copied().chain(others).filter(|index| segments[*index].index().is_some()) {
        let segment = &segments[index];
        if saved_at.elapsed() >= SAVE_INTERVAL && !suspects.contains(&index) {
            let mut text = format!("{}\n", segment.number());
            for (_, number) in status.problems().corrupt.keys().filter(|(directory, _)| *directory == view.directory) {
                text += &format!("{number}\n");
            }
            // Without the file, the next run starts at the oldest segment.
            let _ = view.write_cache(POSITION_FILE, text.as_bytes(), &status.stop);
            saved_at = Instant::now();
        }
        view.is_listed_wrongly(segment);
        let next_offset = segments.get(index + 1).map_or(segment.next_offset(), |next| next.base_offset());
        let verified = verify(&pace, view, segment, next_offset);
        if !pace.charge(if segments.len() > FEW_SEGMENTS { SEGMENT_BYTES_MIN.saturating_sub(segment.end()) } else { 0 })
        {
            return;
        }
        match verified {
            _ if !view.has(segment) => {}
            // The watcher reports missing files.
            Err(failed) if failed.error.kind() == ErrorKind::NotFound => {}
            // After a failed sync, the page cache can be intact although the disk is not.
            Ok(findings) if !findings.is_damage() && segment.is_abandoned() => {}
            Ok(findings) if !findings.is_damage() => {
                drop(status.problems().corrupt.remove(&(view.directory.clone(), segment.number())))
            }
            found => status.found_corrupt(view, segment, found),
        }
    }
}

fn verify(pace: &Pace<'_>, view: &View, segment: &Segment, next_offset: u64) -> Result<Findings, StorageError> {
    let path = view.directory.join(segment.file());
    let file = loop {
        match view.disk.open_to_read(&path) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) && pace.status.sleep(RETRY_INTERVAL) => {}
            opened => break opened.map_err(StorageError::at(&path, "open"))?,
        }
    };
    let file = PacedFile { file, pace, view, segment };
    verify_segment(&*view.disk, &view.directory, &file, &segment.header, next_offset)
}

struct Pace<'s> {
    status: &'s MaintenanceStatus,
    owed_bytes: AtomicU64,
}

impl Pace<'_> {
    /// Pauses as the rate requires after `bytes`. Returns whether the scrub should continue.
    fn charge(&self, bytes: u64) -> bool {
        // Relaxed: only this thread uses the count.
        let owed_bytes = self.owed_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let pause = Duration::from_secs_f64(owed_bytes as f64 / self.status.spec.scrub_bytes_per_s as f64);
        if pause < PAUSE_MIN {
            return !self.status.is_stopping();
        }
        self.owed_bytes.store(0, Ordering::Relaxed);
        self.status.sleep(pause)
    }
}

/// A read-only file that pauses between reads, to keep to the scrub's rate.
struct PacedFile<'s> {
    file: Box<dyn DiskFile>,
    pace: &'s Pace<'s>,
    view: &'s View,
    segment: &'s Segment,
}

impl DiskFile for PacedFile<'_> {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let read = self.file.pread(buffer, position)?;
        self.pace.status.scrubbed_bytes.fetch_add(read as u64, Ordering::Relaxed);

        // An open file would keep a deleted segment's space from being freed.
        if self.pace.charge(read as u64) && self.view.has(self.segment) {
            Ok(read)
        } else {
            Err(ErrorKind::Interrupted.into())
        }
    }

    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn pwrite_all(&self, _bytes: &[u8], _position: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn fdatasync(&self) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn truncate(&self, _length: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn preallocate(&self, _length: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn write_zeros(&self, _position: u64, _bytes: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_resumed_scrub_starts_with_the_corrupt_segments_and_omits_none() {
        assert_eq!(super::resume("7\n2\n5\n", &[4, 5, 6, 8]), ([1].into(), vec![3, 0, 2]));
        assert_eq!(super::resume("\0", &[4, 5]), ([].into(), vec![0, 1]));
    }
}
