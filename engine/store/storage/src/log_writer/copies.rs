//! The log writer's part in a cluster: it appends the committed events to this node's replicated streams.
//!
//! - **Overload**: while one of them is failing, the others wait too, and the events stay in the raft log.

use std::sync::atomic::Ordering;

use eventstream_core::clock::Nanos;
use eventstream_replica::{Step, StreamQueue};

use super::{LOG_TARGET, LogWriter};
use crate::error::StorageError;
use crate::log::EventLog;

impl LogWriter {
    /// Returns the time until which the replicated streams back off after a failure.
    pub(super) fn copies_retry_at(&self) -> Option<Nanos> {
        self.streams.copies().filter_map(EventLog::retry_at).max().filter(|at| *at > self.now)
    }

    /// Performs the queued steps, and returns their number.
    pub(super) fn write_copies(&mut self) -> usize {
        let Some(queue) = self.streams.queue().filter(|_| self.copies_retry_at().is_none()) else { return 0 };
        let (steps, wants_sync) = queue.take();
        steps.iter().for_each(|step| self.open_unknown_copy(step.stream(), &queue));
        for log in self.streams.copies_mut() {
            let Some((key, wants_roll)) =
                log.copy_state().map(|it| (it.key.clone(), it.wants_roll.swap(false, Ordering::Relaxed)))
            else {
                continue;
            };
            let mut own = steps.iter().filter(|step| step.stream() == key);
            // Retention can also close a segment, and fail.
            let was_rewound = log.next_offset() < queue.progress(&key).written;
            let written =
                if was_rewound { Ok(()) } else { write_copy(log, &mut own, wants_sync, wants_roll, self.now) };
            let (stream, (end, synced)) = (log.stream(), log.copied_offsets());
            let subject = || format!("event log {stream}");
            if written.is_err() || was_rewound {
                queue.reset(&key, log.epoch(), end);
            }
            queue.note_written(&key, end, synced);
            match written {
                Err(error) if self.disk_errors.failed(&subject(), &error) => tracing::error!(
                    target: LOG_TARGET, %stream, %error,
                    "cannot write a replicated stream; its events wait in the raft log"
                ),
                Ok(()) if log.writable() && self.failing_copies.remove(&key) => self.disk_errors.works(&subject()),
                _ => {}
            }
            if !log.writable() {
                self.failing_copies.insert(key);
            }
        }
        let has_events = |step: &&Step| matches!(step, Step::Append(run) if !run.offsets.is_empty());
        let hidden = steps.iter().filter(has_events).find(|step| self.unknown_copies.contains(step.stream()));
        if let Some(step) = hidden.filter(|_| self.hidden_copy.is_none()) {
            self.hidden_copy = Some(step.stream().to_owned());
        }
        let restart = |key| format!("this node has received the former stream {key}; restart it to serve that");
        let failure = (!self.failing_copies.is_empty()).then(|| "a replicated stream cannot be written".to_owned());
        queue.set_fault(failure.or_else(|| self.hidden_copy.as_ref().map(restart)));
        self.readers.iter().filter(|_| !steps.is_empty()).for_each(|readers| readers.wake());
        steps.len()
    }

    /// Creates a stream that the cluster had before this node joined it, and that is no longer configured.
    fn open_unknown_copy(&mut self, key: &str, queue: &StreamQueue) {
        if self.streams.copies().any(|log| log.copy_state().is_some_and(|copy| copy.key == key)) {
            return;
        }
        let (opened, subject) = (self.streams.open_former_copy(&self.directory, key), format!("event log {key}"));
        match &opened {
            Ok(()) => _ = self.unknown_copies.insert(key.to_owned()),
            Err(_) => queue.reset(key, 0, 0),
        }
        if let Some(error) = self.disk_errors.note(&subject, opened) {
            tracing::error!(target: LOG_TARGET, stream = key, %error, "cannot create a replicated stream");
        }
    }
}

fn write_copy<'s>(
    log: &mut EventLog,
    steps: &mut impl Iterator<Item = &'s Step>,
    wants_sync: bool,
    wants_roll: bool,
    now: Nanos,
) -> Result<(), StorageError> {
    steps.try_for_each(|step| log.copy(step, now))?;
    log.write(now)?;
    if wants_sync {
        log.sync_copy().inspect_err(|_| log.abandon_segment(now))?;
    }
    if wants_roll { log.roll_or_abandon(now) } else { log.close_segment_if_due(now) }
}
