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
use eventstream_cluster::bootstrap::{self, BootstrapOptions};
use eventstream_cluster::driver::DriverOptions;
use eventstream_cluster::transport::{Announcement, ForwardedEvents, PROTOCOL, PeerTls};
use eventstream_cluster::{CommittedIds, LogOptions, NodeOptions, StreamQueue, read_identity};
use eventstream_config::{Compression, Config, DedupScope};
use eventstream_core::acks::{AckSender, AckStatus, AcksWanted};
use eventstream_core::dedup::Claimer;
use eventstream_core::frame::{Class, Priority, Transport};
use eventstream_core::log_options::MIGRATION_FILE;
use eventstream_core::memory::Event;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::RunnerHandle;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_dispatch::{Link, ReplicatedRoute, SpillPool};
use eventstream_metrics::Counter;
use eventstream_replication::{
    Admission, AdmissionSpec, ENTRY_BYTES_MIN, Forwarding, ForwardingSpec, IdScope, Layout, NAME, NodeLink,
    PipelineState, Proposer, ProposerSpec, ScopedRecords, Topics,
};
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::disk::Disk;
use eventstream_storage::format::event_bytes;
use eventstream_storage::log::{EventLog, View};
use eventstream_storage::replicated::EventRecords;
use eventstream_storage::{LogConsumer, LogProducer, OUTSTANDING_MAX, Streams, TopicFilter, feed};
use eventstream_worker::{Handlers, Output, QueueGauge, Worker, WorkerSpec};

use super::acks::ClusterAcks;
use super::cluster_address::listen_address;
use super::logging::Logging;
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
/// Number of segments that make up the raft log's size limit.
const RAFT_SEGMENT_COUNT: u64 = 8;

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
    queue: Arc<StreamQueue>,
    rings: Vec<spsc::Consumer<Event>>,
    waits: Arc<AtomicBool>,
    /// The feeds of the events that other workers emit to replicated topics.
    emitted: Vec<LogConsumer>,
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
        if context.run.directory_in_use().is_none() || !config.cluster.is_on() {
            return Ok(None);
        }
        let address =
            listen_address(config, context.run.descriptors.inherited_address(eventstream_handover::Role::Cluster))?;
        let listener =
            context.run.descriptors.listen_alone(eventstream_handover::Role::Cluster, address).map_err(|error| {
                EngineError(format!("{}: cannot listen on {address}: {error}", config.places.of("cluster.listen")))
            })?;
        let (node, writer) = (NodeLink::default(), context.log_runner.waker.clone());
        let own_address = config.cluster.own_address().unwrap_or_default();
        let certificates = eventstream_replication::load_peers(&config.cluster.tls, own_address, &config.places)
            .map_err(EngineError)?;
        // Start anyway, because the node still serves its unreplicated topics, and a reload can fix the certificate.
        if let Some(rejection) = certificates.as_ref().and_then(|certificates| certificates.rejection.as_ref()) {
            tracing::warn!(target: LOG_TARGET, "{rejection}");
        }
        Ok(Some(Self {
            topics: config.replicated_topics(),
            listener,
            tls: certificates.map(|certificates| node.use_tls(certificates)),
            node,
            ids: CommittedIds::new(deduplication::table_config(config)),
            gaps: None,
            queue: Arc::new(StreamQueue::new(move || writer.wake())),
            rings: Vec::new(),
            waits: Arc::default(),
            emitted: Vec::new(),
        }))
    }

    /// Opens this node's replicated streams.
    pub fn open_streams(
        &self,
        config: &Config,
        disk: &Arc<dyn Disk>,
        directory: &DataDirectory,
        streams: &mut Streams,
    ) -> Result<(), EngineError> {
        let marker = directory.path().join(NAME).join(MIGRATION_FILE);
        if let Some(bytes) = config.retention_bytes_at_upgrade().filter(|_| !marker.exists()) {
            // An empty file keeps the limits too, so a full disk need not stop the engine.
            let written = std::fs::write(&marker, format!("{bytes}\n")).or_else(|_| std::fs::write(&marker, ""));
            let synced = written.and_then(|()| disk.sync_directory(&directory.path().join(NAME)));
            synced.map_err(|error| EngineError(format!("{}: cannot write: {error}", marker.display())))?;
        }
        streams.open_copies(disk, directory, config.replicated_specs(), self.queue.clone())?;
        self.node.set_streams(streams.copies().map(EventLog::view).collect(), self.queue.clone());
        Ok(())
    }

    /// Returns the replicated streams in the order in which they are tried, with their topics. Former ones have none.
    pub fn streams(&self, config: &Config) -> Vec<(Arc<View>, Option<Vec<TopicFilter>>)> {
        let routes = config.routes();
        let topics = |name: &str| routes.iter().find(|route| route.0 == name).map(|(_, topics)| topics.to_vec());
        self.node.views().iter().map(|view| (view.clone(), topics(&view.stream))).collect()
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
        let (node, link) = (self.node.clone(), Link::new(spec, &assembly.frames));
        Ok(ReplicatedRoute { has_leader: Box::new(move || node.has_leader()), link, spill })
    }

    /// Creates the feed on which `worker` emits to replicated topics.
    pub fn feed(&mut self, context: &Context<'_>, worker: &PlacedAgent, class: Class) -> LogProducer {
        let (frame_bytes, reader) = (context.config.limits.frame_bytes as usize, context.cluster_runner.waker.clone());
        let (producer, consumer) = feed(class, frame_bytes, Some(reader), Some(worker.waker()));
        self.emitted.push(consumer);
        producer
    }

    /// Starts the replication runner, then starts the cluster node on its own threads.
    pub fn spawn(
        self,
        context: &Context<'_>,
        assembly: &mut Assembly,
        acks: ClusterAcks,
        handlers: &mut dyn Handlers,
        log: Option<&mut Logging>,
    ) -> Result<(RunnerHandle, ClusterNode), EngineError> {
        let Self { node, ids, gaps, listener, tls, queue, rings, waits, emitted, .. } = self;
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
                [pipeline.is_leading.clone(), pipeline.is_upgraded.clone()],
                pipeline.retrying_count.clone(),
            )
            .with_other_feed(
                log.filter(|_| handlers.are_custom())
                    .map(|log| log.feed_waking(context, waker.clone(), Class::Transactional)),
            ),
            done: AckStatus::REPLICATED,
            clock: context.run.clock.clone(),
            state: context.run.state.clone(),
        });
        let entry_bytes_max = ENTRY_BYTES_MIN.max(event_bytes(frame_bytes));
        let proposer = Proposer::new(ProposerSpec {
            feed: records,
            ordinals,
            node: node.clone(),
            pipeline: pipeline.clone(),
            entry_bytes_max,
            compresses: config.storage.compression != Compression::None,
            waker: waker.clone(),
        });
        let proposer = proposer.map_err(|error| EngineError(format!("cannot start the cluster's encoder: {error}")))?;
        let forwarding = Forwarding::new(ForwardingSpec {
            rings,
            emitted,
            needs_senders: handlers.are_custom(),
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
        node.set_layout(Layout::encode(config));
        let (announcer, reader) = (node.clone(), node.clone());
        // Until a takeover is confirmed, the predecessor may resume, and it may not know the log's format.
        let restart = context.run.is_restart.then(|| assembly.observers.spools.control.clone());
        let is_confirmed = move || restart.as_ref().is_none_or(|restart| restart.is_serving());
        let options = DriverOptions {
            directory: context.run.directory_in_use().map(|path| path.join(NAME)).unwrap_or_default(),
            node: node_options(config, entry_bytes_max, queue),
            ids,
            tick: config.cluster.election_timeout / ELECTION_TICKS,
            listener,
            address: config.cluster.own_address().unwrap_or_default().to_owned(),
            tls,
            settings: settings(config),
            id_scope: id_scope(config).to_string(),
            layout: Layout::encode(config),
            announcement: Box::new(move || Announcement {
                is_upgraded: is_confirmed(),
                is_followed: announcer.has_followers(),
            }),
            protocol: PROTOCOL,
            read_stream: Arc::new(move |request| reader.read_stream(request)),
            maintenance: node.maintenance(),
            forwarded: Arc::new(move || waker.wake()),
        };
        let nodes = config.cluster.nodes.iter().map(|node| (node.id, node.address.to_string())).collect();
        let own = config.cluster.node.unwrap_or_default();
        Ok((runner, ClusterNode::start(options, (own, nodes), IdScope::new(config), node, sender)?))
    }
}

/// Fails if a configured stream has the name of one that was stored in the other way, because positions would mix.
pub(super) fn check_stream_names(config: &Config, directory: &DataDirectory) -> Result<(), EngineError> {
    for (index, stream) in config.storage.streams.iter().enumerate() {
        let (other, earlier) = match config.is_replicated(&stream.name) {
            true => (directory.stream(&stream.name), "from before it was replicated"),
            false => (directory.replicated_stream(&stream.name), "from when it was replicated"),
        };
        if other.exists() {
            return Err(EngineError(format!(
                "{}: this node has a stream `{}` {earlier}, with other offsets. Give the stream a new name on all \
                 nodes. The stored events stay readable, and durable subscriptions follow their topics",
                config.places.of(&format!("storage.streams[{index}].name")),
                stream.name
            )));
        }
    }
    Ok(())
}

fn node_options(config: &Config, entry_bytes_max: usize, streams: Arc<StreamQueue>) -> NodeOptions {
    NodeOptions {
        log: LogOptions {
            segment_bytes: config.raft_log_bytes() / RAFT_SEGMENT_COUNT,
            // The first tick sets the limits, which depend on the log's state.
            retention_bytes: u64::MAX,
            window_ns: config.dedup.window.as_nanos() as u64,
            tail_bytes: TAIL_BYTES,
            streams: Some(streams),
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

/// Returns the settings that the nodes compare. Only those of 0.6.0 compare the limits and the scope.
fn settings(config: &Config) -> BTreeMap<String, String> {
    let topics = config.cluster.filters().iter().map(TopicFilter::to_string).collect::<Vec<_>>().join(", ");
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

/// Returns the settings that a successor must keep, because the other nodes would refuse it.
pub(crate) fn shared_settings(config: &Config, is_upgraded: bool) -> BTreeMap<String, String> {
    let mut all = settings(config);
    all.remove("dedup.scope");
    all.insert("dedup".into(), format!("scope: {}", id_scope(config)));
    all.insert("dedup.window_ms".into(), config.dedup.window.as_millis().to_string());
    all.retain(|key, _| !is_upgraded || key.starts_with("cluster."));
    all
}

/// Fails if the nodes that accept the `running` settings would refuse a node with `config`.
pub(crate) fn check_shared_settings(config: &Config, running: &BTreeMap<String, String>) -> Result<(), EngineError> {
    let mut wanted = shared_settings(config, false);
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
