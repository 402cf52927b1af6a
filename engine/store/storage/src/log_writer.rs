//! The log writer appends the events that workers have handled to the event log, makes them durable, and reports the
//! outcomes to the workers.
//!
//! - **Thread**: a runner shared with the dead letter agent. Both block on writes, and on the syncs of a light load.
//!   Otherwise, a background thread syncs. Events that arrive in the meantime share the next sync.
//! - **Syncs**: a stream is synced at once if a client waits for an ack, if many events are waiting, or in a drain.
//!   Otherwise it waits for its interval, which is short while it has a [`Follower`](crate::Follower).
//! - **In**: batches of records from each worker of a logged class, and in a cluster the events for its [`copies`].
//! - **Out**: records in the streams' segments, and an outcome for each worker's frames, in order.
//! - **Overload**: while a stream's buffer is full or its disk is failing, batches with records for that stream wait,
//!   which applies backpressure to their workers. The writer retries until the disk recovers. A stop or a [`restart`]
//!   instead hands the stream's events over to the next run.
//! - **Invariant**: each frame gets exactly one outcome, and success is reported only once its stream's fsync policy is
//!   satisfied.

mod copies;
mod restart;
mod source;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use eventstream_core::clock::{Clock, Nanos, UnixOffset};
use eventstream_core::counters::{Counter, Counters};
use eventstream_core::memory::{Paging, TrimTimer, off_data_path};
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle};
use eventstream_core::runtime::{State, StateCell};

use self::restart::Restart;
use self::source::{Destination, Source};
use super::directory::DataDirectory;
use super::disk_status::DiskTroubles;
use super::feed::{Batch, LogConsumer, Part};
use super::format::rows::record_count;
use super::format::{Prefix, Record, topic_of};
use super::log::{AppendClock, Appended, EventLog, Refused};
use super::log_readers::LogReaders;
use super::maintenance::Maintenance;
use super::replay::Replays;
use super::retainer::{Retainer, RetentionUpdates};
use super::streams::Streams;

const LOG_TARGET: &str = "eventstream::storage::log_writer";

/// Threshold for light load, in unsynced bytes of all streams. Up to this threshold, the writer syncs inline, because
/// using the sync thread would cost two extra wakeups. Under such a load, the workers can buffer events during a slow
/// sync.
const LIGHT_BYTES: usize = 256 << 10;
/// Time after which the writer checks on a background sync that nothing waits for. Under a steady load the next batch
/// arrives first, which saves a wakeup.
const SYNC_POLL_NS: Nanos = 10_000_000;

/// The write status of a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    Works,
    Fails,
    GivenUp,
    /// The stream failed during a stop or a restart, and its records go to the next run.
    Spooled,
}

/// The parts needed to construct a [`LogWriter`].
pub struct LogWriterSpec {
    pub streams: Streams,
    pub directory: Arc<DataDirectory>,
    /// One feed for each worker of a logged class.
    pub inlets: Vec<LogConsumer>,
    pub replays: Replays,
    pub state: StateCell,
    /// The clock by which the workers give the arrival of events.
    pub clock: Clock,
}

/// The agent that writes the event log.
pub struct LogWriter {
    /// Declared first, so that its threads stop before the data directory is unlocked.
    maintenance: Option<Maintenance>,
    sources: Vec<Source>,
    streams: Streams,
    directory: Arc<DataDirectory>,
    replays: Replays,
    counters: Counters,
    retainer: Retainer,
    /// `None` if memory is prefaulted, because unmapping a buffer would interrupt a spinning thread.
    trims: Option<TrimTimer>,
    now: Nanos,
    clock: AppendClock,
    /// Write status, indexed by stream.
    health: Vec<Health>,
    disk_errors: DiskTroubles,
    state: StateCell,
    readers: Option<LogReaders>,
    /// The longest time for which a worker delayed any record received in this duty cycle.
    lingered_ns: Nanos,
    /// Set while the end of a background sync would not wake the writer.
    sync_poll_at: Option<Nanos>,
    restart: Option<Restart>,
    /// The keys of the replicated streams whose failure has been reported.
    failing_copies: BTreeSet<String>,
    /// The keys of those that were created after startup, so that no reader knows them.
    unknown_copies: BTreeSet<String>,
    /// The first of these that has events.
    hidden_copy: Option<String>,
}

impl LogWriter {
    pub fn new(spec: LogWriterSpec) -> Self {
        let LogWriterSpec { streams, directory, inlets, replays, state, clock } = spec;
        Self {
            maintenance: None,
            sources: inlets.into_iter().map(|feed| Source::new(feed, streams.logs().len())).collect(),
            health: vec![Health::Works; streams.logs().len()],
            disk_errors: DiskTroubles::default(),
            retainer: Retainer::new(&streams, &directory),
            streams,
            directory,
            replays,
            state,
            counters: Counters::default(),
            trims: (Paging::current() == Paging::OnDemand).then(TrimTimer::default),
            now: 0,
            clock: AppendClock::new(UnixOffset::new(clock)),
            readers: None,
            lingered_ns: 0,
            sync_poll_at: None,
            restart: None,
            failing_copies: BTreeSet::new(),
            unknown_copies: BTreeSet::new(),
            hidden_copy: None,
        }
    }

    /// Sets the readers to wake up whenever new records are available.
    pub fn with_readers(self, readers: Option<LogReaders>) -> Self {
        for (log, readers) in self.streams.logs().iter().chain(self.streams.copies()).zip(readers.iter().cycle()) {
            log.view().set_readers(readers.clone());
        }
        Self { readers, ..self }
    }

    /// Reports disk failures to `disk_errors`.
    pub fn with_troubles(self, disk_errors: DiskTroubles) -> Self {
        Self { disk_errors, ..self }
    }

    /// Takes retention limits from `updates`.
    pub fn with_retention(mut self, updates: RetentionUpdates) -> Self {
        self.retainer.updates = updates;
        self
    }

    /// Takes ownership of the background threads, which must stop before the log is closed.
    pub fn with_maintenance(self, maintenance: Maintenance) -> Self {
        Self { maintenance: Some(maintenance), ..self }
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Appends incoming records until the buffers are full. Returns the number of records taken.
    fn receive(&mut self) -> usize {
        let mut count = 0;
        let Self { sources, streams, replays, lingered_ns, clock, .. } = self;
        let mut first_served = None;
        for (index, source) in sources.iter_mut().enumerate() {
            while let Some((mut batch, mut at)) =
                source.batch.take().or_else(|| source.feed.full.take().map(|batch| (batch, 0)))
            {
                clock.update();
                *lingered_ns = batch.lingered_ns.max(*lingered_ns);
                while let Some((stream, taken)) = append(streams, replays, (&mut batch, at), clock) {
                    let noted = match taken {
                        Ok(taken) => (Destination::Stream(stream), taken),
                        Err((Refused::TooLarge, bytes)) => {
                            let records = record_count(&batch.records()[at..at + bytes]) as u32;
                            (Destination::Refused, Appended { offset: 0, records, bytes })
                        }
                        Err((Refused::Full, _)) => break,
                    };
                    source.note(noted.0, &noted.1);
                    first_served.get_or_insert(index);
                    at += noted.1.bytes;
                    count += noted.1.records as usize;
                }
                if batch.part(at).is_some() {
                    source.batch = Some((batch, at));
                    break;
                }
                source.feed.give_back(batch);
            }
            source.feed.full.release();
            source.feed.empty.publish();
        }
        // While the buffers are full, the busy workers take turns at using the space that a write frees.
        if let Some(index) = first_served.filter(|_| sources.iter().any(|source| source.batch.is_some())) {
            sources.rotate_left(index + 1);
        }
        count
    }

    /// Writes appended records and syncs the streams that are due. Logs once when a stream fails, when its error
    /// changes, and when it recovers.
    fn flush(&mut self, has_new_records: bool) {
        let probe = self.begin_probe();
        let is_urgent = self.state.get() == State::Draining || self.sources.iter().any(Source::is_half_full);
        let lingered_ns = std::mem::take(&mut self.lingered_ns);
        let pending_bytes = || self.streams.logs().iter().map(EventLog::pending_bytes).sum::<usize>();
        let has_waiting_worker = self.sources.iter().any(Source::is_waiting);
        let is_light = (lingered_ns > 0 || has_waiting_worker) && pending_bytes() <= LIGHT_BYTES;
        let is_awaited = is_urgent || has_waiting_worker || self.readers.as_ref().is_some_and(LogReaders::are_active);
        if self.sync_poll_at.take_if(|at| has_new_records || is_awaited || *at <= self.now).is_some() {
            self.streams.logs().iter().for_each(|log| log.set_sync_wakeup(true));
        }
        for (index, (log, health)) in self.streams.logs_mut().iter_mut().zip(&mut self.health).enumerate() {
            if *health == Health::Spooled {
                continue;
            }
            let mut flushed = log.end_sync(self.now);
            flushed = flushed.and_then(|()| log.write(self.now));
            flushed = flushed.and_then(|()| log.close_segment_if_due(self.now));
            log.start_sync_interval_at(self.now.saturating_sub(lingered_ns));
            if is_urgent || self.sources.iter().any(|source| source.awaits_sync(index, log)) {
                log.expedite_sync(self.now);
            }
            let mut is_polled = false;
            // Also sync after a failure, because only a successful sync makes the log writable again.
            if flushed.is_ok() && log.due(self.now).is_some_and(|due| due <= self.now) {
                flushed = if is_light { log.sync(self.now) } else { log.begin_sync(self.now) };
                is_polled = lingered_ns > 0 && !is_light && !is_awaited;
            }
            if probe.is_some() {
                flushed = flushed.and_then(|()| log.sync(self.now));
            }
            if is_polled {
                log.set_sync_wakeup(false);
                self.sync_poll_at = Some(self.now + SYNC_POLL_NS);
            }
            let (stream, subject) = (log.stream(), || format!("event log {}", log.stream()));
            match flushed {
                Err(error) if *health != Health::GivenUp => {
                    *health = Health::Fails;
                    if self.disk_errors.failed(&subject(), &error) {
                        tracing::error!(
                            target: LOG_TARGET, %stream, %error,
                            "event log write failed; pausing logged event classes and retrying"
                        );
                    }
                }
                _ if *health != Health::Works && log.writable() => {
                    *health = Health::Works;
                    self.disk_errors.works(&subject());
                    tracing::info!(target: LOG_TARGET, %stream, "event log writes have recovered; \
                        resuming logged event classes");
                }
                _ => {}
            }
        }
    }

    /// Abandons the streams that cannot be written in a drain without a spool. Returns the number of lost frames.
    fn abandon_if_due(&mut self) -> usize {
        if self.state.get() == State::Draining { self.abandon_failing() } else { 0 }
    }

    #[cold]
    fn abandon_failing(&mut self) -> usize {
        let mut lost = 0;
        for (index, (log, health)) in self.streams.logs_mut().iter_mut().zip(&mut self.health).enumerate() {
            let given_up = log.abandon_unsynced(self.now);
            if given_up > 0 {
                let durable = log.durable_offset();
                self.sources.iter_mut().for_each(|source| source.abandon(index, durable));
                lost += given_up as usize;
            }
            if given_up > 0 && *health != Health::GivenUp {
                *health = Health::GivenUp;
                let stream = log.stream();
                tracing::error!(
                    target: LOG_TARGET, %stream,
                    "event log writes were still failing at the end of the drain; events that are not on disk are \
                     lost"
                );
            }
        }
        lost
    }

    /// Reports to the workers which of their frames have become durable. Returns the number of frames.
    fn settle(&mut self) -> usize {
        let count = self.sources.iter_mut().map(|source| source.settle(self.streams.logs())).sum();
        if count > 0
            && let Some(readers) = &self.readers
        {
            readers.wake();
        }
        count
    }

    fn next_due(&self) -> Option<Nanos> {
        let written = self.streams.logs().iter().zip(&self.health).filter(|(_, health)| **health != Health::Spooled);
        written.filter_map(|(log, _)| log.due(self.now)).min()
    }
}

/// The appended records, or the error and the size of the rejected record.
type AppendResult = Result<Appended, (Refused, usize)>;

/// Appends the records of `batch` from byte position `at` on, for as long as they belong to the same stream. Returns
/// the stream's index and the result, or `None` at the end of the batch.
fn append(
    streams: &mut Streams,
    replays: &Replays,
    (batch, at): (&mut Batch, usize),
    clock: &AppendClock,
) -> Option<(usize, AppendResult)> {
    match batch.part(at)? {
        Part::Records(records) => {
            let (stream, end) = streams.of_first(records);
            let first = Prefix::parse(records).map_or(records.len(), |prefix| prefix.bytes);
            let log = &mut streams.logs_mut()[stream];
            let whole = batch.buffer().filter(|buffer| buffer.len() == end);
            let adopted = whole.and_then(|buffer| log.adopt_unplaced(buffer, clock));
            let taken = adopted.map_or_else(|| log.append_unplaced(&batch.records()[at..at + end], clock), Ok);
            Some((stream, taken.map_err(|refused| (refused, first))))
        }
        Part::Replayed(record, bytes, number) => {
            let stream = streams.of_topic(topic_of(record.frame));
            let reference = replays.reference(number);
            let record =
                Record { reference, user: record.user, ..Record::event(clock.now_ns, record.class, record.frame) };
            let taken = streams.logs_mut()[stream].append(&record);
            let taken = taken.map(|offset| Appended { offset, records: 1, bytes });
            Some((stream, taken.map_err(|refused| (refused, bytes))))
        }
    }
}

impl Agent for LogWriter {
    fn name(&self) -> &str {
        "log"
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        self.now = cycle.now;
        // Opening and closing segments is allowed here, because this thread blocks on the disk anyway.
        off_data_path(|| {
            let copied = self.write_copies();
            let taken = self.receive_inherited().unwrap_or_else(|| self.receive());
            self.flush(taken > 0);
            let discarded = self.spool_failing().unwrap_or_else(|| self.abandon_if_due());
            let work = copied + taken + discarded + self.settle_inherited() + self.settle();
            self.retainer.follow_writes(self.streams.retained_logs(), &self.disk_errors, self.now);
            work
        })
    }

    fn housekeeping(&mut self, now: Nanos) {
        // The raft log gives back the space that its events use in the streams, which must not cost other events.
        self.retainer.awaits_space =
            self.streams.queue().is_some_and(|queue| queue.is_behind() && queue.fault().is_none());
        if self.retainer.tick(self.streams.retained_logs(), &self.directory, &self.disk_errors, now)
            && let Some(maintenance) = &self.maintenance
        {
            maintenance.set_retention_problems(&self.retainer.problems);
        }
        if self.trims.as_mut().is_some_and(|trims| trims.take_due(now)) {
            self.streams.retained_logs().iter_mut().for_each(EventLog::trim);
        }
        let counts = self.streams.retained_logs().iter().map(EventLog::counts);
        let sum = |of: fn(&super::log::LogCounts) -> u64| counts.clone().map(|counts| of(&counts)).sum();
        self.counters.set(Counter::LOG_RECORDS_APPENDED, sum(|counts| counts.records_appended));
        self.counters.set(Counter::LOG_BYTES_WRITTEN, sum(|counts| counts.bytes_written));
        self.counters.set(Counter::LOG_SYNCS, sum(|counts| counts.syncs));
        self.counters.set(Counter::LOG_FAILURES, sum(|counts| counts.failures));
        self.counters.set(Counter::LOG_SEGMENTS_BEGUN, sum(|counts| counts.segments_begun));
        self.counters.set(Counter::LOG_SEGMENTS_ABANDONED, sum(|counts| counts.segments_abandoned));
        self.counters.set(Counter::LOG_SEGMENTS_REMOVED, sum(|counts| counts.segments_removed));
        self.counters.flush();
    }

    fn blocking(&self) -> Blocking {
        let stuck = self.sources.iter().any(|source| source.batch.is_some());
        match self.next_due().into_iter().chain(self.sync_poll_at).chain(self.copies_retry_at()).min() {
            Some(due) => Blocking::Until(due),
            // Only a sync frees buffer space. If none is due, space is already available.
            None if stuck => Blocking::Forbidden,
            None => Blocking::Allowed,
        }
    }

    fn close(&mut self) {
        self.maintenance = None;
        self.save_spool();
        self.write_copies();
        self.retainer.close(self.streams.retained_logs(), &self.directory, self.now);
        // The raft log has the events that a failure leaves out.
        self.streams.copies_mut().for_each(|log| drop(log.close(self.now)));
        let mut is_clean = !self.replays.were_cut_short();
        for log in self.streams.logs_mut() {
            if let Err(error) = log.close(self.now) {
                is_clean = false;
                tracing::error!(
                    target: LOG_TARGET, %error,
                    "cannot close the event log cleanly; the next startup will check the whole log"
                );
            }
        }
        if is_clean && let Err(error) = self.directory.end_run() {
            tracing::error!(
                target: LOG_TARGET, %error,
                "cannot record a clean shutdown; the next startup will run crash recovery on the event log"
            );
        }
    }
}
