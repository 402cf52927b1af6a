//! The ports of configured inputs: bound at the start, and as a reload wants them.
//!
//! - **Thread**: the one that builds the engine, then control. **Out**: sockets for the UDP agents, and what agents know of inputs.
//! - **Invariant**: a change that cannot be made whole changes nothing; the ports of other inputs are not touched by any.

use std::net::IpAddr;
use std::sync::Arc;

use super::multicast::{self, Groups};
use super::{sources, udp_sockets};
use crate::config::{Config, Input};
use crate::ingest::Changes;
use crate::ingest::inputs::{InputCell, InputTable, UnknownDatagrams};
use crate::ingest::senders::SenderRules;
use crate::ingest::udp::UdpChange;
use crate::metrics::InputFlow;
use crate::nic::{NicSetup, SourceRefusal, UdpSocket};
use crate::server::{Admission, HandshakeThread, LineListener, TcpChange};

/// Where inputs come in.
pub(crate) struct InputPorts {
    cell: Arc<InputCell>,
    /// Limits on senders to them, and to the port for frames.
    senders: Arc<SenderRules>,
    /// To each UDP agent, and to each TCP agent.
    udp: Vec<Changes<UdpChange>>,
    tcp: Vec<Changes<TcpChange>>,
    /// Of TCP clients.
    admission: Admission,
    pub handshakes: HandshakeThread,
    /// The multicast groups of inputs, and of the port for frames.
    pub groups: Groups,
}

impl InputPorts {
    pub fn new(
        cell: Arc<InputCell>,
        senders: Arc<SenderRules>,
        udp: Vec<Changes<UdpChange>>,
        tcp: Vec<Changes<TcpChange>>,
        admission: Admission,
        handshakes: HandshakeThread,
        groups: Groups,
    ) -> Self {
        Self { cell, senders, udp, tcp, admission, handshakes, groups }
    }

    /// Serves the first inputs, whose ports the interface steers already. The reason on failure is for the operator.
    pub fn open(&mut self, config: &Config) -> Result<(), String> {
        self.serve(&[], config, || Ok(()))
    }

    /// Serves other inputs from now on, and other senders. On failure nothing has changed.
    pub fn change(&mut self, old: &[Input], new: &Config, nic: Option<&mut NicSetup>) -> Result<(), String> {
        let senders = sources::port_senders(new);
        self.serve(old, new, || {
            let Some(nic) = nic else { return Ok(()) };
            nic.steer_from(&senders, &new.steered_ports(), &[])?;
            nic.program.as_mut().map_or(Ok(()), |program| program.set_channels(&multicast::steered(new)))
        })
    }

    fn serve(&mut self, old: &[Input], new: &Config, steer: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        // Of the inputs that share a UDP port, the one that takes its unicast decides where the port is bound.
        let binds = |input: &Input, all: &[Input]| input.udp_port.is_none() || input.takes_unicast(all);
        let before = |input: &Input| {
            old.iter()
                .filter(|input| binds(input, old))
                .find(|old| (old.udp_port, old.tcp_port) == (input.udp_port, input.tcp_port))
        };
        let certificates = self.handshakes.prepare(new)?;
        let mut bound = Vec::new();
        for input in new.inputs.iter().filter(|input| binds(input, &new.inputs)) {
            let failed = |error| format!("input {}: {error}", input.name);
            match before(input) {
                None => bound.push(self.bind(input, new).map_err(failed)?),
                Some(old) if old.address != input.address => {
                    return Err(failed(
                        "it cannot change its address while it is served; reload without it first".to_owned(),
                    ));
                }
                Some(_) => {}
            }
        }
        for sockets in &bound {
            if let Bound::Udp(sockets) = sockets {
                self.groups.add_port(sockets);
            }
        }
        let groups = self.groups.prepare(new)?;
        // Agents that meet a port they do not know look for a newer list of inputs: it has to be there first.
        self.cell.publish(&new.inputs);
        let senders_before = self.senders.publish(new);
        if let Err(error) = steer() {
            self.cell.publish(old);
            self.senders.restore(senders_before);
            return Err(error);
        }
        self.groups.commit(groups);
        self.handshakes.apply(certificates);
        let table = self.cell.load();
        for sockets in bound {
            match sockets {
                Bound::Udp(sockets) => give(&self.udp, sockets.into_iter().map(UdpChange::Add)),
                Bound::Tcp(mut listeners) => {
                    // An agent may accept a connection before it sees the `Replace` below, and must count it on the published entry.
                    for listener in &mut listeners {
                        let published = table.configured().iter().find(|entry| entry.input == listener.entry.input);
                        published.into_iter().for_each(|entry| listener.entry = entry.clone());
                    }
                    give(&self.tcp, listeners.into_iter().map(TcpChange::Add));
                }
            }
        }
        for entry in table.configured().iter().filter(|entry| entry.input.tcp_port.is_some()) {
            give(&self.tcp, self.tcp.iter().map(|_| TcpChange::Replace(entry.clone())));
        }
        let is_gone = |old: &&Input| {
            !new.inputs.iter().any(|input| (old.udp_port, old.tcp_port) == (input.udp_port, input.tcp_port))
        };
        for gone in old.iter().filter(is_gone) {
            gone.udp_port.iter().for_each(|port| give(&self.udp, self.udp.iter().map(|_| UdpChange::Remove(*port))));
            gone.tcp_port.iter().for_each(|port| give(&self.tcp, self.tcp.iter().map(|_| TcpChange::Remove(*port))));
        }
        Ok(())
    }

    fn bind(&self, input: &Input, config: &Config) -> Result<Bound, String> {
        if let Some(port) = input.udp_port {
            return udp_sockets::bind_input(config, input, port, self.udp.len()).map(Bound::Udp);
        }
        let address = input.address.unwrap_or(config.listen.tcp_address);
        LineListener::bind(input, address, self.tcp.len(), &self.admission).map(Bound::Tcp)
    }

    /// What agents show of datagrams that are no frames.
    pub fn unknown(&self) -> UnknownDatagrams {
        self.cell.unknown()
    }

    /// Some of the senders that UDP agents have refused since the last call.
    pub fn refused_sources(&self) -> Vec<(SourceRefusal, IpAddr)> {
        self.senders.refused_sources()
    }

    /// Returns the inputs that are in force.
    pub fn table(&self) -> Arc<InputTable> {
        self.cell.load()
    }

    /// What has come in for each input.
    pub fn flows(&self) -> Vec<InputFlow> {
        self.cell.known().iter().map(|entry| entry.flow()).collect()
    }
}

/// The sockets of a new port, one for each agent of its kind.
enum Bound {
    Udp(Vec<UdpSocket>),
    Tcp(Vec<LineListener>),
}

fn give<T>(agents: &[Changes<T>], changes: impl Iterator<Item = T>) {
    agents.iter().zip(changes).for_each(|(agent, change)| agent.push(change));
}
