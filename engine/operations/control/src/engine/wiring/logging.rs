//! Opens the event log and the on-disk dead letter queues before the engine receives events, and builds the agents that
//! write them.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::SystemTime;

use eventstream_config::storage_options::letter_options;
use eventstream_config::{Compression, FsyncPolicy};
use eventstream_core::acks::AckStatus;
use eventstream_core::frame::{Class, Priority, Transport};
use eventstream_core::runtime::DrainStatus;
use eventstream_core::runtime::agent::Agent;
use eventstream_core::runtime::clock::unix_now;
use eventstream_core::runtime::waker::Waker;
use eventstream_metrics::Span;
use eventstream_storage::directory::{DataDirectory, LastEnd, Owner};
use eventstream_storage::disk::Disk;
use eventstream_storage::format::{Contents, LetterQueue};
use eventstream_storage::letters::Letters;
use eventstream_storage::log::{EventLog, Item, Recovery, View};
use eventstream_storage::{
    ConsumerLetterReceiver, ConsumerLetters, LetterAgent, LetterAgentSpec, LetterControl, LogConsumer, LogProducer,
    LogReaders, LogWriter, LogWriterSpec, Queues, ReplaySource, Replays, Spool, StorageError, Streams,
    consumer_letters, disk, feed, letter_control,
};
use eventstream_subscribe::durable::Store;

use super::acks::LetterAcks;
use super::cluster::Clustering;
use super::dead_letters::omit_payloads;
use super::dispatchers::QueueEnd;
use super::{Assembly, Context, PlacedAgent, disk_space, linger, maintenance, spools};
use crate::engine::EngineError;
use crate::topology::REPLAY;

const LOG_TARGET: &str = "eventstream::engine::logging";

/// The open event log and dead letter queues, and the links to their writers.
pub(super) struct Logging {
    pub streams: Streams,
    /// Streams that exist on disk but are no longer configured.
    pub former: Vec<Arc<View>>,
    pub failed: Letters,
    shed: Letters,
    disk: Arc<dyn Disk>,
    directory: Arc<DataDirectory>,
    /// The previous run's id, if the data directory shows that it crashed or that it made a backup.
    pub crashed_run: Option<String>,
    /// The time of the previous run's graceful shutdown.
    pub stopped_at: Option<SystemTime>,
    /// The ack status of logged events. If streams have different fsync policies, this is the weaker status.
    pub done: AckStatus,
    waker: Waker,
    inlets: Vec<LogConsumer>,
    linger_start: Arc<AtomicU64>,
    /// Receives the events that a consumer group failed to process.
    consumers: Option<ConsumerLetterReceiver>,
}

impl From<StorageError> for EngineError {
    fn from(error: StorageError) -> Self {
        Self(error.to_string())
    }
}

impl Logging {
    /// Locks the configured data directory and reads the log ID, which is sent to clients.
    pub fn lock(context: &Context<'_>) -> Result<Option<(DataDirectory, Option<String>)>, EngineError> {
        let Some(path) = &context.config.storage.directory else { return Ok(None) };
        let mut directory = DataDirectory::lock_or_make(path, Owner::this("the engine", &*context.run.id))?;
        match directory.pin() {
            Ok(pinned) => drop(context.run.pinned_directory.set(pinned)),
            Err(error) => tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot reach storage.directory through /proc/self/fd, so a disk that is mounted over it can get this \
                 log's segments; mount /proc"
            ),
        }
        eventstream_storage::losses::record_lost_files(&directory)?;
        disk_space::retain_if_low(context.config, &directory)?;
        let runs = eventstream_storage::run_loader::for_engine(&directory).inspect_err(|error| {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "the event log has no identity (log ID); `eventstream-gateway` cannot bridge this log until \
                 you fix the cause and restart the engine"
            );
        });
        let log_id = runs.ok().map(|runs| runs.identity().to_owned());
        Ok(Some((directory, log_id)))
    }

    /// Opens the event log and the dead letter queues in the data directory, and recovers them after a crash.
    pub fn open(
        context: &Context<'_>,
        directory: Arc<DataDirectory>,
        clustering: Option<&Clustering>,
    ) -> Result<Self, EngineError> {
        let storage = &context.config.storage;
        let disk = directory.watch_syncs(disk::for_process().map_err(EngineError)?);
        let run_written_at = directory.path().join("run").metadata().and_then(|file| file.modified()).ok();
        super::cluster::check_stream_names(context.config, &directory)?;
        let (last, mut crashed_run) = (directory.begin_run()?, None);
        if let LastEnd::Unclean { run_id } = &last {
            if run_id != eventstream_storage::backup::RUN_ID {
                tracing::warn!(
                    target: LOG_TARGET, run = %run_id,
                    "the last run did not shut down cleanly; checking the event log"
                );
            }
            crashed_run = Some(run_id.clone());
        }
        let (mut streams, recoveries) =
            Streams::open(&disk, &directory, context.config.local_specs(), last.is_crash())?;
        let names = streams.logs().iter().map(|log| log.view().stream.clone());
        names.zip(&recoveries).for_each(|(stream, recovery)| log_recovery(&stream, recovery));
        clustering.map_or(Ok(()), |cluster| cluster.open_streams(context.config, &disk, &directory, &mut streams))?;
        streams.open_former(&disk, &directory);
        let former = streams.former(&disk, &directory).unwrap_or_else(|error| {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot read a stream that is no longer configured; its events stay on disk"
            );
            Vec::new()
        });
        former.iter().filter(|view| view.earliest() != view.end()).for_each(|view| warn_about_removed_stream(view));
        directory.begin_streams(streams.logs().iter().map(EventLog::view).chain(former.iter().cloned()))?;
        let letters = |queue, bytes| {
            let options = letter_options(context.config, bytes, last.is_crash());
            let (letters, recovery) = Letters::open(disk.clone(), &directory.letters(queue), queue, &options)?;
            log_letters_recovery(queue, &letters, &recovery);
            Ok::<_, StorageError>(letters)
        };
        let mut failed = letters(LetterQueue::Failed, context.config.dlq.failed_disk_bytes)?;
        let mut shed = letters(LetterQueue::Shed, context.config.dlq.shed_disk_bytes)?;
        if last.is_crash() {
            let removed = remove_replayed(&streams, &mut Queues { failed: &mut failed, shed: &mut shed })?;
            tracing::info!(target: LOG_TARGET, removed, "removed dead letters that had already been replayed");
        }
        let stream_bytes =
            streams.logs().iter().map(|log| log.view().segments().iter().map(|it| it.end()).sum::<u64>());
        disk_space::warn_if_disk_is_too_small(context.config, Some(stream_bytes.sum()));
        let never = storage.policies().any(|(_, policy)| policy.fsync == FsyncPolicy::Never);
        Ok(Self {
            streams,
            former,
            failed,
            shed,
            disk,
            directory,
            crashed_run,
            stopped_at: run_written_at.filter(|_| !last.is_crash()),
            done: if never { AckStatus::WRITTEN } else { AckStatus::DURABLE },
            waker: context.log_runner.waker.clone(),
            inlets: Vec::new(),
            linger_start: Arc::default(),
            consumers: None,
        })
    }

    /// Creates the link on which `worker` passes events to the log.
    pub fn feed(&mut self, context: &Context<'_>, worker: &PlacedAgent, class: Class) -> LogProducer {
        let config = context.config;
        self.feed_waking(context, worker.waker(), class)
            .with_linger(linger::length_ns(&config.storage, worker.coalescing_ns))
            .with_long_linger(
                linger::long_length_ns(&config.storage, worker.coalescing_ns),
                context.follower_count.clone(),
            )
            .with_linger_start(self.linger_start.clone())
            .with_linger_deadline(worker.linger_deadline.clone())
    }

    /// Creates a link that passes events on without delay.
    pub fn feed_waking(&mut self, context: &Context<'_>, worker: Waker, class: Class) -> LogProducer {
        let frame_bytes = context.config.limits.frame_bytes as usize;
        let (producer, inlet) = feed(class, frame_bytes, Some(self.waker.clone()), Some(worker));
        self.inlets.push(inlet);
        producer
    }

    pub fn directory(&self) -> Arc<DataDirectory> {
        self.directory.clone()
    }

    /// Opens the saved positions of durable subscriptions.
    pub fn saved_positions(&self) -> Result<Store, EngineError> {
        let path = self.directory.subscriptions();
        Ok(Store::open(self.disk.clone(), &path, Some(self.directory.clone()))?)
    }

    /// Returns the streams that subscribers can read.
    pub fn readable(&self) -> eventstream_subscribe::Streams {
        let views = self.streams.logs().iter().map(EventLog::view);
        eventstream_subscribe::Streams::new(views)
            .with_topics(self.streams.filters().to_vec())
            .with_former(self.former.clone())
    }

    /// Creates the channel for dead-lettering events that a consumer group failed to process. `sender` is the waker of
    /// the delivery agent, which sends on this channel.
    pub fn consumer_letters(&mut self, sender: Waker) -> ConsumerLetters {
        let (letters, inlet) = consumer_letters(self.waker.clone(), sender);
        self.consumers = Some(inlet);
        letters
    }

    /// Builds the agents of the log's thread, which may block. Also returns the handle for dead letter commands.
    /// Call this once all senders of dead letters exist. `readers` are woken when records become durable.
    pub fn into_writers(
        self,
        context: &Context<'_>,
        assembly: &mut Assembly,
        acks: LetterAcks,
        (dispatcher, queue): QueueEnd<'_>,
        readers: Option<LogReaders>,
        spools: Option<[Spool; 2]>,
    ) -> Result<(Vec<Box<dyn Agent>>, LetterControl), EngineError> {
        let other_views = [&self.former[..], &[self.failed.log().view(), self.shed.log().view()]].concat();
        let Self { mut streams, failed, shed, directory, inlets, waker, consumers, .. } = self;
        let replay = ReplaySource {
            pool: assembly.pool(REPLAY)?,
            queue,
            parser: context.parser(Transport::Udp, Priority::Critical),
            waker: dispatcher.waker(),
            acks: acks.replayed,
            wanted: acks.wanted,
            state: context.run.state.clone(),
        };
        let (observers, replay_drain) = (&mut assembly.observers, DrainStatus::default());
        observers.drains.push((REPLAY.to_owned(), replay_drain.clone()));
        let allow_blocks = |log: &mut EventLog| {
            if context.config.storage.compression != Compression::None {
                log.compress_floods();
            }
            log.view()
                .set_pool(context.run.plan.storage_threads(context.config), context.run.plan.control_cpus.clone());
        };
        streams.copies_mut().for_each(allow_blocks);
        for log in streams.logs_mut() {
            observers.spans.push((Span::LogSync, log.sync_took_ns()));
            allow_blocks(log);
            if let Err(error) = log.sync_beside(Some(waker.clone())) {
                let stream = log.stream();
                tracing::warn!(
                    target: LOG_TARGET, %stream, %error,
                    "cannot start a sync thread; event log writes will block during each sync"
                );
            }
        }
        let (replays, (control, commands)) = (Replays::default(), letter_control(waker.clone()));
        omit_payloads(&observers.omitted_payloads, &[context.config]);
        let [failed, shed] = [failed, shed].map(|queue| queue.omitting(observers.omitted_payloads.clone()));
        let mut letters = LetterAgent::new(LetterAgentSpec {
            links: std::mem::take(&mut assembly.letters.consumers),
            consumers,
            failed,
            shed,
            frames: assembly.frames.clone(),
            refusing: assembly.letters.refusing.clone(),
            claims: observers.dedup.clone(),
            acks: acks.sender,
            frame_bytes: context.config.limits.frame_bytes as usize,
            replay: Some((replay, replay_drain)),
            replays: replays.clone(),
            state: context.run.state.clone(),
            commands: Some(commands),
        })
        .with_troubles(observers.disk.clone());
        observers.retention.send(context.config.into());
        let maintenance =
            maintenance::start(context, &streams, other_views, &directory, observers.spools.control.clone())?;
        observers.maintenance = Some(maintenance.status());
        let mut log = LogWriter::new(LogWriterSpec {
            streams,
            directory,
            inlets,
            replays,
            state: context.run.state.clone(),
            clock: context.run.clock.clone(),
        })
        .with_readers(readers)
        .with_maintenance(maintenance)
        .with_retention(observers.retention.clone())
        .with_troubles(observers.disk.clone());
        if let Some(spools) = spools {
            spools::connect(spools, observers, &mut log, &mut letters, &waker);
        }
        observers.blocks.extend([letters.counters().block(), log.counters().block()]);
        observers.dead_letters = Some(letters.gauges());
        // The log must close last, because closing it marks the shutdown as clean.
        Ok((vec![Box::new(letters), Box::new(log)], control))
    }
}

/// Logs the result of opening a stream.
fn log_recovery(stream: &str, recovery: &Recovery) {
    let Recovery { clean, epoch, next_offset, findings } = recovery;
    if *clean {
        tracing::info!(target: LOG_TARGET, %stream, epoch, next_offset, "opened the event log");
    } else {
        tracing::warn!(
            target: LOG_TARGET, %stream, epoch, next_offset, %findings,
            "recovered the event log; starting a new epoch"
        );
    }
}

/// Warns about a stream that was renamed or removed from the configuration, because its records remain on disk.
fn warn_about_removed_stream(view: &View) {
    let (stream, records) = (&view.stream, view.end_offset() - view.earliest().offset);
    tracing::warn!(
        target: LOG_TARGET,
        %stream, records, folder = %eventstream_storage::pinned::shown(&view.directory).display(),
        "this stream is no longer listed in storage.streams; its records remain readable, and its last retention \
         limits apply if they are known"
    );
}

/// Logs the result of opening a dead letter queue.
fn log_letters_recovery(queue: LetterQueue, letters: &Letters, recovery: &Recovery) {
    let (queue, held) = (queue.as_str(), letters.held());
    if recovery.clean {
        tracing::info!(target: LOG_TARGET, %queue, held, "opened a dead letter queue");
    } else {
        tracing::warn!(
            target: LOG_TARGET, %queue, held, findings = %recovery.findings,
            "recovered a dead letter queue"
        );
    }
}

/// The largest backward clock step that is tolerated between storing a dead letter and replaying it.
const CLOCK_STEP_NS: u64 = 3_600_000_000_000;

/// Removes dead letters that are also in the event log or in the other queue. This happens if the engine crashes after
/// replaying a dead letter but before removing it. Returns the number removed.
fn remove_replayed(streams: &Streams, queues: &mut Queues<'_>) -> Result<u64, StorageError> {
    let (mut gone, mut oldest_ns) = (Vec::new(), u64::MAX);
    for queue in LetterQueue::ALL {
        gone.extend(queues.of(queue).replaced_in_other_queue()?);
        oldest_ns = oldest_ns.min(queues.of(queue).oldest_held_ns().unwrap_or(u64::MAX));
    }
    for log in streams.logs().iter().filter(|_| oldest_ns < u64::MAX) {
        let mut reader = log.view().reader_since(oldest_ns.saturating_sub(CLOCK_STEP_NS)).needing(Contents::REFERENCES);
        while let Some(item) = reader.read()? {
            if let Item::Record(record) = item {
                gone.extend(record.reference);
            }
        }
    }
    let mut count = 0;
    for was in gone {
        let letters = queues.of(was.queue);
        let mut removed = letters.remove(was.position(), true, unix_now());
        if removed.is_err() {
            letters.write(0)?;
            letters.sync(0)?;
            removed = letters.remove(was.position(), true, unix_now());
        }
        count += u64::from(removed == Ok(true));
    }
    Ok(count)
}
