//! Saves the inputs' senders in the data directory, and restores them at startup.
//!
//! - **Thread**: the control thread decides when to save. A short-lived thread writes, because the disk may hang.
//! - **Overload**: after a failed write, the old file stays, and the write is repeated. A large file is written less
//!   often, so that a flood of addresses does not take the disk from the event log.

use std::io::ErrorKind;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_ingest::inputs::{CarriedSenders, InputCell, InputTable};
use eventstream_storage::checked_line;
use eventstream_storage::directory::DataDirectory;
use serde::{Deserialize, Serialize};

use super::wait_until;

const LOG_TARGET: &str = "eventstream::engine::senders";
const FILE: &str = "senders";
const FORMAT: u32 = 1;
/// Minimum time between two writes.
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// The same, if only the counts have changed.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);
const BYTES_PER_S_MAX: f64 = 100_000.0;
/// Time for which a shutdown waits for each write.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Contents {
    format: u32,
    inputs: Vec<CarriedSenders>,
}

/// The sums of the lists' versions, and the number of explicit requests to save.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Versions {
    changes: u64,
    counts: u64,
    requests: u64,
}

pub(crate) struct SenderFile {
    directory: Arc<DataDirectory>,
    request_count: u64,
    saved: Versions,
    started: Instant,
    /// The time after `started` for which the size of the file rules out another write.
    pause: Duration,
    /// The running write, which returns the size of the file.
    writer: Option<(Versions, JoinHandle<Result<usize, String>>)>,
    /// The reason why the last write failed.
    pub error: Option<String>,
}

impl SenderFile {
    /// Restores the senders that the previous run has not handed over. Call this before the ingest agents start.
    pub fn restore(directory: Arc<DataDirectory>, cell: &InputCell) -> Self {
        let path = directory.path().join(FILE);
        let contents = std::fs::read(&path).and_then(|bytes| {
            let contents = checked_line::decode::<Contents>(&bytes).filter(|contents| contents.format == FORMAT);
            contents.ok_or(ErrorKind::InvalidData.into())
        });
        match contents {
            Ok(contents) => cell.carry_senders_in(contents.inputs),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(
                target: LOG_TARGET, file = %eventstream_storage::pinned::shown(&path).display(), %error,
                "cannot read the saved senders; those that have stopped since the last run will not be reported"
            ),
        }
        let (saved, started, pause) = (Versions::default(), Instant::now(), Duration::ZERO);
        Self { directory, request_count: 0, saved, started, pause, writer: None, error: None }
    }

    /// Makes the next write start at once. Returns a number for [`has_saved`](Self::has_saved).
    pub fn request_save(&mut self) -> u64 {
        self.request_count += 1;
        self.request_count
    }

    pub fn has_saved(&self, request: u64) -> bool {
        self.saved.requests >= request
    }

    fn versions(&self, table: &InputTable) -> Versions {
        let mut sums = Versions { requests: self.request_count, ..Versions::default() };
        for list in table.with_frame_port().map(|entry| entry.totals.senders.list()) {
            (sums.changes, sums.counts) = (sums.changes + list.version, sums.counts + list.count_version);
        }
        sums
    }

    pub fn save_if_due(&mut self, table: &InputTable) {
        let now = self.versions(table);
        if !self.is_idle() || now == self.saved {
            return;
        }
        let interval = match () {
            () if self.error.is_some() => CHANGE_INTERVAL,
            () if now.requests != self.saved.requests => Duration::ZERO,
            () if now.changes != self.saved.changes => CHANGE_INTERVAL.max(self.pause),
            () => COUNT_INTERVAL.max(self.pause),
        };
        if self.started.elapsed() >= interval {
            self.start_write(table, now);
        }
    }

    /// Saves the last changes at shutdown.
    pub fn close(mut self, table: &InputTable) {
        let now = self.versions(table);
        if wait_until(CLOSE_TIMEOUT, || self.is_idle()) && now != self.saved {
            self.start_write(table, now);
            wait_until(CLOSE_TIMEOUT, || self.is_idle());
        }
    }

    /// Waits briefly for a running write, because it keeps the data directory locked.
    pub fn abandon(mut self) {
        wait_until(CLOSE_TIMEOUT, || self.is_idle());
    }

    fn start_write(&mut self, table: &InputTable, versions: Versions) {
        let (directory, inputs) = (self.directory.clone(), table.carry_senders_out());
        let write = move || {
            threads::begin(ThreadWork::Files);
            let text = checked_line::encode(&Contents { format: FORMAT, inputs });
            directory.replace(FILE, &text).map(|()| text.len()).map_err(|error| error.to_string())
        };
        self.started = Instant::now();
        match std::thread::Builder::new().name("senders".into()).spawn(write) {
            Ok(writer) => self.writer = Some((versions, writer)),
            Err(error) => self.fail(error.to_string()),
        }
    }

    /// Records the result of a write that has finished. Returns whether none is running.
    fn is_idle(&mut self) -> bool {
        if let Some((versions, writer)) = self.writer.take_if(|(_, writer)| writer.is_finished()) {
            match writer.join().unwrap_or_else(|_| Err("the writer panicked".to_owned())) {
                Ok(bytes) => {
                    self.pause = Duration::from_secs_f64(bytes as f64 / BYTES_PER_S_MAX);
                    (self.saved, self.error) = (versions, None);
                }
                Err(error) => self.fail(error),
            }
        }
        self.writer.is_none()
    }

    fn fail(&mut self, error: String) {
        if self.error.is_none() {
            tracing::warn!(target: LOG_TARGET, %error, "cannot save the list of senders");
        }
        self.error = Some(error);
    }
}
