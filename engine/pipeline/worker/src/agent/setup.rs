//! Builds a worker, and hands out its gauges.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use eventstream_core::acks::{AckSender, AckStatus};
use eventstream_core::dead_letter::DeadLetterSender;
use eventstream_core::dedup::Claimer;
use eventstream_core::frame::{Class, Limits};
use eventstream_core::memory::{Event, Frames, Releaser};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::StateCell;
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_dispatch::trace::Probe;
use eventstream_metrics::{Counter, CounterBlock, Counters, Spans};
use eventstream_storage::{SpoolControl, StreamAnswers, TopicFilter};

use super::{Burst, Caller, Outcomes, Pace, Padded, Passing, RetryQueue, RetryTimes, Waits, Windows, Worker};
use crate::acks::Acks;
use crate::burst::BURST;
use crate::context::{Outbox, Replication};
use crate::output::{Leadership, LoggedTopics, Output, OutputKind, Streams, UnstoredEmits};
use crate::{CountingHandler, Handler, HandlerStatus};

/// Maximum size of an application's bursts on replicated topics, and so of the number of calls after a node has stopped
/// leading.
const REPLICATED_BURST: usize = 32;

/// The inputs for constructing a [`Worker`].
pub struct WorkerSpec {
    pub name: String,
    pub class: Class,
    /// Input rings, one per dispatcher.
    pub rings: Vec<spsc::Consumer<Event>>,
    pub frames: Frames,
    pub dead_letters: DeadLetterSender,
    pub acks: AckSender,
    /// The handle for claiming ids in the deduplication table. `None` if none of this worker's events can be
    /// deduplicated.
    pub claimer: Option<Claimer>,
    /// The retry queue. `None` for the realtime class, which does not retry.
    pub retries: Option<RetryQueue>,
    /// Window storage. `None` if no topic uses windows.
    pub windows: Option<Windows>,
    pub output: Output,
    /// The ack status of a successful event, which is used to acknowledge its duplicates.
    pub done: AckStatus,
    pub clock: Clock,
    pub state: StateCell,
}

/// The settings that only an application's handlers need.
#[derive(Clone)]
pub struct Application {
    pub limits: Limits,
    /// The topics of each named stream.
    pub streams: Vec<Vec<TopicFilter>>,
    pub replicated: Vec<TopicFilter>,
    /// `None` if the engine has no log.
    pub logged: Option<LoggedTopics>,
    /// The address at which the engine accepts publishers.
    pub address: Option<SocketAddr>,
    /// Whether the engine has completed its startup. Until then, it may still pause, or stop without a drain.
    pub is_serving: Arc<AtomicBool>,
}

/// Lets the control thread measure how quickly a queue of events is handled.
pub struct QueueGauge {
    pub name: String,
    pub waiting: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Counts the events that have left the queue.
    pub counter: (Arc<CounterBlock>, Counter),
}

impl QueueGauge {
    pub fn completed(&self) -> u64 {
        self.counter.0.get(self.counter.1)
    }
}

/// The gauges that a worker writes and the control thread reads.
#[derive(Clone, Default)]
pub struct WorkerGauges {
    /// Number of events in a window, or waiting for a retry, for an earlier event's retry, or for the event log.
    pub held: Arc<AtomicU64>,
    /// Queueing delay of the most recent burst. Zero when idle.
    pub lag_ns: Arc<AtomicU64>,
    /// Total time spent processing events, including time in the handler.
    pub busy_ns: Arc<AtomicU64>,
}

impl WorkerGauges {
    pub(super) fn add_busy(&self, spent: Nanos) {
        // A load and a store are sufficient, because only the worker's thread writes the value.
        self.busy_ns.store(self.busy_ns.load(Ordering::Relaxed) + spent, Ordering::Relaxed);
    }
}

impl Worker {
    /// Returns a worker with the built-in handler.
    pub fn new(spec: WorkerSpec) -> Self {
        let WorkerSpec { class, frames, claimer, retries, windows, .. } = spec;
        let acks = Acks::new(spec.acks, claimer.is_some(), spec.done);
        let outbox = Outbox::closed().into();
        Self {
            name: spec.name,
            handler: Box::new(Padded(CountingHandler::default())),
            rings: spec.rings,
            state: spec.state,
            pace: Pace::new(BURST),
            burst: Burst::new(),
            caller: Caller { frames: frames.clone(), class, can_retry: retries.is_some(), outbox, printer: None },
            output: spec.output,
            outcomes: Outcomes { class, counters: Counters::default(), claimer, acks, duplicates: None },
            releaser: Releaser::new(frames.clone()),
            dead_letters: spec.dead_letters,
            passing: None,
            application: None,
            tick_ns: Nanos::MAX,
            tick_interval: Some(super::ticking::FALLBACK_INTERVAL),
            is_finished: false,
            status: Arc::default(),
            retry_times: Arc::new(RetryTimes { has_windows: windows.is_some().into(), ..RetryTimes::default() }),
            gauges: WorkerGauges::default(),
            waits: Waits::new(&spec.clock),
            probe: None,
            clock: spec.clock,
            frames,
            retries,
            windows,
        }
    }

    /// Replaces the handler with one that `make` creates for the worker's class.
    pub fn with_handler<H: Handler + 'static>(mut self, make: impl FnOnce(Class) -> H) -> Self {
        let handler = make(self.outcomes.class);
        let reads_fields = self.status.call(|| handler.reads_fields());
        let wants_last_tick = self.status.call(|| handler.wants_last_tick());
        let panic_count = u64::from(reads_fields.is_none()) + u64::from(wants_last_tick.is_none());
        self.outcomes.counters.add(Counter::HANDLER_PANICS, panic_count);
        // After a panic, these choices lose nothing.
        self.status.reads_fields.store(reads_fields.unwrap_or(false), Ordering::Relaxed);
        self.status.wants_last_tick.store(wants_last_tick.unwrap_or(true), Ordering::Relaxed);
        Self { handler: Box::new(Padded(handler)), ..self }
    }

    /// Acknowledges duplicates according to their stream's `answers`, and not while their originals may be in one of a
    /// restart's `spools`.
    pub fn with_streams(mut self, answers: Option<StreamAnswers>, spools: Option<Arc<SpoolControl>>) -> Self {
        self.outcomes.acks.answers = answers;
        self.outcomes.acks.spools = spools;
        self
    }

    /// Counts each sender's duplicates in `senders`.
    pub fn with_duplicate_senders(mut self, senders: Box<eventstream_dispatch::DroppedEvents>) -> Self {
        self.outcomes.duplicates = self.outcomes.claimer.is_some().then_some(senders);
        self
    }

    /// Lets a restart pass the waiting events to the next run.
    pub fn with_unhandled(self, events: Option<Arc<eventstream_dispatch::UnhandledEvents>>) -> Self {
        Self { passing: events.map(Passing::new), ..self }
    }

    /// Sets the probe that traces the events marked by dispatchers.
    pub fn with_probe(self, probe: Option<Probe>) -> Self {
        Self { probe: probe.map(Box::new), ..self }
    }

    /// Prepares the worker for an application's handler, which may emit and publish.
    pub fn for_application(mut self, application: &Application) -> Self {
        let frame_bytes = application.limits.frame_bytes as usize;
        let streams = Streams { named: application.streams.clone(), replicated: application.replicated.clone() };
        let mut replication = None;
        match &mut self.output.kind {
            OutputKind::Live { unstored, .. } => *unstored = application.logged.clone().map(UnstoredEmits::new),
            OutputKind::Log(log) => log.allow_emitting(frame_bytes, streams),
            OutputKind::Replicated(log, Leadership { is_upgraded, .. }) => {
                replication =
                    Some(Replication { topics: streams.replicated.clone(), is_upgraded: is_upgraded.clone() });
                log.allow_emitting(frame_bytes, streams);
                self.pace = Pace::new(REPLICATED_BURST);
            }
        }
        self.caller.outbox = Outbox::new(self.outcomes.class, application.limits, replication).into();
        self.caller.printer = Some(Default::default());
        Self { application: Some(Box::new(application.clone())), ..self }
    }

    pub fn counters(&self) -> &Counters {
        &self.outcomes.counters
    }

    /// Returns the histograms of how long events waited before their burst started.
    pub fn spans(&self) -> Spans {
        self.waits.spans()
    }

    /// Returns the histogram of `socket_to_handler`.
    pub fn socket_span(&self) -> eventstream_metrics::Histogram {
        self.waits.socket_to_handler.clone()
    }

    pub fn gauges(&self) -> WorkerGauges {
        self.gauges.clone()
    }

    pub fn queue_gauge(&self) -> QueueGauge {
        let depths: Vec<_> = self.rings.iter().map(spsc::Consumer::depth).collect();
        QueueGauge {
            name: format!("the worker {}", self.name),
            waiting: Box::new(move || depths.iter().map(spsc::Depth::item_count).sum()),
            counter: (self.outcomes.counters.block(), Counter::taken(self.outcomes.class)),
        }
    }

    /// Returns the worker's name, and the state of its handler.
    pub fn status(&self) -> (String, Arc<HandlerStatus>) {
        (self.name.clone(), self.status.clone())
    }

    pub fn retry_times(&self) -> Arc<RetryTimes> {
        self.retry_times.clone()
    }
}
