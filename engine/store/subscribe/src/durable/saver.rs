//! Saves the names that have changed, without waiting for the disk.
//!
//! - **Threads**: the delivery agent collects one batch at a time. The `positions` thread writes it to the
//!   [store](super::store). It starts on first use, and inherits the agent's CPUs and sandbox.
//! - **Overload**: while the disk is slow, the changes collect in the names. Only requests that need a save wait.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::lock;
use eventstream_core::runtime::waker::Waker;
use eventstream_names::SAVE_AFTER_NS;

use super::name::Name;
use super::store::{Batch, Store};
use super::{Done, LOG_TARGET, Names, Outstanding};
use crate::reading::Streams;

/// Delay before retrying a failed save.
const SAVE_RETRY_NS: Nanos = 1_000_000_000;
/// Interval at which the saver checks whether a takeover is confirmed.
const CONFIRMATION_POLL_NS: Nanos = 10_000_000;

/// The number of the save that has a change.
pub(super) type Ticket = u64;

pub(super) struct Saver {
    store: Option<Arc<Mutex<Store>>>,
    jobs: Option<Sender<(Batch, Done<()>)>>,
    waker: Waker,
    /// Set while nothing may be written, because an engine that cannot read the result may resume.
    is_confirmed: Option<Box<dyn Fn() -> bool + Send>>,
    saving: Option<Outstanding<()>>,
    started: Ticket,
    succeeded: Ticket,
    /// The error of the last save that has ended, if it has failed.
    failure: Option<(Ticket, String)>,
    due: Option<Nanos>,
    /// Whether the next save must take place even if no name has changed.
    is_requested: bool,
}

impl Saver {
    pub fn new(store: Option<Store>, waker: Waker, is_confirmed: Box<dyn Fn() -> bool + Send>) -> Self {
        Self {
            is_confirmed: store.as_ref().is_some_and(Store::needs_upgrade).then_some(is_confirmed),
            store: store.map(|store| Arc::new(Mutex::new(store))),
            jobs: None,
            waker,
            saving: None,
            started: 0,
            succeeded: 0,
            failure: None,
            due: None,
            is_requested: false,
        }
    }

    pub const fn has_store(&self) -> bool {
        self.store.is_some()
    }

    pub const fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    fn is_held_back(&self) -> bool {
        self.is_confirmed.as_ref().is_some_and(|is_confirmed| !is_confirmed())
    }

    /// Starts a save as soon as possible.
    pub fn request(&mut self) -> Ticket {
        self.due = Some(0);
        self.is_requested = true;
        self.started + 1
    }

    pub const fn has_saved(&self, ticket: Ticket) -> bool {
        self.succeeded >= ticket
    }

    pub const fn is_failing(&self) -> bool {
        self.failure.is_some()
    }

    /// Returns the result of a save, once it has ended. A takeover cannot wait for its own confirmation, which comes before
    /// any client is served.
    pub fn result(&self, ticket: Ticket) -> Option<Result<(), String>> {
        if self.has_saved(ticket) || !self.has_store() || self.is_held_back() {
            return Some(Ok(()));
        }
        self.failure.as_ref().filter(|(failed, _)| *failed >= ticket).map(|(_, error)| Err(error.clone()))
    }

    pub fn due(&self) -> Option<Nanos> {
        self.due.filter(|_| self.saving.is_none())
    }

    /// Saves a change of the streams at startup, on the calling thread. If that fails, leaves a marker, so that the next run
    /// knows that any topic may be in any stream.
    pub fn save_moves(&mut self, batch: Batch) {
        let Some(store) = &self.store else { return };
        let mut store = lock(store);
        store.apply(batch);
        if self.is_held_back() || store.write().is_err() {
            if let Err(error) = store.mark_moves_unsaved() {
                tracing::error!(target: LOG_TARGET, %error, "cannot record that topics have moved; fix the disk before you move them again");
            }
            drop(store);
            self.request();
        }
    }

    fn submit(&mut self, batch: Batch) {
        let Some(store) = self.store.clone() else { return };
        let (saving, done) = Outstanding::until(Nanos::MAX, &self.waker);
        self.saving = Some(saving);
        self.started += 1;
        if self.jobs.is_none() {
            let (jobs, queue) = channel::<(Batch, Done<()>)>();
            let own = store.clone();
            let write = move || queue.into_iter().for_each(|(batch, done)| done(lock(&own).save(batch)));
            if let Err(error) = std::thread::Builder::new().name("positions".into()).spawn(write) {
                lock(&store).apply(batch);
                return done(Err(format!("cannot start a thread: {error}")));
            }
            self.jobs = Some(jobs);
        }
        // The thread runs until the channel closes.
        let _ = self.jobs.as_ref().map(|jobs| jobs.send((batch, done)).is_ok());
    }

    /// Returns whether a save has ended, and whether it has succeeded.
    fn poll(&mut self, now: Nanos) -> Option<bool> {
        let result = self.saving.as_mut()?.poll(now)?;
        self.saving = None;
        match (&result, &self.failure) {
            (Ok(()), Some(_)) => tracing::info!(target: LOG_TARGET, "subscription position writes have recovered"),
            (Err(error), None) => tracing::error!(
                target: LOG_TARGET, %error,
                "subscription position writes are failing; retrying. Until writes recover, a crash will cause more events \
                 to be redelivered"
            ),
            _ => {}
        }
        self.failure = result.err().map(|error| (self.started, error));
        if self.failure.is_none() {
            self.succeeded = self.started;
        } else if !std::mem::replace(&mut self.is_requested, true) {
            self.due = Some(now + SAVE_RETRY_NS);
        }
        Some(self.failure.is_none())
    }
}

impl Names {
    /// Collects the records that have changed since the last batch.
    pub(super) fn take_batch(&mut self, streams: &Streams) -> Batch {
        self.table.note_positions();
        let mut batch = Batch { deleted: std::mem::take(&mut self.table.deleted), ..Batch::default() };
        let is_tentative = |name: &Name| name.joiner.as_ref().is_some_and(|joiner| joiner.is_tentative);
        for name in self.table.names.values_mut().filter(|name| name.is_stored() && !is_tentative(name)) {
            if std::mem::take(&mut name.is_dirty) || name.local_cursors().any(|cursor| cursor.has_changed(streams)) {
                batch.names.push(name.saved());
                for cursor in name.cursors.iter_mut().filter(|cursor| cursor.is_local()) {
                    cursor.mark_passed_on();
                    cursor.saving_offset = cursor.pending.position();
                }
            }
        }
        batch.layouts = self.layouts.take_changed(streams);
        batch.timelines = self.edits.take_changed();
        batch
    }

    pub(super) fn poll_saver(&mut self, now: Nanos) {
        let Some(is_saved) = self.saver.poll(now) else { return };
        self.has_more = true;
        for (id, name) in self.table.names.iter_mut().filter(|_| is_saved) {
            name.cursors.iter_mut().for_each(|cursor| cursor.saved_offset = cursor.saving_offset);
            if name.members.iter().any(|member| name.due_saved_notice(member).is_some()) {
                self.table.schedule.wake(*id, name);
            }
        }
    }

    pub(super) fn start_save(&mut self, streams: &Streams, now: Nanos) {
        let saver = &mut self.saver;
        if std::mem::take(&mut self.table.is_touched) {
            saver.due.get_or_insert(now + SAVE_AFTER_NS);
        }
        if saver.saving.is_none() && !saver.is_requested && self.runs.as_ref().is_some_and(|runs| runs.is_save_due()) {
            saver.request();
        }
        if saver.saving.is_some() || saver.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        if saver.is_held_back() {
            saver.due = Some(now + CONFIRMATION_POLL_NS);
            return;
        }
        let batch = Batch { is_awaited: std::mem::take(&mut saver.is_requested), ..self.take_batch(streams) };
        if batch.is_awaited || !batch.is_empty() {
            self.saver.submit(batch);
        }
    }

    /// Writes all positions as they are, on the calling thread.
    pub(super) fn save_at_close(&mut self, streams: &Streams) {
        // A batch that is still queued would overwrite the last one.
        while self.saver.is_saving() && self.saver.poll(0).is_none() {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        // With the streams' ends, a name that follows its topics to one of them does not count its older records as lag.
        let has_names = !self.table.names.is_empty() || self.cluster.is_some();
        self.layouts.is_dirty = has_names && (self.layouts.is_dirty || streams.len() > 1);
        self.table.note_positions();
        for cursor in self.table.names.values_mut().flat_map(|name| &mut name.cursors) {
            cursor.is_dirty |= cursor.pending.next() != cursor.passed_on_next;
        }
        let batch = self.take_batch(streams);
        if let Some(store) = self.saver.store.as_ref().filter(|_| !self.saver.is_held_back())
            && let Err(error) = lock(store).close(batch)
        {
            tracing::error!(
                target: LOG_TARGET, %error,
                "cannot write subscription positions; the most recently acknowledged events will be redelivered"
            );
        }
    }
}
