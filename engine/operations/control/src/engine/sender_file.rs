//! Saves the inputs' senders in the data directory, and restores them at startup. Runs on the control thread.

use std::sync::Arc;
use std::time::Duration;

use eventstream_ingest::inputs::{CarriedSenders, InputCell, InputTable};
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::state_file::StateFile;
use eventstream_storage::state_saver::Saver;
use serde::{Deserialize, Serialize};

use super::wait_until;

const FILE: StateFile<Contents> = StateFile::SENDERS;
/// Minimum time between two writes.
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// The same, if only the counts have changed.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);
const BYTES_PER_S_MAX: f64 = 100_000.0;
/// Time for which a shutdown waits for each write.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Contents {
    inputs: Vec<CarriedSenders>,
}

/// The sums of the lists' versions, and the number of explicit requests to save.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Versions {
    changes: u64,
    counts: u64,
    requests: u64,
}

pub(crate) struct SenderFile {
    pub saver: Saver<Versions>,
    request_count: u64,
}

impl SenderFile {
    /// Restores the senders that the previous run has not handed over. Call this before the ingest agents start.
    pub fn restore(directory: Arc<DataDirectory>, cell: &InputCell) -> Self {
        FILE.load(directory.path()).into_iter().for_each(|contents| cell.carry_senders_in(contents.inputs));
        Self {
            saver: Saver::new(StateFile::SENDERS, directory, BYTES_PER_S_MAX, Versions::default()),
            request_count: 0,
        }
    }

    /// Makes the next write start at once. Returns a number for [`has_saved`](Self::has_saved).
    pub fn request_save(&mut self) -> u64 {
        self.request_count += 1;
        self.request_count
    }

    pub fn has_saved(&self, request: u64) -> bool {
        self.saver.saved.requests >= request
    }

    fn versions(&self, table: &InputTable) -> Versions {
        let mut sums = Versions { requests: self.request_count, ..Versions::default() };
        for list in table.with_frame_port().map(|entry| entry.totals.senders.list()) {
            (sums.changes, sums.counts) = (sums.changes + list.version, sums.counts + list.count_version);
        }
        sums
    }

    pub fn save_if_due(&mut self, table: &InputTable) {
        if !self.saver.is_idle() {
            return;
        }
        let now = self.versions(table);
        let is_due = match self.saver.saved {
            _ if self.saver.error.is_some() => self.saver.is_due(CHANGE_INTERVAL),
            saved if saved.requests != now.requests => true,
            saved if saved.changes != now.changes => self.saver.is_due(CHANGE_INTERVAL),
            _ => self.saver.is_due(COUNT_INTERVAL),
        };
        if is_due {
            self.save(table);
        }
    }

    /// Saves the last changes at shutdown.
    pub fn close(mut self, table: &InputTable) {
        if wait_until(CLOSE_TIMEOUT, || self.saver.is_idle()) {
            self.save(table);
            self.abandon();
        }
    }

    /// Waits briefly for a running write, because it keeps the data directory locked.
    pub fn abandon(mut self) {
        wait_until(CLOSE_TIMEOUT, || self.saver.is_idle());
    }

    fn save(&mut self, table: &InputTable) {
        let versions = self.versions(table);
        if self.saver.lacks(&versions) {
            let inputs = table.carry_senders_out();
            self.saver.start(versions, move || Ok(FILE.encode(&Contents { inputs })));
        }
    }
}
