//! Syncs written records, either on the writer's thread or on a background thread.

use eventstream_core::clock::Nanos;
use eventstream_core::counters::Histogram;
use eventstream_core::runtime::waker::Waker;

use super::super::error::StorageError;
use super::Fsync;
use super::event_log::{Confirmed, EventLog};
use super::pending::Unconfirmed;
use super::syncer::{Syncer, sync};

/// The longest delay of a sync that a subscriber waits for. Each sync takes about 0.5 ms of CPU time.
pub(crate) const PROMPT_SYNC_NS: Nanos = 5_000_000;

/// The position up to which a segment has been written.
#[derive(Clone, Copy)]
pub(super) struct Written {
    pending: Unconfirmed,
    confirmed: Confirmed,
}

impl EventLog {
    /// Returns the deadline for the next call to [`sync`](Self::sync) or, after a failure, [`write`](Self::write).
    /// Returns `None` if nothing is due until another record is appended or the current sync finishes.
    pub fn due(&self, now: Nanos) -> Option<Nanos> {
        if self.syncing.is_some() {
            return None;
        }
        if self.failures > 0 && (self.pending.has_unwritten() || self.pending_epoch.is_some()) {
            return Some(self.retry_at.max(now));
        }
        self.sync_due.map(|due| due.max(now))
    }

    /// Starts a background sync thread if the fsync policy is `every`. The thread uses `waker` to wake the caller of
    /// [`end_sync`](Self::end_sync). With the `always` policy, the writer syncs inline, because switching threads would
    /// cost more time than it saves.
    pub fn sync_beside(&mut self, waker: Option<Waker>) -> std::io::Result<()> {
        if let Fsync::Every(_) = self.options.fsync {
            self.syncer = Some(Syncer::new(waker, self.sync_took_ns.clone())?);
        }
        Ok(())
    }

    /// Moves the sync deadline for written records from the end of the interval to now.
    pub(crate) fn expedite_sync(&mut self, now: Nanos) {
        self.sync_due = self.sync_due.map(|due| due.min(now));
    }

    /// Returns the offset of the first record that is neither durable nor part of the current sync.
    pub(crate) fn unsynced_offset(&self) -> u64 {
        self.syncing.map_or_else(|| self.durable_offset(), |written| written.confirmed.next_offset)
    }

    /// Moves the sync deadline for written records to at most one interval after `start`, or less for a subscriber.
    pub(crate) fn start_sync_interval_at(&mut self, start: Nanos) {
        if let Fsync::Every(interval) = self.options.fsync {
            let interval = if self.view.is_followed() { interval.min(PROMPT_SYNC_NS) } else { interval };
            self.expedite_sync(start.saturating_add(interval));
        }
    }

    /// Returns the histogram of successful sync durations, in nanoseconds. The caller must not record to it.
    pub fn sync_took_ns(&self) -> Histogram {
        self.sync_took_ns.clone()
    }

    /// Makes all written records durable.
    pub fn sync(&mut self, now: Nanos) -> Result<(), StorageError> {
        self.sync_all().inspect_err(|_| self.abandon_segment(now))
    }

    /// Starts a sync on the [sync thread](Self::sync_beside), or syncs inline if there is none.
    pub(crate) fn begin_sync(&mut self, now: Nanos) -> Result<(), StorageError> {
        let (Some(syncer), Some(active), None) = (&self.syncer, &self.active, self.syncing) else {
            return self.sync(now);
        };
        if !self.pending.has_unconfirmed() {
            return Ok(());
        }
        if !syncer.begin(active.file.clone()) {
            return self.sync(now);
        }
        (self.syncing, self.sync_due) = (self.written(), None);
        self.counts.syncs += 1;
        Ok(())
    }

    fn written(&self) -> Option<Written> {
        let confirmed = Confirmed::of(&self.active.as_ref()?.index);
        Some(Written { pending: self.pending.unconfirmed(), confirmed })
    }

    /// Applies the fsync policy to new records.
    pub(super) fn schedule_sync(&mut self, now: Nanos) {
        match self.options.fsync {
            Fsync::Never => {}
            // Unsynced records occupy buffer space, so sync early once the buffer is half full.
            Fsync::Every(interval) if self.pending.len() < self.options.buffer_bytes / 2 => {
                self.sync_due.get_or_insert(now.saturating_add(interval));
            }
            Fsync::Every(_) | Fsync::Always => self.sync_due = Some(now),
        }
    }

    /// Sets whether the end of a sync wakes the caller. After turning this on, call [`end_sync`](Self::end_sync).
    pub(crate) fn set_sync_wakeup(&self, wakes: bool) {
        self.syncer.iter().for_each(|syncer| syncer.set_wakeup(wakes));
    }

    /// Processes the result of the background sync if it has finished, and returns any error.
    pub(crate) fn end_sync(&mut self, now: Nanos) -> Result<(), StorageError> {
        let under_way = self.syncer.as_ref().filter(|_| self.syncing.is_some());
        match under_way.and_then(Syncer::ended) {
            Some(ended) => self.synced(ended).inspect_err(|_| self.abandon_segment(now)),
            None => Ok(()),
        }
    }

    /// Waits for any background sync. Call this before syncing or abandoning the same file.
    pub(super) fn await_sync(&mut self) -> Result<(), StorageError> {
        let under_way = self.syncer.as_ref().filter(|_| self.syncing.is_some());
        under_way.map(Syncer::wait).map_or(Ok(()), |ended| self.synced(ended))
    }

    fn synced(&mut self, ended: std::io::Result<()>) -> Result<(), StorageError> {
        let written = self.syncing.take();
        ended.map_err(|error| self.sync_error(error))?;
        written.map_or(Ok(()), |written| self.confirm(written))
    }

    fn sync_error(&self, error: std::io::Error) -> StorageError {
        let directory = || self.files.directory.clone();
        let path = self.active.as_ref().map_or_else(directory, |active| self.files.path(&active.segment.header.name));
        StorageError::new(&path, "sync", error)
    }

    pub(super) fn sync_all(&mut self) -> Result<(), StorageError> {
        self.await_sync()?;
        let Some(active) = self.active.as_ref().filter(|_| self.pending.has_unconfirmed()) else { return Ok(()) };
        self.counts.syncs += 1;
        sync(&*active.file, &self.sync_took_ns).map_err(|error| self.sync_error(error))?;
        self.sync_due = None;
        self.confirm_all()
    }

    pub(super) fn confirm_all(&mut self) -> Result<(), StorageError> {
        self.written().map_or(Ok(()), |written| self.confirm(written))
    }

    /// Makes durable records visible to readers, unless their file is no longer part of the log.
    fn confirm(&mut self, written: Written) -> Result<(), StorageError> {
        self.check_presence()?;
        self.bounds.update(|bounds| bounds.end = written.confirmed.next_offset);
        self.pending.confirm(written.pending);
        self.failures = 0;
        if let Some(active) = &mut self.active {
            active.segment.publish_step_back(active.index.step_back_ns);
            active.segment.publish(written.confirmed.end, written.confirmed.next_offset);
            active.segment.publish_index(&active.index.entries);
            active.confirmed = written.confirmed;
        }
        self.view.publish_end(written.confirmed.next_offset);
        Ok(())
    }
}
