//! Keeps a run's tables of event ids in shape, and saves them for the next run.
//!
//! - **Thread**: the control thread decides. The upkeep has a thread from the first id on, and each write of the file has
//!   its own, because the disk may hang.

pub(super) mod file;
pub(super) mod saved;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, sync_channel};

use eventstream_cluster::CommittedIds;
use eventstream_core::dedup::DedupTable;
use eventstream_core::runtime::clock::Clock;
use eventstream_core::runtime::threads::{self, ThreadWork};

use self::file::IdFile;
use self::saved::SavedIds;

pub(crate) struct IdKeeper {
    table: Arc<DedupTable>,
    cluster: Option<Arc<CommittedIds>>,
    clock: Clock,
    /// See [`saved::settings`].
    settings: String,
    file: Option<IdFile>,
    /// Asks the upkeep's thread for a pass. Dropping it ends the thread.
    upkeep: Option<SyncSender<()>>,
}

impl IdKeeper {
    pub fn new(
        table: Arc<DedupTable>,
        cluster: Option<Arc<CommittedIds>>,
        clock: Clock,
        settings: String,
        file: Option<IdFile>,
    ) -> Self {
        Self { table, cluster, clock, settings, file, upkeep: None }
    }

    /// Starts the upkeep and a checkpoint, if they are due. `appended_count` is this run's number of stored events.
    pub fn look(&mut self, appended_count: u64) {
        if !self.table.ids().is_used() {
            return;
        }
        self.upkeep = self.upkeep.take().or_else(|| self.spawn_upkeep());
        // If the channel is full, a pass is about to start.
        self.upkeep.iter().for_each(|upkeep| _ = upkeep.try_send(()));
        if let Some(file) = &mut self.file {
            file.checkpoint_if_due(&self.table, &self.clock, &self.settings, appended_count);
        }
    }

    /// Returns `None` if there is no thread to be had. The next look tries again.
    fn spawn_upkeep(&self) -> Option<SyncSender<()>> {
        let (sender, requests) = sync_channel(1);
        let (table, clock) = (self.table.clone(), self.clock.clone());
        let run = move || {
            threads::begin(ThreadWork::Files);
            requests.into_iter().for_each(|()| while table.maintain(clock.now()) {});
        };
        std::thread::Builder::new().name("ids".into()).spawn(run).ok().map(|_| sender)
    }

    /// Ends the background work, and brings the table's figures up to date.
    pub fn close(&mut self) {
        self.upkeep = None;
        self.file.iter_mut().for_each(IdFile::finish);
        if self.table.ids().is_used() {
            self.table.maintain(self.clock.now());
        }
    }

    /// Returns the ids after a drain in which no event was lost, or `None` if there have been none.
    fn saved(&self) -> Option<SavedIds> {
        let cluster = self.cluster.as_ref().filter(|ids| ids.table.is_used() && ids.table.config().tracks_gaps());
        let mut saved = (self.table.ids().is_used() || cluster.is_some())
            .then(|| SavedIds::new(&self.settings, self.table.snapshot(self.clock.now())))?;
        saved.header.is_final = true;
        if let Some(ids) = cluster {
            // The replicated log has the ids themselves.
            ids.table.forget_ids();
            saved.cluster = ids.table.snapshot(0);
            saved.header.followed_ns = ids.followed_ns.load(Ordering::Relaxed);
        }
        Some(saved)
    }

    /// Returns the bytes for a successor. Call this after a drain in which no event was lost.
    pub fn hand_over(self) -> Vec<u8> {
        self.saved().unwrap_or_else(|| SavedIds::new(&self.settings, Vec::new())).encode()
    }

    /// Writes the file for the next start. Call this after a drain in which no event was lost.
    pub fn save(mut self) {
        if let Some(file) = self.file.take()
            && let Some(saved) = self.saved()
        {
            file.close(saved);
        }
    }
}
