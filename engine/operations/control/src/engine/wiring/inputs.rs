//! Binds the ports of the configured inputs at startup, and updates them on reload.
//!
//! - **Thread**: the thread that builds the engine, then the control thread.
//! - **Output**: sockets for the ingest agents, and the input table that they read.
//! - **Invariant**: a change is applied completely or not at all, and never affects the ports of other inputs. Only an
//!   unattended start leaves an input [down](super::down_inputs), and it may then stay down through later changes.

use std::sync::Arc;

use eventstream_collect::copies::{CopyRoute, CopyThread};
use eventstream_config::{Config, Input, SocketLayout};
use eventstream_core::runtime::DrainStatus;
use eventstream_handover::{Descriptors, Name, Role};
use eventstream_ingest::Changes;
use eventstream_ingest::inputs::{InputCell, InputTable};
use eventstream_ingest::senders::SenderRules;
use eventstream_ingest::udp::UdpChange;
use eventstream_nic::{NicSetup, Spread, UdpSocket, UdpSocketOptions};
use eventstream_server::tls::{TlsStatus, Tolerance};
use eventstream_server::{Admission, HandshakeThread, InputCertificates, LineListener, TcpChange, TcpRestartStep};

use super::down_inputs::{Bound, DownInputs, port_of, table_errors, without_ports};
use super::multicast::{self, Groups};
use super::nic::port_senders;
use super::udp_sockets;

/// The queues through which the control thread reaches each UDP and TCP agent.
#[derive(Default)]
pub(crate) struct AgentQueues {
    pub udp: Vec<Changes<UdpChange>>,
    pub tcp: Vec<Changes<TcpChange>>,
    pub tcp_restart: Vec<Changes<(TcpRestartStep, DrainStatus)>>,
}

/// Manages the ports that inputs listen on.
pub(crate) struct InputPorts {
    pub(super) cell: Arc<InputCell>,
    /// Per-sender limits for the input ports and the native frame port.
    pub senders: Arc<SenderRules>,
    pub layout: SocketLayout,
    pub agents: AgentQueues,
    pub(super) descriptors: Descriptors,
    /// Admission control for TCP clients.
    pub admission: Admission,
    pub handshakes: HandshakeThread,
    pub copies: CopyThread,
    /// The multicast groups of the inputs and of the native frame port.
    pub groups: Groups,
    pub down: DownInputs,
}

/// The reason for a change of the inputs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    Start,
    Reload,
    /// Another attempt to start the inputs that are down. The others keep their certificates.
    Retry,
}

impl InputPorts {
    /// Opens the initial inputs, whose ports are already steered. Returns a message for the operator on failure.
    pub fn open(&mut self, config: &Config) -> Result<(), String> {
        self.change(&[], config, &mut [], Occasion::Start).map(drop)
    }

    /// Reads the inputs' certificates. A fault is accepted only if it does not make a running input worse.
    pub fn read_certificates(&self, config: &Config, occasion: Occasion) -> Result<InputCertificates, String> {
        let running = self.handshakes.statuses();
        InputCertificates::load_with(config, &|input| match occasion {
            _ if self.may_stay_down(input, config, occasion) => Some(Tolerance::Files),
            Occasion::Start => Some(Tolerance::Dates),
            Occasion::Reload => Some(running.get(&input.port()).map(TlsStatus::tolerance).unwrap_or_default()),
            Occasion::Retry => None,
        })
    }

    fn may_stay_down(&self, input: &Input, config: &Config, occasion: Occasion) -> bool {
        self.down.contains(input) || occasion == Occasion::Start && config.places.is_unattended
    }

    /// Makes the XDP programs steer the ports and channels of `config`. They all get the same ports and senders, so the
    /// first one rejects those that do not fit, before any other has changed.
    pub fn steer(config: &Config, nics: &mut [NicSetup]) -> Result<(), String> {
        for nic in nics {
            nic.steer_from(&port_senders(config), &config.steered_ports(), &[])?;
            let channels = multicast::steered(config, nic.name());
            nic.program.iter_mut().try_for_each(|program| program.set_channels(&channels))?;
        }
        Ok(())
    }

    /// Switches to the inputs and sender rules in `new`. Changes nothing on failure. Returns `false` if a retry has
    /// started no input.
    pub fn change(
        &mut self,
        old: &[Input],
        new: &Config,
        nics: &mut [NicSetup],
        occasion: Occasion,
    ) -> Result<bool, String> {
        if occasion == Occasion::Reload {
            CopyRoute::check_added(old, &new.inputs)?;
        }
        // If several inputs share a UDP port, the input that receives the unicast traffic determines the bind address.
        let binds = |input: &Input, all: &[Input]| input.udp_port.is_none() || input.takes_unicast(all);
        let before =
            |input: &Input| old.iter().filter(|input| binds(input, old)).find(|old| port_of(old) == port_of(input));
        new.inputs.iter().try_for_each(|input| self.cell.decoding.check(input))?;
        let certificates = self.read_certificates(new, occasion)?;
        self.handshakes.start(new)?;
        if new.inputs.iter().any(|input| !input.copy_to.is_empty()) {
            self.copies.start()?;
        }
        let mut errors = table_errors(new);
        let mut bound = Vec::new();
        for input in new.inputs.iter().filter(|input| binds(input, &new.inputs)) {
            let (port, failed) = (port_of(input), |error| format!("input {}: {error}", input.name));
            errors.extend(certificates.failure(input).map(|error| (port, error.to_owned())));
            let is_moved = before(input).is_some_and(|old| old.address != input.address);
            if self.down.inherited.contains_key(&port) || before(input).is_some() && !self.down.contains(input) {
                if is_moved {
                    return Err(failed(
                        "cannot change the address of a running input; reload without the input first, then add \
                         it again"
                            .to_owned(),
                    ));
                }
            } else if !errors.contains_key(&port) || self.has_inherited(input, new) {
                match self.bind(input, new) {
                    Ok(sockets) => bound.push((port, sockets)),
                    Err(error) if is_moved => return Err(failed(error)),
                    Err(error) => drop(errors.insert(port, error)),
                }
            }
            if let Some(error) = errors.get(&port).filter(|_| !self.may_stay_down(input, new, occasion)) {
                return Err(failed(error.clone()));
            }
        }
        if occasion == Occasion::Retry && errors.len() == self.down.errors.len() {
            self.down.errors = errors;
            return Ok(false);
        }
        for (port, sockets) in bound.iter().map(|(port, sockets)| (port, sockets)).chain(&self.down.inherited) {
            if let Bound::Udp(_, sockets) = sockets
                && !errors.contains_key(port)
            {
                self.groups.add_port(sockets);
            }
        }
        let running = without_ports(new, &errors);
        let may_wait = |port| match occasion {
            Occasion::Start => new.places.is_unattended,
            _ => self.down.errors.contains_key(&(Some(port), None)),
        };
        let groups = self.groups.prepare(&running, &may_wait)?;
        // Publish the input table first, because an agent that sees an unknown port reloads the table.
        self.cell.publish(&new.inputs);
        let senders_before = self.senders.publish(new);
        if let Err(error) = Self::steer(&running, nics) {
            self.cell.publish(old);
            self.senders.restore(senders_before);
            return Err(error);
        }
        self.cell.set_frame_port_closed(new.native_senders().excludes_other_hosts());
        self.groups.commit(groups);
        self.handshakes.apply(certificates);
        let table = self.cell.load();
        let is_gone = |old: &&Input| !new.inputs.iter().any(|input| port_of(old) == port_of(input));
        old.iter().filter(is_gone).for_each(|gone| self.down.close(port_of(gone)));
        bound.iter().for_each(|(_, sockets)| sockets.register(&self.descriptors));
        let has_sockets = |port| self.down.inherited.contains_key(&port) || bound.iter().any(|(it, _)| *it == port);
        let down = new.inputs.iter().filter(|input| errors.contains_key(&port_of(input)));
        self.cell.decoding.note_down(&down.map(|input| (&*input.name, has_sockets(port_of(input)))).collect());
        for (port, sockets) in bound.into_iter().chain(std::mem::take(&mut self.down.inherited)) {
            match sockets {
                _ if errors.contains_key(&port) => drop(self.down.inherited.insert(port, sockets)),
                Bound::Udp(_, sockets) => {
                    give(&self.agents.udp, sockets.into_iter().map(|socket| UdpChange::Add(socket, None)))
                }
                Bound::Tcp(_, mut listeners) => {
                    // An agent may accept a connection before it sees the `Replace` below, and must count it on the published entry.
                    for listener in &mut listeners {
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
        for gone in old.iter().filter(is_gone) {
            let role = if gone.udp_port.is_some() { Role::UdpInput } else { Role::TcpInput };
            self.descriptors.remove(|name| name.role == role && name.address.port() == gone.port());
            gone.udp_port.iter().for_each(|port| {
                give(&self.agents.udp, self.agents.udp.iter().map(|_| UdpChange::Remove(*port, None)))
            });
            gone.tcp_port
                .iter()
                .for_each(|port| give(&self.agents.tcp, self.agents.tcp.iter().map(|_| TcpChange::Remove(*port))));
        }
        self.down.errors = errors;
        Ok(true)
    }

    fn has_inherited(&self, input: &Input, config: &Config) -> bool {
        let role = if input.udp_port.is_some() { Role::UdpInput } else { Role::TcpInput };
        self.descriptors.has_inherited(role, input.socket_address(&config.listen))
    }

    fn bind(&self, input: &Input, config: &Config) -> Result<Bound, String> {
        let address = input.socket_address(&config.listen).ip();
        if input.udp_port.is_some() {
            let sockets = udp_sockets::bind_input(&self.descriptors, config, input, self.layout)?;
            return Ok(Bound::Udp(address, sockets));
        }
        let listeners = LineListener::open(&self.descriptors, input, address, self.agents.tcp.len(), &self.admission)?;
        Ok(Bound::Tcp(address, listeners))
    }

    /// Binds the sockets that an open input lacks. The port has `rule` as soon as the kernel accepts one.
    pub fn add_sockets(&mut self, config: &Config, input: &Input, rule: Spread) -> Result<(), String> {
        let options = udp_sockets::input_options(config, input);
        let sockets = self.descriptors.input_sockets(options.port);
        let missing = sockets.len()..self.layout.count_for(input, &config.inputs);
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
            self.agents.udp[index].push(UdpChange::Add(socket, None));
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
        give(&self.agents.udp[1..], others.iter().map(|_| UdpChange::Remove(port, None)));
    }

    /// Returns the table of active inputs.
    pub fn table(&self) -> Arc<InputTable> {
        self.cell.load()
    }
}

fn give<T>(agents: &[Changes<T>], changes: impl Iterator<Item = T>) {
    agents.iter().zip(changes).for_each(|(agent, change)| agent.push(change));
}
