//! Binds the ports of the configured inputs at startup, and updates them on reload.
//!
//! - **Thread**: the thread that builds the engine, then the control thread.
//! - **Output**: sockets for the ingest agents, and the input table that they read.
//! - **Invariant**: a change is applied completely or not at all, and never affects the ports of other inputs.

use std::net::IpAddr;
use std::sync::Arc;

use eventstream_collect::copies::{CopyRoute, CopyThread};
use eventstream_collect::decoding::DecodingHub;
use eventstream_config::{Config, Input, SocketLayout};
use eventstream_core::runtime::DrainStatus;
use eventstream_handover::{Descriptors, Name, Role};
use eventstream_ingest::Changes;
use eventstream_ingest::inputs::{InputCell, InputTable, UnknownDatagrams};
use eventstream_ingest::senders::SenderRules;
use eventstream_ingest::udp::{UdpChange, UdpRestartStep};
use eventstream_metrics::InputFlow;
use eventstream_nic::{NicSetup, SourceRefusal, Spread, UdpSocket, UdpSocketOptions};
use eventstream_server::{Admission, HandshakeThread, LineListener, TcpChange, TcpRestartStep};

use super::multicast::{self, Groups};
use super::nic::port_senders;
use super::udp_sockets;

/// The queues through which the control thread reaches each UDP and TCP agent.
#[derive(Default)]
pub(crate) struct AgentQueues {
    pub udp: Vec<Changes<UdpChange>>,
    pub tcp: Vec<Changes<TcpChange>>,
    pub udp_restart: Vec<Changes<UdpRestartStep>>,
    pub tcp_restart: Vec<Changes<(TcpRestartStep, DrainStatus)>>,
}

/// Manages the ports that inputs listen on.
pub(crate) struct InputPorts {
    pub(super) cell: Arc<InputCell>,
    /// Per-sender limits for the input ports and the native frame port.
    pub(super) senders: Arc<SenderRules>,
    pub layout: SocketLayout,
    pub agents: AgentQueues,
    pub(super) descriptors: Descriptors,
    /// Admission control for TCP clients.
    pub admission: Admission,
    pub handshakes: HandshakeThread,
    pub copies: CopyThread,
    /// The multicast groups of the inputs and of the native frame port.
    pub groups: Groups,
}

impl InputPorts {
    /// Opens the initial inputs, whose ports are already steered. Returns a message for the operator on failure.
    pub fn open(&mut self, config: &Config) -> Result<(), String> {
        self.serve(&[], config, || Ok(()))
    }

    /// Switches to the inputs and sender rules in `new`. Changes nothing on failure.
    pub fn change(&mut self, old: &[Input], new: &Config, nic: Option<&mut NicSetup>) -> Result<(), String> {
        CopyRoute::check_added(old, &new.inputs)?;
        let senders = port_senders(new);
        self.serve(old, new, || {
            let Some(nic) = nic else { return Ok(()) };
            nic.steer_from(&senders, &new.steered_ports(), &[])?;
            nic.program.as_mut().map_or(Ok(()), |program| program.set_channels(&multicast::steered(new)))
        })
    }

    fn serve(&mut self, old: &[Input], new: &Config, steer: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        // If several inputs share a UDP port, the input that receives the unicast traffic determines the bind address.
        let binds = |input: &Input, all: &[Input]| input.udp_port.is_none() || input.takes_unicast(all);
        let before = |input: &Input| {
            old.iter()
                .filter(|input| binds(input, old))
                .find(|old| (old.udp_port, old.tcp_port) == (input.udp_port, input.tcp_port))
        };
        new.inputs.iter().try_for_each(|input| self.cell.decoding.check(input))?;
        let certificates = self.handshakes.prepare(new)?;
        if new.inputs.iter().any(|input| !input.copy_to.is_empty()) {
            self.copies.start()?;
        }
        let mut bound = Vec::new();
        for input in new.inputs.iter().filter(|input| binds(input, &new.inputs)) {
            let failed = |error| format!("input {}: {error}", input.name);
            match before(input) {
                None => bound.push(self.bind(input, new).map_err(failed)?),
                Some(old) if old.address != input.address => {
                    return Err(failed(
                        "cannot change the address of a running input; reload without the input first, then add \
                         it again"
                            .to_owned(),
                    ));
                }
                Some(_) => {}
            }
        }
        for sockets in &bound {
            if let Bound::Udp(_, sockets) = sockets {
                self.groups.add_port(sockets);
            }
        }
        let groups = self.groups.prepare(new)?;
        // Publish the input table first, because an agent that sees an unknown port reloads the table.
        self.cell.publish(&new.inputs);
        let senders_before = self.senders.publish(new);
        if let Err(error) = steer() {
            self.cell.publish(old);
            self.senders.restore(senders_before);
            return Err(error);
        }
        self.cell.set_frame_port_closed(!new.udp.allow.is_all() && new.udp.allow.networks().is_empty());
        self.groups.commit(groups);
        self.handshakes.apply(certificates);
        let table = self.cell.load();
        for sockets in bound {
            match sockets {
                Bound::Udp(address, sockets) => {
                    self.descriptors.add_udp_port(Role::UdpInput, address, &sockets);
                    give(&self.agents.udp, sockets.into_iter().map(UdpChange::Add));
                }
                Bound::Tcp(address, mut listeners) => {
                    // An agent may accept a connection before it sees the `Replace` below, and must count it on the published entry.
                    for (agent, listener) in (0..).zip(&mut listeners) {
                        listener.register(&self.descriptors, address, agent);
                        let published = table.configured().iter().find(|entry| entry.input == listener.entry.input);
                        published.into_iter().for_each(|entry| listener.entry = entry.clone());
                    }
                    give(&self.agents.tcp, listeners.into_iter().map(TcpChange::Add));
                }
            }
        }
        for entry in table.configured().iter().filter(|entry| entry.input.tcp_port.is_some()) {
            give(&self.agents.tcp, self.agents.tcp.iter().map(|_| TcpChange::Replace(entry.clone())));
        }
        let is_gone = |old: &&Input| {
            !new.inputs.iter().any(|input| (old.udp_port, old.tcp_port) == (input.udp_port, input.tcp_port))
        };
        for gone in old.iter().filter(is_gone) {
            let role = if gone.udp_port.is_some() { Role::UdpInput } else { Role::TcpInput };
            self.descriptors.remove(|name| name.role == role && name.address.port() == gone.port());
            gone.udp_port
                .iter()
                .for_each(|port| give(&self.agents.udp, self.agents.udp.iter().map(|_| UdpChange::Remove(*port))));
            gone.tcp_port
                .iter()
                .for_each(|port| give(&self.agents.tcp, self.agents.tcp.iter().map(|_| TcpChange::Remove(*port))));
        }
        Ok(())
    }

    fn bind(&self, input: &Input, config: &Config) -> Result<Bound, String> {
        if input.udp_port.is_some() {
            let sockets = udp_sockets::bind_input(&self.descriptors, config, input, self.layout)?;
            return Ok(Bound::Udp(input.address.unwrap_or(config.listen.udp_address), sockets));
        }
        let address = input.address.unwrap_or(config.listen.tcp_address);
        let listeners = LineListener::open(&self.descriptors, input, address, self.agents.tcp.len(), &self.admission)?;
        Ok(Bound::Tcp(address, listeners))
    }

    /// Binds the sockets that an open input lacks. The port has `rule` as soon as the kernel accepts one.
    pub fn add_sockets(&mut self, config: &Config, input: &Input, rule: Spread) -> Result<(), String> {
        let options = udp_sockets::input_options(config, input);
        let sockets = self.descriptors.input_sockets(options.port);
        let missing = sockets.len()..self.layout.count_for(input);
        let Some(first) = sockets.first() else { return Ok(()) };
        // This fails if the port has never had a second socket.
        let _ = first.spread(rule);
        if missing.is_empty() {
            return Ok(());
        }
        let granted_bytes = UdpSocket::bind(&UdpSocketOptions { port: 0, ..options.clone() })?.receive_buffer_bytes();
        if first.receive_buffer_bytes().is_ok_and(|bytes| bytes > granted_bytes) {
            return Err("new sockets would get smaller buffers; grant CAP_NET_ADMIN or raise net.core.rmem_max".into());
        }
        for index in missing {
            let socket = UdpSocket::join_port(first, &options, Some(rule))?;
            let name = Name::socket(Role::UdpInput, (options.address, options.port).into(), index as u32);
            self.descriptors.add_udp(name, &socket);
            self.groups.add_port(std::slice::from_ref(&socket));
            self.agents.udp[index].push(UdpChange::Add(socket));
        }
        Ok(())
    }

    /// Leaves an input's port with only its first socket, and no program. The agents drain and close the others.
    pub fn keep_first_socket(&self, port: u16) {
        let sockets = self.descriptors.input_sockets(port);
        let Some((first, others @ [_, ..])) = sockets.split_first() else { return };
        udp_sockets::spread(first, Spread::Only(0));
        self.descriptors.remove(|name| name.role == Role::UdpInput && name.address.port() == port && name.index > 0);
        // If a socket cannot step aside, only the program keeps datagrams away from it.
        if others.iter().all(|socket| socket.step_aside().is_ok()) {
            udp_sockets::spread(first, Spread::ByPort);
        }
        give(&self.agents.udp[1..], others.iter().map(|_| UdpChange::Remove(port)));
    }

    /// Returns the agents' samples of datagrams that are not valid frames.
    pub fn unknown(&self) -> UnknownDatagrams {
        self.cell.unknown()
    }

    /// Returns a sample of the senders that the UDP agents have refused since the last call.
    pub fn refused_sources(&self) -> Vec<(SourceRefusal, IpAddr)> {
        self.senders.refused_sources()
    }

    /// Returns the table of active inputs.
    pub fn table(&self) -> Arc<InputTable> {
        self.cell.load()
    }

    /// Returns the counts of every input that this run has had.
    pub fn flows(&self) -> Vec<InputFlow> {
        self.cell.known().iter().map(|entry| entry.flow()).collect()
    }

    pub fn decoding(&self) -> Arc<DecodingHub> {
        self.cell.decoding.clone()
    }
}

/// The configured address and the sockets of a newly bound port, in the order of their agents.
enum Bound {
    Udp(IpAddr, Vec<UdpSocket>),
    Tcp(IpAddr, Vec<LineListener>),
}

fn give<T>(agents: &[Changes<T>], changes: impl Iterator<Item = T>) {
    agents.iter().zip(changes).for_each(|(agent, change)| agent.push(change));
}
