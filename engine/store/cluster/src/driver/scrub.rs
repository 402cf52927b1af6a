//! Reads the whole log after startup and then once a day, to find corruption while other nodes still have a copy.
//!
//! - **Thread**: `cluster-scrub`.
//! - **Out**: requests to the repair thread, which also reports what it cannot repair.
//! - **Overload**: the thread pauses to keep to its rate, so a pass over a large log can take longer than a day.

use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;

use super::repair::Repairer;
use crate::Directory;
use crate::format::Head;
use crate::log::{Archive, MetadataFile};

const PASS_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Polling interval while the log is closed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes checked between two pauses. This is the size of one read.
const STEP_BYTES: usize = 256 << 10;

impl Repairer {
    pub(super) fn scrub(&self, bytes_per_s: u64) {
        let mut pause = Duration::ZERO;
        while self.sleep(pause) {
            pause = match (self.open_archive(), Directory::new(&self.directory)) {
                (Some((archive, _)), Ok(disk)) => {
                    self.scrub_once(&archive, &disk, bytes_per_s);
                    PASS_INTERVAL
                }
                _ => RETRY_INTERVAL,
            };
        }
    }

    fn scrub_once(&self, archive: &Archive, disk: &Directory, bytes_per_s: u64) {
        match MetadataFile::find_corrupt(disk) {
            Ok(files) => self.maintenance.lock().corrupt_files.extend(files),
            Err(error) => tracing::error!("cannot check the metadata files of the replicated log: {error}"),
        }
        let mut bytes = 0;
        let mut pace = |head: &Head, _: &[u8]| {
            bytes += head.entry_bytes();
            bytes < STEP_BYTES
                || self.sleep(Duration::from_secs_f64(std::mem::take(&mut bytes) as f64 / bytes_per_s as f64))
        };
        for (segment, entries) in archive.committed_entries() {
            let found = archive.check(disk, entries, &mut pace);
            if self.is_stopping() {
                return;
            }
            found.iter().flatten().for_each(|corruption| self.maintenance.note_if_lost(corruption));
            // The repair thread checks the segment again. It ignores one that retention has deleted in the meantime.
            if !found.is_ok_and(|found| found.iter().all(|corruption| corruption.is_lost)) {
                self.maintenance.suspect(segment);
            }
        }
        tracing::debug!("finished a scrub of the replicated log");
    }

    /// Sleeps, unless the node stops first. Returns whether the thread should continue.
    fn sleep(&self, duration: Duration) -> bool {
        self.stop.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
    }
}
