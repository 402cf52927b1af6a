//! Opens the event sources (AF_XDP, UDP and TCP sockets) and gives each ingest agent its backend.

use std::sync::Arc;

use eventstream_collect::copies::CopyThread;
use eventstream_config::Config;
use eventstream_core::frame::{Priority, Transport};
use eventstream_core::memory::FramePool;
use eventstream_core::queue::Feedback;
use eventstream_core::runtime::IdleStrategy;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::SourceAccount;
use eventstream_handover::Name;
use eventstream_ingest::inputs::{InputCell, InputReader};
use eventstream_ingest::intake::OutboxReader;
use eventstream_ingest::senders::SenderRules;
use eventstream_ingest::udp::{UdpChange, UdpOptions, UdpPorts};
use eventstream_ingest::xdp::XdpBackend;
use eventstream_ingest::{BoxedBackend, IngestAgent, Intake, IntakeSpec};
use eventstream_nic::XskReady;
use eventstream_server::access::{AccessControl, PeerRule};
use eventstream_server::{
    AckInlet, Admission, Credits, HandshakeThread, Handshakes, RelayedPort, TcpBackend, TcpOptions,
};
use eventstream_subscribe::SubscriptionLink;

use super::cluster::Clustering;
use super::dispatchers::QueueEnd;
use super::down_inputs::DownInputs;
use super::inputs::{AgentQueues, InputPorts};
use super::multicast::Groups;
use super::{Assembly, Context, PlacedAgent, linger, udp_sockets};
use crate::engine::EngineError;
use crate::topology::Role;

/// The ports that the engine bound. A configured port of 0 selects any free port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ports {
    /// UDP port for events in the engine's wire format.
    pub udp: u16,
    /// Port of the TCP listener. `None` if `tcp.enabled` is false.
    pub tcp: Option<u16>,
}

/// Picks a free UDP port if `listen.udp_port` is 0 and XDP is configured. The XDP program needs the port number before
/// the socket is bound. An inherited socket keeps its port.
pub(crate) fn choose_udp_port(config: &mut Config, inherited: &[Name]) -> Result<(), EngineError> {
    if config.xdp.is_on() && config.listen.udp_port == 0 {
        let inherited = inherited.iter().find(|name| name.role == eventstream_handover::Role::Udp);
        let free_port = || udp_sockets::probe(config, (config.listen.udp_address, 0).into()).map_err(EngineError);
        config.listen.udp_port = inherited.map_or_else(free_port, |name| Ok(name.address.port()))?;
    }
    Ok(())
}

/// The parts of the engine that the TCP agents offer to their clients.
pub(super) struct ClientParts<'a> {
    pub access: Option<&'a Arc<AccessControl>>,
    pub peer_rule: &'a Arc<PeerRule>,
    pub log_id: Option<String>,
    pub subscriptions: Option<&'a SubscriptionLink>,
    pub clustering: Option<&'a Clustering>,
}

enum Socket {
    Xdp(Box<XdpBackend>),
    Udp(Box<UdpPorts>),
    Tcp(Box<TcpBackend>, Credits),
}

/// The ingest agents in data path order, with their open sockets and their pools.
pub(super) struct Sources<'c> {
    agents: Vec<(&'c PlacedAgent, Socket, FramePool)>,
    pub ports: Ports,
}

/// Binds the sockets of the native protocol. Also returns the handle that opens the inputs' ports, and the ports whose
/// clients use TLS.
pub(super) fn open<'c>(
    context: &'c Context<'_>,
    assembly: &mut Assembly,
    (xsk, is_multi_buffer): (Vec<XskReady>, bool),
    tcp: Vec<(&'c PlacedAgent, AckInlet)>,
    cell: Arc<InputCell>,
    clients: &ClientParts<'_>,
) -> Result<(Sources<'c>, InputPorts, Vec<RelayedPort>), EngineError> {
    let (config, run) = (context.config, context.run);
    let mut agents = Vec::new();
    for (agent, ready) in context.agents(|role| matches!(role, Role::Xdp { .. })).into_iter().zip(xsk) {
        let interface = config.xdp.interface_of_agent(ready.agent);
        let backend = XdpBackend::new(ready.rings, run.clock.clone()).on_interface(interface);
        let backend = if agent.coalescing_ns > 0 { backend.coalescing() } else { backend };
        let backend = if is_multi_buffer { backend.reassembling() } else { backend };
        assembly.observers.pool(&agent.name, &ready.pool);
        agents.push((agent, Socket::Xdp(backend.into()), ready.pool));
    }

    let (udp_agents, senders) = (context.agents(|role| role == Role::Udp), Arc::new(SenderRules::new(config)));
    let udp = bind_udp(context, udp_agents.len(), &senders)?;
    let sockets: Vec<_> = udp.iter().filter_map(UdpPorts::frame_socket).collect();
    let mut ports = Ports { udp: sockets.first().map_or(0, |socket| socket.local_port()), tcp: None };
    assembly.observers.udp_buffer_bytes = sockets.first().map_or(0, |socket| socket.receive_buffer_bytes() as u64);
    let (group_changes, handshakes) = (udp.first().map(UdpPorts::changes), Handshakes::default());
    let mut inputs = InputPorts {
        copies: CopyThread::new(cell.copies.clone()),
        cell,
        senders,
        layout: config.socket_layout(),
        agents: AgentQueues::default(),
        descriptors: run.descriptors.clone(),
        admission: Admission::default(),
        down: DownInputs::default(),
        handshakes: HandshakeThread::new(handshakes.clone(), &run.plan.control_cpus),
        groups: Groups::new(group_changes.unwrap_or_default(), &sockets, run.descriptors.clone()),
    };
    assembly.observers.blocks.extend([inputs.handshakes.counters(), inputs.down.counters()]);
    for (agent, backend) in udp_agents.into_iter().zip(udp) {
        inputs.agents.udp.push(backend.changes());
        agents.push((agent, Socket::Udp(backend.into()), assembly.pool(&agent.name)?));
    }

    let mut relayed = Vec::new();
    for (agent, inlet) in tcp {
        let large = assembly.take_pool(&format!("{} large", agent.name))?;
        assembly.observers.pool("tcp large", &large);
        let options = tcp_options(context, clients, agent.index as u32, ports.tcp.unwrap_or(config.listen.tcp_port));
        let (credits, class_of) = (options.credits.clone(), context.topics.classifier());
        let mut backend = TcpBackend::open(&run.descriptors, options, large, class_of, inlet)
            .map_err(EngineError)?
            .admitted_by(inputs.admission.clone())
            .with_replicated(clients.clustering.map(|clustering| clustering.topics.clone()))
            .with_handshakes(handshakes.clone())
            .with_short_cycles(run.plan.runners[agent.runner_index].idle == IdleStrategy::BusySpin)
            .with_cluster(clients.clustering.map(|clustering| clustering.node.clone()));
        backend = match clients.access {
            Some(access) => backend.guarded_by(access.clone()),
            None => backend.restricted_by(clients.peer_rule.clone()),
        };
        if config.tls.is_on() {
            let port;
            (backend, port) = backend.relayed().map_err(EngineError)?;
            relayed.push(port);
        }
        ports.tcp.get_or_insert(backend.local_port());
        inputs.agents.tcp.push(backend.changes());
        inputs.agents.tcp_restart.push(backend.restart_steps());
        assembly.observers.acks.push(backend.outstanding_acks_gauge());
        agents.push((agent, Socket::Tcp(backend.into(), credits), assembly.pool(&agent.name)?));
    }
    Ok((Sources { agents, ports }, inputs, relayed))
}

fn bind_udp(context: &Context<'_>, count: usize, senders: &Arc<SenderRules>) -> Result<Vec<UdpPorts>, EngineError> {
    let config = context.config;
    let poll_interval_ns = config.layout.poll_interval.as_nanos() as Nanos;
    let sockets = udp_sockets::bind(&context.run.descriptors, config, config.socket_layout().native_count())?;
    let port = sockets.first().map_or(0, |socket| socket.local_port());
    let mut sockets = sockets.into_iter();
    let backend = |_| {
        let options = UdpOptions { batch: config.udp.batch as usize, poll_interval_ns };
        let backend = UdpPorts::new(sockets.next(), port, options);
        let backend = backend.map_err(|error| EngineError(format!("cannot poll the UDP socket: {error}")))?;
        if context.run.is_restart {
            backend.changes().push(UdpChange::Hold(true));
        }
        let has_log = context.config.storage.directory.is_some();
        Ok(backend.with_senders(senders.clone()).timed_by(context.run.clock.clone(), has_log))
    };
    (0..count).map(backend).collect()
}

fn tcp_options(context: &Context<'_>, clients: &ClientParts<'_>, agent: u32, port: u16) -> TcpOptions {
    let (config, tcp) = (context.config, &context.config.tcp);
    // Together, the TCP agents use at most half of the smallest worker ring. Lossy sources never use that half.
    let limit = u64::from(config.queues.spsc_depth) / 2 / u64::from(tcp.agents);
    TcpOptions {
        address: config.listen.tcp_address,
        port,
        agent,
        agents: tcp.agents,
        max_connections: (tcp.max_connections / tcp.agents) as usize,
        connection_budget_bytes: tcp.connection_budget_bytes as usize,
        large_wait_ns: tcp.large_wait.as_nanos() as Nanos,
        large_fill_ns: tcp.large_fill.as_nanos() as Nanos,
        ack_wait_ns: tcp.ack_wait.as_nanos() as Nanos,
        drain_wait_ns: (config.drain.timeout / 2).as_nanos() as Nanos,
        carry_bytes: tcp.carry_bytes as usize,
        idle_timeout_ns: tcp.idle_timeout.map(|timeout| timeout.as_nanos() as Nanos),
        max_frame_bytes: config.limits.frame_bytes,
        dedup_window_ms: config.dedup.window.as_millis() as u64,
        run_id: context.run.id.clone(),
        log_id: clients.log_id.clone(),
        credits: Credits { limit, feedback: Arc::new(Feedback::default()) },
        subscriptions: clients.subscriptions.cloned(),
    }
}

impl Sources<'_> {
    /// Returns the credit account of the agent at `position`, if it is a TCP agent.
    pub fn account(&self, position: usize) -> Option<SourceAccount> {
        let (_, Socket::Tcp(backend, credits), pool) = &self.agents[position] else { return None };
        Some(SourceAccount {
            pool: pool.index(),
            large: Some(backend.large_pool().index()),
            class_credits: credits.of_a_class(),
            feedback: credits.feedback.clone(),
        })
    }

    /// Builds the ingest agents. With `is_only_logged`, the local log is the first to expose the events, so they may
    /// wait for its next sync.
    pub fn build(
        self,
        context: &Context<'_>,
        assembly: &mut Assembly,
        queues: Vec<QueueEnd<'_>>,
        inputs: &InputPorts,
        is_only_logged: bool,
    ) {
        let config = context.config;
        for ((agent, socket, pool), (dispatcher, queue)) in self.agents.into_iter().zip(queues) {
            let (transport, max_priority) = match socket {
                Socket::Xdp(_) => (Transport::Udp, config.xdp.max_priority),
                Socket::Udp(_) => (Transport::Udp, config.udp.max_priority),
                Socket::Tcp(..) => (Transport::Tcp, config.tcp.max_priority),
            };
            let parser = context.parser(transport, max_priority);
            let mut intake = Intake::new(IntakeSpec { pool, queue, parser, waker: dispatcher.waker_for(agent) });
            if let Ok(pool) = assembly.pool(&format!("{} jumbo", agent.name)) {
                intake = intake.with_jumbo_pool(pool);
            }
            // The operator configures the priority of an input, so the listener's priority cap does not apply.
            let parser = context.parser(transport, Priority::Critical);
            intake = intake.with_inputs(InputReader::new(inputs.cell.clone(), self.ports.udp, parser));
            let log = linger::log_wait(context, agent).filter(|_| is_only_logged);
            intake = intake
                .with_coalescing(agent.coalescing_ns, context.topics.classifier(), log)
                .with_realtime_topics(context.topics.has_realtime(), config.storage.directory.is_some());
            if agent.role != Role::Tcp {
                intake = for_datagrams(context, assembly, agent, intake);
            }
            intake = intake.with_outbox((agent.role == Role::Udp && agent.index == 0).then(|| {
                let letters = assembly.letter_sender(context, agent);
                let backlogs = vec![assembly.observers.backlogs[dispatcher.index].clone()];
                OutboxReader::new(inputs.cell.decoding.clone(), letters, assembly.frames.clone(), backlogs)
            }));
            match socket {
                Socket::Xdp(backend) => {
                    assembly.observers.spans.extend(backend.spans());
                    add_agent(context, assembly, agent, *backend, intake);
                }
                Socket::Udp(backend) => add_agent(context, assembly, agent, *backend, intake),
                Socket::Tcp(backend, _) => add_agent(context, assembly, agent, *backend, intake),
            }
        }
    }
}

/// Lets a datagram source count pktgen's packets, and shed records under overload.
fn for_datagrams(context: &Context<'_>, assembly: &mut Assembly, agent: &PlacedAgent, mut intake: Intake) -> Intake {
    let is_socket = agent.role == Role::Udp;
    let queue_count = if is_socket { 1 } else { intake.pool.slots() / context.config.xdp.frames as usize };
    intake.pktgen.resize_with(queue_count, || assembly.observers.pktgen().recorder());
    intake.with_shedding(assembly.shed_notes(), is_socket)
}

fn add_agent(
    context: &Context<'_>,
    assembly: &mut Assembly,
    placed: &PlacedAgent,
    backend: impl BoxedBackend,
    intake: Intake,
) {
    let observers = &mut assembly.observers;
    observers.blocks.push(intake.counters.block());
    observers.ingest.push((placed.name.clone(), intake.counters.block()));
    observers.pending.push(intake.pending_gauge());
    let agent = IngestAgent::new(placed.name.clone(), backend, intake, context.run.state.clone());
    observers.drains.push((placed.name.clone(), agent.drain_status()));
    assembly.add(placed, BoxedBackend::boxed(agent));
}
