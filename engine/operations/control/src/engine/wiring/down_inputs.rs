//! Keeps track of the inputs that could not start, by port.
//!
//! - **Thread**: the thread that builds the engine, then the control thread.
//! - **Invariant**: no agent reads a port that is down. Its inherited sockets stay open, and their datagrams are either
//!   read later, passed to the next run, or counted as dropped.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_config::{Config, Input};
use eventstream_handover::{Descriptors, Name, Role};
use eventstream_metrics::{Counter, CounterBlock, Counters};
use eventstream_nic::UdpSocket;
use eventstream_server::LineListener;

/// The UDP port and the TCP port of an input, of which one is set. Inputs that share a port start together.
pub(crate) type Port = (Option<u16>, Option<u16>);

pub(crate) fn port_of(input: &Input) -> Port {
    (input.udp_port, input.tcp_port)
}

/// The configured address and the sockets of a newly bound port, in the order of their agents.
pub(super) enum Bound {
    Udp(IpAddr, Vec<UdpSocket>),
    Tcp(IpAddr, Vec<LineListener>),
}

impl Bound {
    /// Registers the sockets for the next run.
    pub fn register(&self, descriptors: &Descriptors) {
        match self {
            Self::Udp(address, sockets) => descriptors.add_udp_port(Role::UdpInput, *address, sockets),
            Self::Tcp(address, listeners) => {
                (0..).zip(listeners).for_each(|(agent, listener)| listener.register(descriptors, *address, agent));
            }
        }
    }
}

#[derive(Default)]
pub(crate) struct DownInputs {
    /// The reason why each port is down.
    pub errors: BTreeMap<Port, String>,
    pub(super) inherited: BTreeMap<Port, Bound>,
    counters: Counters,
}

impl DownInputs {
    pub fn contains(&self, input: &Input) -> bool {
        self.errors.contains_key(&port_of(input))
    }

    pub fn counters(&self) -> Arc<CounterBlock> {
        self.counters.block()
    }

    /// Empties the sockets that the next run will not receive.
    pub fn discard_unkept(&mut self, descriptors: &Descriptors) {
        for bound in self.inherited.values_mut() {
            let Bound::Udp(address, sockets) = bound else { continue };
            let name = |index, port| Name::socket(Role::UdpInput, SocketAddr::new(*address, port), index as u32);
            let mut indexed = sockets.iter().enumerate();
            let first = indexed.position(|(index, socket)| !descriptors.is_kept(name(index, socket.local_port())));
            for socket in sockets.split_off(first.unwrap_or(sockets.len())) {
                discard(&mut self.counters, &socket);
            }
        }
    }

    /// Closes the sockets of a port that is no longer configured.
    pub(super) fn close(&mut self, port: Port) {
        if let Some(Bound::Udp(_, sockets)) = self.inherited.remove(&port) {
            sockets.iter().for_each(|socket| _ = discard(&mut self.counters, socket));
        }
    }
}

/// Returns `config` without the inputs on the ports that have an error.
pub(crate) fn without_ports<T>(config: &Config, errors: &BTreeMap<Port, T>) -> Config {
    let mut config = config.clone();
    config.inputs.retain(|input| !errors.contains_key(&port_of(input)));
    config
}

/// Returns the ports that wait for a lookup table, each with the reason.
pub(crate) fn table_errors(config: &Config) -> BTreeMap<Port, String> {
    config.inputs.iter().filter_map(|input| Some((port_of(input), input.table_error()?.to_owned()))).collect()
}

/// Empties a socket that no input can interpret, and counts its datagrams as dropped. Returns how many were queued.
pub(crate) fn discard(counters: &mut Counters, socket: &UdpSocket) -> u64 {
    let counted = socket.counted_drops().load(Ordering::Relaxed);
    let queued_count = socket.discard_queue().unwrap_or(0);
    let dropped_count = socket.drops().map_or(0, |drops| drops.wrapping_sub(counted));
    counters.add(Counter::DATAGRAMS_SOCKET_DROPPED, queued_count + u64::from(dropped_count));
    counters.add(Counter::DATAGRAMS_SOCKET_REFUSED, queued_count);
    counters.flush();
    queued_count
}
