//! Builds the pipeline for replicated topics, in three steps. The links are created first. The agents are built after
//! the rest of the engine, and the local cluster node is started last.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::TcpListener;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;

use eventstream_cluster::Directory;
use eventstream_cluster::bootstrap::{self, BootstrapOptions, FIRST_EPOCH};
use eventstream_cluster::driver::DriverOptions;
use eventstream_cluster::transport::{ForwardedEvents, PROTOCOL, PeerTls, UserSupport};
use eventstream_cluster::{CommittedIds, LogOptions, NodeOptions, read_identity};
use eventstream_config::{Config, DedupScope};
use eventstream_core::acks::{AckSender, AckStatus, AcksWanted};
use eventstream_core::dedup::Claimer;
use eventstream_core::frame::{Class, Priority, Transport};
use eventstream_core::memory::Event;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::RunnerHandle;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_dispatch::{Link, ReplicatedRoute, SpillPool};
use eventstream_metrics::Counter;
use eventstream_replication::{
    Admission, AdmissionSpec, ENTRY_BYTES_MIN, Forwarding, ForwardingSpec, IdScope, NAME, NodeLink, PipelineState,
    Proposer, ScopedRecords, Topics,
};
use eventstream_storage::format::event_bytes;
use eventstream_storage::log::View;
use eventstream_storage::{EventRecords, LogReaders, OUTSTANDING_MAX, ReplicatedView, TopicFilter, disk, feed};
use eventstream_worker::{Handlers, Output, QueueGauge, Worker, WorkerSpec};

use super::acks::ClusterAcks;
use super::cluster_address::listen_address;
use super::observe::Edge;
use super::{Assembly, Context, PlacedAgent, deduplication, workers};
use crate::engine::EngineError;
use crate::topology::{ADMISSION, CLUSTER_RETRY, FORWARDING, Role, cluster_spill};

const LOG_TARGET: &str = "eventstream::engine::cluster";

/// The name under which the worker for replicated topics appears in reports.
pub(super) const WORKER: &str = "replicated";
/// Capacity of the ring between admission and the worker, in events. Exceeds the size of the largest batch.
const RING_DEPTH: usize = 1 << 15;
/// Maximum number of events in flight in the worker and in raft.
pub(super) const IN_FLIGHT_MAX: u32 = 1 << 16;
/// Length of the election timeout, in ticks.
const ELECTION_TICKS: u32 = 50;
const HEARTBEAT_TICKS: usize = 10;
/// Size of the in-memory cache of committed entries, which serves followers that lag slightly.
const TAIL_BYTES: usize = 32 << 20;
const UNCOMMITTED_BYTES: usize = 64 << 20;
const MESSAGES_IN_FLIGHT: usize = 64;

/// Returns the index of the worker for replicated topics, which follows the other transactional ones.
pub(super) fn worker_index(context: &Context<'_>) -> usize {
    context.run.plan.count(Role::Worker(Class::Transactional))
}

/// The parts of the replication pipeline, held until the agents that own them are built.
pub(super) struct Clustering {
    pub topics: Topics,
    pub node: NodeLink,
    pub ids: Arc<CommittedIds>,
    /// The table in which the dispatchers follow the numbers of frames.
    pub gaps: Option<Claimer>,
    listener: TcpListener,
    tls: Option<PeerTls>,
    view: ReplicatedView,
    rings: Vec<spsc::Consumer<Event>>,
    waits: Arc<AtomicBool>,
}

/// The local cluster node. It outlives the engine's other threads, so that events in flight can still be replicated.
pub(crate) struct ClusterNode {
    /// No message is ever sent. Dropping this stops the node.
    stop_sender: Sender<()>,
    thread: JoinHandle<()>,
}

impl Clustering {
    /// Binds the cluster's listener and loads its TLS settings. Returns `None` if no topic is replicated.
    pub fn open(context: &Context<'_>) -> Result<Option<Self>, EngineError> {
        let config = context.config;
        let (Some(directory), true) = (context.run.directory_in_use(), config.cluster.is_on()) else { return Ok(None) };
        let address =
            listen_address(config, context.run.descriptors.inherited_address(eventstream_handover::Role::Cluster))?;
        let listener =
            context.run.descriptors.listen_alone(eventstream_handover::Role::Cluster, address).map_err(|error| {
                EngineError(format!("{}: cannot listen on {address}: {error}", config.places.of("cluster.listen")))
            })?;
        let disk = disk::for_process().map_err(EngineError)?;
        let node = NodeLink::default();
        let own_address = config.cluster.own_address().unwrap_or_default();
        let certificates = eventstream_replication::load_peers(&config.cluster.tls, own_address, &config.places)
            .map_err(EngineError)?;
        // Start anyway, because the node still serves its unreplicated topics, and a reload can fix the certificate.
        if let Some(rejection) = certificates.as_ref().and_then(|certificates| certificates.rejection.as_ref()) {
            tracing::warn!(target: LOG_TARGET, "{rejection}");
        }
        Ok(Some(Self {
            topics: Topics::new(&config.cluster.topics),
            listener,
            tls: certificates.map(|certificates| node.use_tls(certificates)),
            node,
            ids: CommittedIds::new(deduplication::table_config(config)),
            gaps: None,
            view: ReplicatedView::new(disk, directory.join(NAME), &config.cluster.stream, FIRST_EPOCH),
            rings: Vec::new(),
            waits: Arc::default(),
        }))
    }

    /// Returns the view of the replicated stream that subscribers read, and its topic filters.
    pub fn stream(&self, config: &Config) -> (Arc<View>, Vec<TopicFilter>) {
        (self.view.view(), config.cluster.topics.clone())
    }

    /// Creates the route that `dispatcher` uses for replicated events.
    pub fn route(
        &mut self,
        context: &Context<'_>,
        assembly: &mut Assembly,
        dispatcher: &PlacedAgent,
    ) -> Result<ReplicatedRoute, EngineError> {
        let spill = SpillPool::new(assembly.pool(&cluster_spill(&dispatcher.name))?);
        let name = format!("{} -> {NAME}", dispatcher.name);
        let (waker, waits) = (Some(context.cluster_runner.waker.clone()), Some(self.waits.clone()));
        let (spec, ring) = workers::ring(context.config, assembly, name, Class::Transactional, waker, waits);
        self.rings.push(ring);
        let (topics, node, link) = (self.topics.clone(), self.node.clone(), Link::new(spec, &assembly.frames));
        Ok(ReplicatedRoute { topics, has_leader: Box::new(move || node.has_leader()), link, spill })
    }

    /// Starts the replication runner, then starts the cluster node on its own threads.
    pub fn spawn(
        self,
        context: &Context<'_>,
        assembly: &mut Assembly,
        acks: ClusterAcks,
        readers: Option<LogReaders>,
        handlers: &mut dyn Handlers,
    ) -> Result<(RunnerHandle, ClusterNode), EngineError> {
        let Self { node, ids, gaps, listener, tls, view, rings, waits, .. } = self;
        let waker = context.cluster_runner.waker.clone();
        let config = context.config;
        let (pipeline, (sender, forwarded)) = (PipelineState::default(), channel());
        let parser = context.parser(Transport::Udp, Priority::Critical);
        let (ring, events) = spsc::ring(RING_DEPTH);
        let name = format!("{ADMISSION} -> {WORKER}");
        // This ring does not count as load: its events already count in other queues, on this node or another.
        assembly.observers.ring(Edge::Worker(Class::Transactional), name, u64::MAX, ring.depth());
        let admission = Admission::new(AdmissionSpec {
            node: node.clone(),
            forwarded,
            pool: assembly.pool(ADMISSION)?,
            parser: parser.clone(),
            scope: IdScope::new(config),
            ids: ids.clone(),
            ring,
            acks: acks.admission,
            places: IN_FLIGHT_MAX,
            pipeline: pipeline.clone(),
            waker: waker.clone(),
        });
        let frame_bytes = config.limits.frame_bytes as usize;
        let (producer, records) = feed(Class::Transactional, frame_bytes, None, None);
        // Emitted events can fill the feed, and a burst of inputs can follow them.
        let (appended, ordinals) =
            spsc::ring(if handlers.are_custom() { 2 * OUTSTANDING_MAX } else { IN_FLIGHT_MAX as usize });
        let wanted = AcksWanted::default();
        // Every event that admission passes to the worker requests an ack.
        wanted.begin();
        let worker = Worker::new(WorkerSpec {
            name: WORKER.into(),
            class: Class::Transactional,
            rings: vec![events],
            frames: assembly.frames.clone(),
            dead_letters: assembly.disk_letter_sender(context, WORKER),
            acks: AckSender::new(Vec::new(), wanted).with_forwarded(acks.worker),
            claimer: None,
            retries: Some(workers::retry_queue(config, assembly.pool(CLUSTER_RETRY)?)),
            windows: None,
            output: Output::replicated(
                producer,
                appended,
                pipeline.is_leading.clone(),
                pipeline.retrying_count.clone(),
            ),
            done: AckStatus::REPLICATED,
            clock: context.run.clock.clone(),
            state: context.run.state.clone(),
        });
        let entry_bytes_max = ENTRY_BYTES_MIN.max(event_bytes(frame_bytes));
        let proposer = Proposer::new(records, ordinals, node.clone(), pipeline.clone(), entry_bytes_max, waker.clone());
        let forwarding = Forwarding::new(ForwardingSpec {
            rings,
            frames: assembly.frames.clone(),
            node: node.clone(),
            pipeline,
            acks: acks.forwarding,
            dead_letters: assembly.disk_letter_sender(context, NAME),
            pool: assembly.pool(FORWARDING)?,
            parser,
            gaps,
            receiver: NonZeroU16::MIN.saturating_add((config.cluster.node.unwrap_or_default() % 65_521) as u16),
            waits,
            buffer_bytes: config.cluster.buffer_bytes as usize,
            state: context.run.state.clone(),
            drain_wait_ns: config.drain.timeout.as_nanos() as Nanos / 3,
            waker: waker.clone(),
        });
        let observers = &mut assembly.observers;
        observers.blocks.extend([
            admission.counters().block(),
            worker.counters().block(),
            forwarding.counters().block(),
        ]);
        observers.held.extend([worker.gauges().held, forwarding.held_gauge()]);
        let held = forwarding.held_gauge();
        observers.forwarding = handlers.are_custom().then(|| QueueGauge {
            name: "the cluster's leader".into(),
            waiting: Box::new(move || held.load(Ordering::Relaxed)),
            counter: (forwarding.counters().block(), Counter::EVENTS_FORWARDED),
        });
        observers.replicated_worker = Some(WORKER);
        observers.from_nodes = Some(admission.waiting_gauge());
        observers.workers.push((WORKER.into(), worker.gauges().busy_ns));
        observers.spans.extend(worker.spans());
        let worker = handlers.attach(worker, worker_index(context));
        let runner = context
            .cluster_runner
            .spawn(context, vec![Box::new(admission), worker, Box::new(proposer), Box::new(forwarding)])?;
        node.set_retention(config);
        let mut view = view.with_readers(readers).with_repairs(node.maintenance());
        // Until a takeover is confirmed, the predecessor may resume, and it may not know user tags.
        let restart = context.run.is_restart.then(|| assembly.observers.spools.control.clone());
        let is_confirmed = move || restart.as_ref().is_none_or(|restart| restart.is_serving());
        let support = if config.access.is_on() { UserSupport::Wanted } else { UserSupport::Readable };
        let options = DriverOptions {
            directory: context.run.directory_in_use().map(|path| path.join(NAME)).unwrap_or_default(),
            node: node_options(config, entry_bytes_max),
            ids,
            tick: config.cluster.election_timeout / ELECTION_TICKS,
            listener,
            address: config.cluster.own_address().unwrap_or_default().to_owned(),
            tls,
            settings: settings(config),
            id_scope: id_scope(config).to_string(),
            user_support: Box::new(move || if is_confirmed() { support } else { UserSupport::Missing }),
            protocol: PROTOCOL,
            applied: Box::new(move |log, tip| view.follow(log, tip)),
            maintenance: node.maintenance(),
            scrub_bytes_per_s: config.storage.scrub_bytes_per_s,
            forwarded: Arc::new(move || waker.wake()),
        };
        let nodes = config.cluster.nodes.iter().map(|node| (node.id, node.address.to_string())).collect();
        let own = config.cluster.node.unwrap_or_default();
        Ok((runner, ClusterNode::start(options, (own, nodes), IdScope::new(config), node, sender)?))
    }
}

fn node_options(config: &Config, entry_bytes_max: usize) -> NodeOptions {
    NodeOptions {
        log: LogOptions {
            segment_bytes: config.storage.segment_bytes,
            retention_bytes: config.cluster.retention_bytes,
            window_ns: config.dedup.window.as_nanos() as u64,
            tail_bytes: TAIL_BYTES,
        },
        election_ticks: ELECTION_TICKS as usize,
        heartbeat_ticks: HEARTBEAT_TICKS,
        uncommitted_bytes: UNCOMMITTED_BYTES,
        message_bytes: entry_bytes_max as u64,
        entry_bytes_max,
        messages_in_flight: MESSAGES_IN_FLIGHT,
        seed: std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0u8),
    }
}

/// Returns the settings that must be identical on all nodes of the cluster.
fn settings(config: &Config) -> BTreeMap<String, String> {
    let topics = config.cluster.topics.iter().map(TopicFilter::to_string).collect::<Vec<_>>().join(", ");
    let limits = &config.limits;
    [
        ("cluster.topics", topics),
        ("cluster.stream", config.cluster.stream.to_string()),
        ("limits.frame_bytes", limits.frame_bytes.to_string()),
        ("limits.topic_bytes", limits.topic_bytes.to_string()),
    ]
    .into_iter()
    // Only nodes of 0.5.0 compare this key, which they have if it is set to `topic`.
    .chain(
        config.dedup.scope.filter(|scope| *scope != DedupScope::Global).map(|scope| ("dedup.scope", scope.to_string())),
    )
    .map(|(key, value)| (key.to_owned(), value))
    .collect()
}

fn id_scope(config: &Config) -> DedupScope {
    config.dedup.scope.unwrap_or(DedupScope::Topic)
}

/// Like [`settings`], with those of deduplication, which the driver adds in its own format.
pub(crate) fn shared_settings(config: &Config) -> BTreeMap<String, String> {
    let mut all = settings(config);
    all.remove("dedup.scope");
    all.insert("dedup".into(), format!("scope: {}", id_scope(config)));
    all.insert("dedup.window_ms".into(), config.dedup.window.as_millis().to_string());
    all
}

/// Fails if the nodes that accept the `running` settings would refuse a node with `config`.
pub(crate) fn check_shared_settings(config: &Config, running: &BTreeMap<String, String>) -> Result<(), EngineError> {
    let mut wanted = shared_settings(config);
    // Only 0.5.0 runs with this key, and with this default.
    wanted.insert("dedup.scope".into(), config.dedup.scope.unwrap_or(DedupScope::Global).to_string());
    for (key, new) in wanted.iter().filter(|_| config.cluster.is_on()) {
        if let Some(old) = running.get(key).filter(|old| *old != new) {
            return Err(EngineError(format!(
                "{} is `{new}`, but the cluster runs with `{old}` and would refuse this node. Stop all nodes first",
                config.places.of(key)
            )));
        }
    }
    Ok(())
}

impl ClusterNode {
    /// Starts the node on a separate thread, because bootstrap blocks until the other initial members are up.
    fn start(
        options: DriverOptions,
        (node, nodes): (u64, BTreeMap<u64, String>),
        scope: IdScope,
        link: NodeLink,
        forwarded: Sender<ForwardedEvents>,
    ) -> Result<Self, EngineError> {
        let spawn_error = |error| EngineError(format!("cannot start the cluster thread: {error}"));
        let listener = options.listener.try_clone().map_err(spawn_error)?;
        let bootstrap =
            BootstrapOptions { directory: options.directory.clone(), node, nodes, listener, tls: options.tls.clone() };
        let (stop_sender, stop_receiver) = channel();
        let run = move || {
            // All cluster threads are spawned from this one and inherit its reduced privileges.
            threads::begin(ThreadWork::Files);
            run(options, bootstrap, scope, &link, &forwarded, &stop_receiver);
        };
        let thread = std::thread::Builder::new().name("cluster-start".into()).spawn(run).map_err(spawn_error)?;
        Ok(Self { stop_sender, thread })
    }

    /// Transfers leadership to another node, then stops this node.
    pub fn stop(self) {
        drop(self.stop_sender);
        // If the thread panicked, the panic hook has already logged it.
        let _ = self.thread.join();
    }
}

fn run(
    options: DriverOptions,
    bootstrap: BootstrapOptions,
    scope: IdScope,
    link: &NodeLink,
    forwarded: &Sender<ForwardedEvents>,
    stop_receiver: &Receiver<()>,
) {
    let is_wanted = || stop_receiver.try_recv() == Err(TryRecvError::Empty);
    let mut report_progress = |why: &str| {
        tracing::info!(target: LOG_TARGET, "the cluster has not been bootstrapped yet; replicated topics are waiting. {why}");
        link.note_startup(Ok(why.to_owned()));
    };
    let addresses = bootstrap.nodes.clone();
    let start = || -> Result<_, Box<dyn Error>> {
        bootstrap::bootstrap(bootstrap, &is_wanted, &mut report_progress)?;
        let epoch = read_identity(&Directory::new(&options.directory)?)?.epoch;
        Ok(ScopedRecords { records: EventRecords { epoch }, scope }.start(options)?)
    };
    match start() {
        Ok((driver, events)) => {
            let status = driver.handle().status();
            tracing::info!(
                target: LOG_TARGET, node = status.node, members = status.members.len(),
                "this node is a member of the cluster"
            );
            for (node, address) in &addresses {
                if let Some(member) = status.members.get(node).filter(|member| member.address != *address) {
                    tracing::info!(target: LOG_TARGET, node, address, joined_at = member.address, "using the address in cluster.nodes");
                }
            }
            driver.handle().operator().set_addresses(addresses);
            link.connect(driver.handle().clone());
            let _ = forwarded.send(events);
            let _ = stop_receiver.recv();
            driver.stop();
        }
        Err(_) if !is_wanted() => {}
        Err(error) => {
            link.note_startup(Err(error.to_string()));
            tracing::error!(
                target: LOG_TARGET, %error,
                "this node cannot participate in the cluster; events on replicated topics are not accepted"
            )
        }
    }
}
