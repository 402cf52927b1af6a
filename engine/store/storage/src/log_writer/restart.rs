//! The log writer's part in a stop or a restart: it moves the records of failing streams to a [`Spool`], and stores those that
//! the previous run left there.
//!
//! A spooled stream accepts records at the speed of memory, so the queues and the backlog before it drain as usual.
//! Events whose publisher waits for an ack are left out, because the publisher sends them again.
//!
//! - **Invariant**: inherited records are appended before any new one, and a stream that has spooled a record writes no
//!   later one. Together, these keep the order.

use std::collections::{HashSet, VecDeque};
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender};
use std::time::SystemTime;

use eventstream_core::counters::{Counter, LostReason};
use eventstream_core::frame::Class;

use super::{Health, LOG_TARGET, LogWriter};
use crate::format::rows::{FramePrinter, record_count};
use crate::format::topic_of;
use crate::log::{EventLog, Refused, encoded_records, records_in};
use crate::spool::Spool;

pub(super) struct Restart {
    spool: Spool,
    /// The offset and class of each inherited record that is appended but not durable, indexed by stream.
    unsettled: Vec<VecDeque<(u64, Class)>>,
    /// The time of the newest record that was on disk at startup.
    last_record_ns: Option<u64>,
    held: Arc<AtomicU64>,
    probes: Receiver<Sender<()>>,
}

impl Restart {
    fn held_count(&self) -> u64 {
        self.spool.inherited_count() + self.unsettled.iter().map(VecDeque::len).sum::<usize>() as u64
    }
}

impl LogWriter {
    /// Connects the writer to the previous and the next run. `held` becomes the number of inherited events that have no
    /// outcome yet. Each of the `probes` is dropped once the disk has responded, with or without an error.
    pub fn set_spool(&mut self, spool: Spool, held: Arc<AtomicU64>, probes: Receiver<Sender<()>>) {
        self.counters.add(Counter::EVENTS_INHERITED, spool.inherited_count());
        self.counters.flush();
        held.store(spool.inherited_count(), Ordering::Relaxed);
        spool.set_inheriting(spool.inherited_count() > 0);
        let logs = self.streams.logs();
        let last_record_ns = logs.iter().filter_map(EventLog::last_record_ns).max();
        let unsettled = vec![VecDeque::new(); logs.len()];
        self.restart = Some(Restart { spool, unsettled, last_record_ns, held, probes });
    }

    /// Takes the next probe, and blocks while the file system is frozen or its device hangs. The caller then syncs the
    /// streams, which may be on other disks.
    pub(super) fn begin_probe(&self) -> Option<Sender<()>> {
        let probe = self.restart.as_ref()?.probes.try_recv().ok()?;
        // An error is a response too.
        let _ = File::open(self.directory.path().join("lock"))
            .and_then(|file| file.set_modified(SystemTime::now()).and_then(|()| file.sync_all()));
        Some(probe)
    }

    /// Appends inherited records, and returns their number. Returns `None` once there are no more.
    pub(super) fn receive_inherited(&mut self) -> Option<usize> {
        let Restart { spool, unsettled, last_record_ns, .. } = self.restart.as_mut()?;
        let before = spool.inherited_count();
        if !spool.is_readable() {
            return (before > 0).then_some(0);
        }
        let lost = spool.take(|record| {
            let stream = self.streams.of_topic(topic_of(record.frame));
            let log = &mut self.streams.logs_mut()[stream];
            if Some(record.time_ns) <= *last_record_ns && log.contains(record) {
                self.counters.add(Counter::processed(record.class), 1);
                return true;
            }
            match log.append(&record.to_record()) {
                Ok(offset) => unsettled[stream].push_back((offset, record.class)),
                Err(Refused::TooLarge) => self.counters.add(Counter::lost(LostReason::LogRefused), 1),
                Err(Refused::Full) => return false,
            }
            true
        });
        self.counters.add(Counter::lost(LostReason::LogDisk), lost);
        Some((before - spool.inherited_count()) as usize)
    }

    /// Counts the inherited records that have become durable, or have just been discarded. Returns their number.
    pub(super) fn settle_inherited(&mut self) -> usize {
        let Some(restart) = &mut self.restart else { return 0 };
        // Relaxed: only this thread writes the gauge.
        let before = restart.held.load(Ordering::Relaxed);
        if before == 0 {
            return 0;
        }
        let is_spooled = restart.spool.is_spooling();
        let discarded = if is_spooled { Counter::EVENTS_HANDED_OVER } else { Counter::lost(LostReason::LogDisk) };
        for (unsettled, log) in restart.unsettled.iter_mut().zip(self.streams.logs()) {
            while let Some((_, class)) = unsettled.pop_front_if(|(offset, _)| *offset < log.durable_offset()) {
                self.counters.add(Counter::processed(class), 1);
            }
            if log.pending_bytes() == 0 {
                self.counters.add(discarded, std::mem::take(unsettled).len() as u64);
            }
        }
        self.counters.flush();
        if self.health.contains(&Health::GivenUp) {
            restart.spool.set_unstored();
        }
        if restart.held_count() == 0 && !self.health.iter().any(|it| matches!(it, Health::GivenUp | Health::Spooled)) {
            restart.spool.remove_saved();
        }
        restart.spool.set_inheriting(restart.held_count() > 0);
        // Release: pairs with the Acquire load by the ledger's reader.
        restart.held.store(restart.held_count(), Ordering::Release);
        (before - restart.held_count()) as usize
    }

    /// Saves the spool if no process will inherit it.
    pub(super) fn save_spool(&mut self) {
        let spool = self.restart.as_mut().map(|restart| &mut restart.spool);
        spool.filter(|spool| spool.is_stopping()).into_iter().for_each(Spool::save_to_disk);
    }

    /// Moves the records of failing streams to the spool, and returns their number. Returns `None` unless the engine
    /// is stopping or restarting.
    pub(super) fn spool_failing(&mut self) -> Option<usize> {
        let spool = self.restart.as_mut().map(|restart| &mut restart.spool).filter(|spool| spool.is_spooling())?;
        let mut count = 0;
        for (index, (log, health)) in self.streams.logs_mut().iter_mut().zip(&mut self.health).enumerate() {
            if *health != Health::Spooled && log.fails_again(self.now) {
                *health = Health::Spooled;
                spool.set_unstored();
                tracing::warn!(
                    target: LOG_TARGET, stream = %log.stream(),
                    "the event log cannot be written; handing its waiting events over to the next run"
                );
            }
            if *health != Health::Spooled || log.pending_bytes() == 0 || !spool.has_capacity() {
                continue;
            }
            let awaited: HashSet<u64> = self.sources.iter().flat_map(|source| source.awaited_offsets(index)).collect();
            let (mut printer, mut printed) = (FramePrinter::default(), Vec::new());
            for records in log.unwritten() {
                printed.clear();
                for record in encoded_records(records) {
                    (0..record_count(record)).for_each(|index| printer.push_record(record, index, &mut printed));
                }
                spool.push(records_in(&printed).filter(|record| !awaited.contains(&record.offset)));
            }
            count += log.discard_unwritten() as usize;
            for source in &mut self.sources {
                source.feed.progress.set_spooled();
                source.abandon(index, log.durable_offset());
            }
        }
        Some(count)
    }
}
