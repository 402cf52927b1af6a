//! Builds the workers, and the rings that lead to them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_collect::senders::Loss;
use eventstream_config::Config;
use eventstream_core::acks::{AckSender, AckStatus};
use eventstream_core::counters::Counter;
use eventstream_core::dedup::Claimer;
use eventstream_core::frame::Class;
use eventstream_core::memory::{Event, FramePool};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_dispatch::trace::{Marker, Probe};
use eventstream_dispatch::{Link, LinkSpec, SpillPool};
use eventstream_ingest::inputs::InputCell;
use eventstream_storage::{LogProducer, StreamAnswers, is_logged};
use eventstream_worker::{
    Handlers, Output, RetryPolicy, RetryQueue, Windows, WindowsSpec, Worker, WorkerGauges, WorkerSpec,
};

use super::broadcast::Buffers;
use super::cluster::Clustering;
use super::dispatchers::dropped_events;
use super::logging::Logging;
use super::observe::Edge;
use super::subscriptions::Subscribing;
use super::topics::claiming;
use super::{Assembly, Context, PlacedAgent};
use crate::topology::Role;

pub(super) struct WorkerParts<'a, 'c> {
    pub agents: Vec<(&'c PlacedAgent, Class, AckSender)>,
    pub claimer: Option<Claimer>,
    pub inputs: &'a Arc<InputCell>,
    pub log: Option<&'a mut Logging>,
    pub subscribing: Option<&'a mut Subscribing>,
    pub clustering: Option<&'a mut Clustering>,
    pub buffers: &'a mut Buffers,
}

/// Builds the workers. Returns each dispatcher's links to them.
pub(super) fn build(
    context: &Context<'_>,
    assembly: &mut Assembly,
    parts: WorkerParts<'_, '_>,
    handlers: &mut dyn Handlers,
) -> Vec<Vec<Link>> {
    let WorkerParts { agents, claimer, inputs, mut log, mut subscribing, mut clustering, buffers } = parts;
    let (config, clock) = (context.config, &context.run.clock);
    let claiming = claiming(config);
    let dispatchers = context.agents(|role| role == Role::Dispatcher);
    let mut links: Vec<Vec<Link>> = dispatchers.iter().map(|_| Vec::new()).collect();
    let is_paced = handlers.are_custom() && !config.control.burst.is_zero();
    for (agent, class, acks) in agents {
        let mut log = log.as_deref_mut().filter(|_| is_logged(class));
        let feed = log.as_mut().map(|log| log.feed(context, agent, class));
        let (mut rings, mut marks) = (Vec::new(), Vec::new());
        for (dispatcher, links) in dispatchers.iter().zip(&mut links).filter(|(from, _)| context.has_link(from, agent))
        {
            let (name, waker) = (format!("{} -> {}", dispatcher.name, agent.name), agent.waker_for(dispatcher));
            let (spec, ring) = ring(config, assembly, name, class, waker, feed.as_ref().map(LogProducer::waits));
            let marker = |_| Marker::new(clock.clone(), config.tracing.events_per_s);
            let (marker, mark_ring) = config.tracing.endpoint.as_ref().map(marker).unzip();
            let link = Link::new(spec, &assembly.frames).paced(is_paced).with_marker(marker);
            links.push(link.with_feed(feed.as_ref().map(LogProducer::progress)));
            rings.push(ring);
            marks.extend(mark_ring);
        }
        let (probe, traces) = (!marks.is_empty()).then(|| Probe::new(class, clock.clone(), marks)).unzip();
        assembly.traces.extend(traces);
        let output = match feed {
            Some(feed) => {
                let clustering = clustering.as_deref_mut().filter(|_| handlers.are_custom());
                Output::log(feed).with_other_feed(clustering.map(|cluster| cluster.feed(context, agent, class)))
            }
            None => Output::live(subscribing.as_mut().map(|subscribing| subscribing.outlet(context, agent, class))),
        };
        let spools = is_logged(class).then(|| assembly.observers.spools.control.clone());
        let worker = Worker::new(WorkerSpec {
            name: agent.name.clone(),
            class,
            rings,
            frames: assembly.frames.clone(),
            dead_letters: assembly.letter_sender(context, agent),
            acks,
            claimer: claimer.clone().filter(|_| claiming[class as usize]),
            // The plan has these pools only for the workers that need them.
            retries: assembly.pool(&format!("{} retry", agent.name)).ok().map(|pool| retry_queue(config, pool)),
            windows: assembly.pool(&format!("{} windows", agent.name)).ok().map(|pool| windows(context, pool)),
            output: output.with_broadcast(buffers.next_rings(), clock),
            done: log.as_ref().map_or(AckStatus::PROCESSED, |log| log.done),
            clock: clock.clone(),
            state: context.run.state.clone(),
        })
        .with_streams(log.map(|_| StreamAnswers::new(&config.storage)), spools)
        .with_probe(probe)
        .with_duplicate_senders(dropped_events(inputs, Loss::Duplicate))
        .with_unhandled(assembly.observers.spools.unhandled.clone());
        let WorkerGauges { held, lag_ns, busy_ns } = worker.gauges();
        let observers = &mut assembly.observers;
        observers.blocks.push(worker.counters().block());
        observers.held.push(held.clone());
        let counters = worker.counters().block();
        // Acquire: pairs with the worker's Release store.
        observers
            .worker_counts
            .push(Box::new(move || (counters.get(Counter::taken(class)), held.load(Ordering::Acquire))));
        observers.lags.push(lag_ns);
        observers.workers.push((agent.name.clone(), busy_ns));
        observers.spans.extend(worker.spans());
        observers.socket_spans.push(worker.socket_span());
        assembly.add(agent, handlers.attach(worker, agent.index));
    }
    links
}

/// Creates a ring that a dispatcher fills. `waits` is set while the consumer is blocked on a log.
pub(super) fn ring(
    config: &Config,
    assembly: &mut Assembly,
    name: String,
    class: Class,
    waker: Option<Waker>,
    waits: Option<Arc<AtomicBool>>,
) -> (LinkSpec, spsc::Consumer<Event>) {
    let depth = u64::from(config.queues.spsc_depth);
    let (producer, consumer) = spsc::ring(depth as usize);
    assembly.observers.ring(Edge::Worker(class), name, depth, producer.depth()).waits = waits.clone();
    let reserved = if config.tcp.enabled { depth / 2 } else { 0 };
    // Critical events are rare, so this reserve covers a burst. After that, the worker drains them faster than they
    // arrive.
    let reserved_critical = (depth - reserved) / 8;
    let stall_ns = config.workers.stall.as_nanos() as Nanos;
    (LinkSpec { producer, class, reserved, reserved_critical, stall_ns, waker, waits }, consumer)
}

fn retry_policy(Config { retry, .. }: &Config) -> RetryPolicy {
    RetryPolicy {
        max_attempts: retry.max_attempts,
        backoff_initial_ns: retry.backoff_initial.as_nanos() as Nanos,
        backoff_max_ns: retry.backoff_max.as_nanos() as Nanos,
    }
}

pub(super) fn retry_queue(config: &Config, pool: FramePool) -> RetryQueue {
    RetryQueue::new(retry_policy(config), config.retry.queue_depth as usize, SpillPool::new(pool))
}

fn windows(context: &Context<'_>, pool: FramePool) -> Windows {
    let memory = &context.config.batch.memory;
    Windows::new(WindowsSpec {
        spill: SpillPool::new(pool),
        events: memory.events() as usize,
        windows: memory.windows as usize,
        profiles: context.topics.windows().clone(),
        retry: retry_policy(context.config),
    })
}
