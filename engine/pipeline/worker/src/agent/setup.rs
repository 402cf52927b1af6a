//! Builds a worker, and hands out its gauges. None of this depends on the handler, which can be added last.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use eventstream_broadcast::writer::Writer;
use eventstream_core::acks::AckSender;
use eventstream_core::frame::{Class, Limits};
use eventstream_core::memory::Releaser;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::trace::Probe;
use eventstream_metrics::{Counter, CounterBlock, Counters, Spans};
use eventstream_storage::{StreamAnswers, TopicFilter};
use eventstream_subscribe::LiveProducer;

use super::broadcasting::Broadcaster;
use super::replicated::{self, Replicated};
use super::unstored::{LoggedTopics, UnstoredEmits};
use super::{Acks, Burst, Logged, Pace, RetryTimes, Waits, Worker, WorkerSpec};
use crate::burst::BURST;
use crate::context::{Outbox, Streams};
use crate::{Handler, HandlerStatus};

/// The settings that only an application's handlers need.
pub struct Application {
    pub limits: Limits,
    /// The topics of each named stream.
    pub streams: Vec<Vec<TopicFilter>>,
    pub replicated: Vec<TopicFilter>,
    /// `None` if the engine has no log.
    pub logged: Option<LoggedTopics>,
    /// The address at which the engine accepts publishers.
    pub address: Option<SocketAddr>,
    /// Whether the engine has completed its startup.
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

impl<H> Worker<H> {
    pub fn new(mut spec: WorkerSpec<H>) -> Self {
        let acks = std::mem::replace(&mut spec.acks, AckSender::none());
        Self {
            counters: Counters::default(),
            waits: Waits::new(&spec.clock),
            releaser: Releaser::new(spec.frames.clone()),
            burst: Burst::new(),
            pace: Pace::new(BURST),
            acks: Acks::new(acks, spec.claimer.is_some(), spec.done),
            logged: spec.log.take().map(Logged::new),
            outlet: None,
            broadcaster: None,
            probe: None,
            replicated: None,
            passing: None,
            outbox: Outbox::closed().into(),
            tick_ns: Nanos::MAX,
            tick_interval: Some(super::ticking::FALLBACK_INTERVAL),
            is_finished: false,
            status: Arc::default(),
            printer: None,
            unstored: None,
            retry_times: Arc::new(RetryTimes { has_windows: spec.windows.is_some().into(), ..RetryTimes::default() }),
            own_address: None,
            is_serving: Arc::new(AtomicBool::new(true)),
            held: Arc::default(),
            lag_ns: Arc::default(),
            busy_ns: Arc::default(),
            spec,
        }
    }

    /// Sets per-stream ack statuses, so that duplicates are acknowledged according to their stream's policy.
    pub fn with_answers(mut self, answers: Option<StreamAnswers>) -> Self {
        answers.into_iter().for_each(|answers| self.acks.set_answers(answers));
        self
    }

    /// Delays the acks of duplicates while their originals may be in a restart's spool.
    pub fn with_spools(mut self, spools: Option<Arc<eventstream_storage::SpoolControl>>) -> Self {
        self.acks.set_spools(spools);
        self
    }

    /// Lets a restart pass the waiting events to the next run.
    pub fn with_unhandled(self, events: Option<Arc<eventstream_dispatch::UnhandledEvents>>) -> Self {
        Self { passing: events.map(super::overdue::Passing::new), ..self }
    }

    /// Sets the outlet that offers successful events to live subscribers.
    pub fn with_outlet(self, outlet: Option<LiveProducer>) -> Self {
        Self { outlet, ..self }
    }

    /// Sets this worker's ring in each broadcast buffer, with the buffer's filter.
    pub fn with_broadcast(self, rings: Vec<(TopicFilter, Writer)>) -> Self {
        let broadcaster = (!rings.is_empty()).then(|| Box::new(Broadcaster::new(rings, &self.spec.clock)));
        Self { broadcaster, ..self }
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the histograms of how long events waited before their burst started.
    pub fn spans(&self) -> Spans {
        self.waits.spans()
    }

    /// Returns the histogram of `socket_to_handler`.
    pub fn socket_span(&self) -> eventstream_metrics::Histogram {
        self.waits.socket_to_handler.clone()
    }

    /// Returns the gauge that counts the events held by this worker. These are events in a window, and events waiting
    /// for a retry, for an earlier event's retry, or for the event log.
    pub fn held_gauge(&self) -> Arc<AtomicU64> {
        self.held.clone()
    }

    /// Returns the gauge of the most recent burst's queueing delay, which the control plane monitors.
    pub fn lag_gauge(&self) -> Arc<AtomicU64> {
        self.lag_ns.clone()
    }

    /// Returns the gauge of total processing time, including time in the handler.
    pub fn busy_gauge(&self) -> Arc<AtomicU64> {
        self.busy_ns.clone()
    }

    /// Marks this worker as writing to the cluster's replicated log.
    /// `ordinals` receives the ack ordinal of each record.
    pub fn replicated(
        mut self,
        ordinals: spsc::Producer<u32>,
        is_leading: Arc<AtomicBool>,
        retrying_count: Arc<AtomicU64>,
    ) -> Self {
        if let Some(logged) = &mut self.logged {
            logged.ordinals = Some(ordinals);
        }
        Self { replicated: Some(Replicated { is_leading, retrying_count, transfer_until_ns: None }), ..self }
    }

    /// Prepares the worker for an application's handler, which may emit and publish. Call this last.
    pub fn for_application(mut self, application: &Application) -> Self {
        let (limits, is_replicated) = (application.limits, self.replicated.is_some());
        let named = if self.logged.is_some() && !is_replicated { application.streams.clone() } else { Vec::new() };
        let streams = Some(Streams { named, replicated: application.replicated.clone(), is_replicated })
            .filter(|streams| streams.named.len() + streams.replicated.len() > 0);
        self.logged.iter_mut().for_each(|logged| logged.allow_emitting(limits.frame_bytes as usize));
        Self {
            outbox: Outbox::new(self.spec.class, limits, streams).into(),
            pace: Pace::new(if is_replicated { replicated::BURST_MAX } else { BURST }),
            printer: Some(Default::default()),
            unstored: application.logged.clone().filter(|_| self.logged.is_none()).map(UnstoredEmits::new),
            own_address: application.address,
            is_serving: application.is_serving.clone(),
            ..self
        }
    }

    pub fn queue_gauge(&self) -> QueueGauge {
        let depths: Vec<_> = self.spec.rings.iter().map(spsc::Consumer::depth).collect();
        QueueGauge {
            name: format!("the worker {}", self.spec.name),
            waiting: Box::new(move || depths.iter().map(spsc::Depth::item_count).sum()),
            counter: (self.counters.block(), Counter::taken(self.spec.class)),
        }
    }

    /// Returns the worker's name, and the state of its handler.
    pub fn status(&self) -> (String, Arc<HandlerStatus>) {
        (self.spec.name.clone(), self.status.clone())
    }

    pub fn retry_times(&self) -> Arc<RetryTimes> {
        self.retry_times.clone()
    }

    /// Sets the probe that traces the events marked by dispatchers.
    pub fn with_probe(self, probe: Option<Probe>) -> Self {
        Self { probe: probe.map(Box::new), ..self }
    }
}

impl Worker<()> {
    pub(crate) fn with_handler<H: Handler>(mut self, make: impl FnOnce(Class) -> H) -> Worker<H> {
        let spec = self.spec;
        let handler = make(spec.class);
        let reads_fields = self.status.call(|| handler.reads_fields());
        let wants_last_tick = self.status.call(|| handler.wants_last_tick());
        let panic_count = u64::from(reads_fields.is_none()) + u64::from(wants_last_tick.is_none());
        self.counters.add(eventstream_metrics::Counter::HANDLER_PANICS, panic_count);
        // After a panic, these choices lose nothing.
        self.status.reads_fields.store(reads_fields.unwrap_or(false), Ordering::Relaxed);
        self.status.wants_last_tick.store(wants_last_tick.unwrap_or(true), Ordering::Relaxed);
        Worker {
            spec: WorkerSpec {
                handler,
                name: spec.name,
                class: spec.class,
                rings: spec.rings,
                frames: spec.frames,
                dead_letters: spec.dead_letters,
                acks: spec.acks,
                claimer: spec.claimer,
                retries: spec.retries,
                windows: spec.windows,
                log: spec.log,
                done: spec.done,
                clock: spec.clock,
                state: spec.state,
            },
            counters: self.counters,
            waits: self.waits,
            releaser: self.releaser,
            burst: self.burst,
            pace: self.pace,
            acks: self.acks,
            logged: self.logged,
            outlet: self.outlet,
            broadcaster: self.broadcaster,
            probe: self.probe,
            replicated: self.replicated,
            passing: self.passing,
            outbox: self.outbox,
            tick_ns: self.tick_ns,
            tick_interval: self.tick_interval,
            is_finished: self.is_finished,
            status: self.status,
            printer: self.printer,
            unstored: self.unstored,
            retry_times: self.retry_times,
            own_address: self.own_address,
            is_serving: self.is_serving,
            held: self.held,
            lag_ns: self.lag_ns,
            busy_ns: self.busy_ns,
        }
    }
}
