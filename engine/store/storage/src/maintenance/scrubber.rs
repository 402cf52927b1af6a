//! The `scrub` thread. It verifies the checksums of all closed segments after startup, and then once a day.

use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::io::Errno;

use super::super::disk::DiskFile;
use super::super::error::StorageError;
use super::super::log::{Findings, Segment, View, verify_segment};
use super::{LOG_TARGET, MaintenanceStatus};

const PASS_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Polling interval while the process is out of descriptors.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(status: &MaintenanceStatus) {
    loop {
        for view in status.all_views() {
            scrub(status, view);
        }
        if !status.is_stopping() {
            status.scrub_passes.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(target: LOG_TARGET, "finished a scrub of the event log");
        }
        if !status.sleep(PASS_INTERVAL) {
            return;
        }
    }
}

fn scrub(status: &MaintenanceStatus, view: &View) {
    let segments = view.segments();
    for (index, segment) in segments.iter().enumerate().filter(|(_, segment)| segment.index().is_some()) {
        let next_offset = segments.get(index + 1).map_or(segment.next_offset(), |next| next.base_offset());
        let verified = verify(status, view, segment, next_offset);
        if status.is_stopping() {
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

fn verify(
    status: &MaintenanceStatus,
    view: &View,
    segment: &Segment,
    next_offset: u64,
) -> Result<Findings, StorageError> {
    let path = view.directory.join(segment.file());
    let file = loop {
        match view.disk.open_to_read(&path) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) && status.sleep(RETRY_INTERVAL) => {}
            opened => break opened.map_err(StorageError::at(&path, "open"))?,
        }
    };
    let file = PacedFile { file, status, view, segment };
    verify_segment(&*view.disk, &view.directory, &file, &segment.header, next_offset)
}

/// A read-only file that pauses after each read, to keep to the scrub's rate.
struct PacedFile<'s> {
    file: Box<dyn DiskFile>,
    status: &'s MaintenanceStatus,
    view: &'s View,
    segment: &'s Segment,
}

impl DiskFile for PacedFile<'_> {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let read = self.file.pread(buffer, position)?;
        self.status.scrubbed_bytes.fetch_add(read as u64, Ordering::Relaxed);
        let pause = Duration::from_secs_f64(read as f64 / self.status.spec.scrub_bytes_per_s as f64);
        // An open file would keep a deleted segment's space from being freed.
        if self.status.sleep(pause) && self.view.has(self.segment) {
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
