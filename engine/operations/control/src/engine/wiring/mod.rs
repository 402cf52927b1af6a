//! Builds the pools, queues, agents and threads that the plan describes.
//!
//! A step reads the immutable [`Context`], takes the results of earlier steps as arguments, and adds its agents to the
//! [`Assembly`]. The compiler therefore checks the order. Stages are built from the log back to the sockets, because
//! each creates the queues that lead to it.

mod acks;
mod assembly;
pub(super) mod broadcast;
pub(super) mod cluster;
pub(super) mod cluster_address;
mod context;
pub(super) mod dead_letters;
mod decoding;
mod deduplication;
pub(super) mod disk_space;
mod dispatchers;
pub(super) mod down_inputs;
pub(super) mod handlers;
pub(super) mod inputs;
mod linger;
mod logging;
mod maintenance;
pub(super) mod multicast;
pub(super) mod napi;
pub(super) mod nic;
pub(super) mod observe;
pub(super) mod reserved;
pub(super) mod sources;
mod spools;
mod subscriptions;
pub(super) mod topics;
pub(super) mod udp_sockets;
mod workers;

use std::sync::Arc;

use eventstream_broadcast::writer::Lock;
use eventstream_collect::decoding::{DecodingHub, SummaryThread};
use eventstream_config::{Config, LayoutMode};
use eventstream_core::memory::{Paging, prefault_allocations, prefault_code};
use eventstream_core::overload::ShedNote;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::kernel_now;
use eventstream_core::runtime::{RunnerHandle, Shutdown};
use eventstream_dispatch::TrafficSample;
use eventstream_dispatch::trace::Exporter;
use eventstream_handover::state::State;
use eventstream_ingest::inputs::InputCell;
use eventstream_nic::XskReady;
use eventstream_replication::NodeLink;
use eventstream_search::Searches;
use eventstream_server::Admission;
use eventstream_server::access::{AccessControl, PeerRule};
use eventstream_server::tls::{Prepared, TlsTasks, TlsThreads};
use eventstream_storage::LetterControl;
use eventstream_storage::run_rollback::RunRollback;
use eventstream_subscribe::{NameControl, SubscriptionLink};
use eventstream_worker::Handlers;

use self::acks::AckRings;
use self::assembly::Assembly;
use self::broadcast::Buffers;
use self::cluster::{ClusterNode, Clustering};
use self::context::{Context, PlacedAgent};
use self::deduplication::Restoring;
use self::dispatchers::{DispatcherParts, Dispatchers};
use self::handlers::WiredHandlers;
use self::inputs::InputPorts;
use self::logging::Logging;
use self::observe::Observers;
use self::reserved::Reserved;
use self::sources::{ClientParts, Ports};
use self::subscriptions::Subscribing;
use self::topics::ReloadableTopics;
use self::workers::WorkerParts;
use super::ids::IdKeeper;
use super::sender_file::SenderFile;
use super::{EngineError, Run, hash_seed};
use crate::topology::Plan;

const LOG_TARGET: &str = "eventstream::engine::build";

/// The loaded certificates and users.
pub(crate) struct Credentials {
    pub certificates: Option<Prepared>,
    pub admin_tls: Option<TlsTasks>,
    pub access: Option<Arc<AccessControl>>,
}

/// Runs before the first event is logged. The flag is whether events from the previous run still wait for the disk.
pub(crate) type BeforeLogging = Box<dyn FnOnce(&Config, Option<NameControl>, bool) + Send>;

/// The resources that exist before the build, and that it consumes.
pub(crate) struct Resources<'a> {
    pub xsk: Vec<XskReady>,
    /// Whether the AF_XDP sockets deliver packets that span several frames.
    pub is_multi_buffer: bool,
    pub reserved: Reserved,
    pub credentials: Credentials,
    pub previous: Option<&'a mut State>,
    pub before_logging: Option<BeforeLogging>,
    /// Whether this process has run before, and its successor has failed.
    pub is_resuming: bool,
}

/// The handles that any thread can use while the engine runs. An optional one is absent if its feature is disabled.
pub(crate) struct Services {
    pub ports: Ports,
    /// Admission control for TCP clients.
    pub admission: Admission,
    pub access: Option<Arc<AccessControl>>,
    /// Applies only without `access`.
    pub peer_rule: Arc<PeerRule>,
    pub admin_tls: Option<TlsTasks>,
    pub admin_hosts: Arc<[String]>,
    pub inputs: Arc<InputCell>,
    pub decoding: Arc<DecodingHub>,
    pub searches: Arc<Searches>,
    pub subscriptions: Option<SubscriptionLink>,
    pub dead_letters: Option<LetterControl>,
    pub cluster: Option<NodeLink>,
}

/// The threads that are not runners, and the locks. A shutdown takes each of them at its own step.
pub(crate) struct Background {
    pub summaries: Option<SummaryThread>,
    pub senders: Option<SenderFile>,
    pub ids: Option<IdKeeper>,
    pub tls: Option<TlsThreads>,
    pub cluster: Option<ClusterNode>,
    pub exporter: Option<Exporter>,
    /// The names of the broadcast buffers, which the next run may take once the workers have stopped.
    pub broadcast_locks: Vec<Lock>,
}

/// The running threads and the handles that [`build`] returns to the engine.
pub(crate) struct Built {
    /// The plan's runners in order, followed by the others.
    pub runners: Vec<RunnerHandle>,
    pub shutdown: Shutdown,
    pub background: Background,
    pub services: Services,
    pub inputs: InputPorts,
    pub topics: ReloadableTopics,
    pub observers: Observers,
    pub samples: Vec<spsc::Consumer<TrafficSample>>,
    pub shed_notes: Vec<spsc::Consumer<ShedNote>>,
    pub crashed_run: Option<String>,
}

/// Runs `allocate` under the layout's paging policy, which determines when memory becomes resident. Layouts that are
/// tuned for latency prefault their memory at startup.
pub(crate) fn with_paging<R>(config: &Config, plan: &Plan, allocate: impl FnOnce() -> R) -> R {
    if plan.spins() {
        prefault_code();
        return Paging::Prefault.scope(|| prefault_allocations(allocate));
    }
    if config.layout.mode == LayoutMode::Dedicated { Paging::Prefault } else { Paging::OnDemand }.scope(allocate)
}

/// Builds everything and starts the threads.
pub(crate) fn build(
    config: &Config,
    run: &Run,
    resources: Resources<'_>,
    handlers: &mut dyn Handlers,
) -> Result<Built, EngineError> {
    let Resources { xsk, is_multi_buffer, mut reserved, credentials, mut previous, before_logging, is_resuming } =
        resources;
    let Credentials { certificates, admin_tls, access } = credentials;
    let context = &Context::new(config, run)?;
    let (directory, log_id) = Logging::lock(context)?.unzip();
    let mut finished = Assembly::new(context, &xsk, &mut reserved)?;
    let assembly = &mut finished;
    let spools = spools::open(run, directory.as_ref(), &mut assembly.observers.spools)?;

    // A port that is in use, or a factory, must fail the start before the log records that a run has begun.
    let mut clustering = Clustering::open(context)?;
    let cluster = clustering.as_ref().map(|clustering| clustering.node.clone());
    let acks = AckRings::new(context, cluster.is_some());
    let (link, requests) =
        config.tcp.enabled.then(|| eventstream_subscribe::link(context.delivery_runner.waker.clone())).unzip();
    let peer_rule = Arc::new(PeerRule::new(config, &run.plan.control_cpus));
    let clients = ClientParts {
        access: access.as_ref(),
        peer_rule: &peer_rule,
        log_id: log_id.flatten(),
        subscriptions: link.as_ref(),
        clustering: clustering.as_ref(),
    };
    let (cell, xsk) = (input_cell(config, previous.as_deref_mut()), (xsk, is_multi_buffer));
    let (sources, mut inputs, relayed) = sources::open(context, assembly, xsk, acks.tcp, cell, &clients)?;
    let ports = sources.ports;

    let handlers = &mut WiredHandlers::new(context, handlers, ports.tcp, &inputs.admission)?;
    inputs.open(config).map_err(EngineError)?;
    let mut buffers = Buffers::open(context, &mut reserved, is_resuming)?;
    if let Some(directory) = directory.as_ref().filter(|_| handlers.are_custom()) {
        eventstream_storage::torn_writes::cut_at_first_hole(directory)?;
        hash_seed::save(run.hash_seed, directory);
    }
    let directory = directory.map(Arc::new);
    let rollback = directory.as_ref().map(RunRollback::new);
    let mut log = directory.map(|directory| Logging::open(context, directory, clustering.as_ref())).transpose()?;
    let crashed_run = log.as_ref().and_then(|log| log.crashed_run.clone());
    let open = |requests| Subscribing::open(context, assembly, requests, log.as_mut(), clustering.as_ref());
    let mut subscribing = requests.map(open).transpose()?;
    let claimer = reserved.claimer.take().or_else(|| deduplication::allocate(config));
    assembly.observers.dedup = claimer.as_ref().map(|claimer| claimer.table.clone());
    assembly.observers.committed_ids = clustering.as_ref().map(|clustering| clustering.ids.clone());
    let cluster_ids = assembly.observers.committed_ids.clone();
    let restoring =
        claimer.as_ref().map(|claimer| Restoring { context, claimer, cluster: cluster_ids, log: log.as_ref() });
    let ids = restoring.map(|restoring| restoring.restore(previous)).transpose()?;
    let gaps = claimer.clone().filter(|_| config.gap_tracking.enabled);

    // The next steps consume saved state. They fail only if memory, threads or descriptors run out.
    rollback.into_iter().for_each(RunRollback::cancel);
    let readers = subscribing.as_ref().and_then(|subscribing| subscribing.readers.clone());
    let searches = subscriptions::searches(context, log.as_ref(), clustering.as_ref());
    let summaries = decoding::start(context, &inputs, log.as_ref(), &searches, cluster.clone())?;
    let senders = log.as_ref().map(|log| SenderFile::restore(log.directory(), &inputs.cell));

    let parts = WorkerParts {
        agents: acks.workers,
        claimer,
        inputs: &inputs.cell,
        log: log.as_mut(),
        subscribing: subscribing.as_mut(),
        clustering: clustering.as_mut(),
        buffers: &mut buffers,
    };
    let links = workers::build(context, assembly, parts, handlers);
    decoding::choose_payloads(config, &inputs, &handlers.gauges);
    let parts = DispatcherParts {
        agents: acks.dispatchers,
        links,
        reserved,
        sources: &sources,
        inputs: &inputs.cell,
        clustering: clustering.as_mut(),
        gaps,
    };
    let Dispatchers { ingest: queues, replay } = dispatchers::build(context, assembly, parts)?;
    let is_only_logged = log.is_some() && cluster.is_none() && !handlers.are_custom() && config.broadcast.is_empty();
    sources.build(context, assembly, queues, &inputs, is_only_logged);

    let spawned = clustering.map(|parts| parts.spawn(context, assembly, acks.cluster, handlers, log.as_mut()));
    let (cluster_runner, node) = spawned.transpose()?.unzip();
    let (writers, dead_letters) = if let Some((log, replay)) = log.zip(replay) {
        Some(log.into_writers(context, assembly, acks.letters, replay, readers, spools)?).unzip()
    } else {
        assembly.store_letters_in_memory(context);
        (None, None)
    };
    if let Some((cluster, gauges)) = cluster.as_ref().zip(assembly.observers.dead_letters.clone()) {
        cluster.report_dead_letters(gauges);
    }
    let mut runners = assembly.spawn(context)?;
    runners.extend(cluster_runner);
    let delivery = subscribing.map(|parts| parts.spawn(context, assembly, link.as_ref(), searches.clone()));
    runners.extend(delivery.transpose()?);
    if let Some(hook) = before_logging {
        hook(config, link.clone().map(NameControl::new), assembly.observers.spools.has_inherited());
    }
    runners.extend(writers.map(|agents| context.log_runner.spawn(context, agents)).transpose()?);

    let Assembly { mut observers, samples, shed_notes, traces, .. } = finished;
    let about = (run.clock.clone(), run.id.clone(), run.plan.control_cpus.clone());
    let exporter = Exporter::start(&config.tracing, traces, about).map_err(EngineError)?;
    let tls = certificates.map(|certificates| TlsThreads::start(relayed, certificates, &run.plan.control_cpus));
    let tls = tls.transpose().map_err(EngineError)?;
    observers.handlers = std::mem::take(&mut handlers.gauges);
    observers.blocks.push(searches.counters());
    observers.blocks.push(eventstream_core::runtime::lock(&inputs.cell.gap_counters).block());
    observers.blocks.extend(exporter.as_ref().map(Exporter::counters));
    observers.blocks.extend(tls.as_ref().map(|tls| tls.tasks.counters()));
    observers.blocks.extend(admin_tls.as_ref().map(TlsTasks::counters));
    observers.blocks.extend(access.as_ref().map(|access| access.counters()));
    let background = Background {
        summaries: Some(summaries),
        senders,
        ids,
        tls,
        cluster: node,
        exporter,
        broadcast_locks: buffers.locks,
    };
    let services = Services {
        ports,
        admission: inputs.admission.clone(),
        access,
        peer_rule,
        admin_tls,
        admin_hosts: config.admin.hosts.as_slice().into(),
        inputs: inputs.cell.clone(),
        decoding: inputs.cell.decoding.clone(),
        searches,
        subscriptions: link,
        dead_letters,
        cluster,
    };
    let (shutdown, topics) = (context.shutdown.clone(), ReloadableTopics::new(config, context.topics.clone()));
    Ok(Built { runners, shutdown, background, services, inputs, topics, observers, samples, shed_notes, crashed_run })
}

/// Creates the input table, with the state that the previous run's inputs handed over.
fn input_cell(config: &Config, mut previous: Option<&mut State>) -> Arc<InputCell> {
    if let Some((resolver, state)) = config.resolver().zip(previous.as_mut()) {
        resolver.restore(std::mem::take(&mut state.dns_names));
    }
    let cell = InputCell::with_limits(&config.inputs, config);
    let carried = previous.as_mut().map(|state| std::mem::take(&mut state.inputs)).unwrap_or_default();
    cell.carry_in(carried, previous.as_ref().map_or(&[], |state| &state.feeds));
    previous.iter_mut().for_each(|state| cell.carry_senders_in(std::mem::take(&mut state.senders)));
    if let Some(state) = previous.filter(|state| state.is_final) {
        cell.decoding.note_restart(kernel_now().saturating_sub(state.stopped_ns));
        cell.decoding.inherit_backlogs(&state.backlogs);
    }
    cell.decoding.configure(config);
    cell
}
