//! Binds the UDP sockets, and warns if the host cannot provide the configured options.

use std::net::SocketAddr;

use eventstream_config::{Config, Input, SocketLayout};
use eventstream_handover::{Descriptors, Role};
use eventstream_nic::{SocketHandle, Spread, UdpSocket, UdpSocketOptions};

use crate::engine::EngineError;

const LOG_TARGET: &str = "eventstream::engine::udp_sockets";

/// Binds a socket to `address` and closes it again. Returns its port, which is a free one if `address` has none.
pub(crate) fn probe(config: &Config, address: SocketAddr) -> Result<u16, String> {
    let socket = UdpSocket::bind(&UdpSocketOptions { address: address.ip(), port: address.port(), ..options(config) })?;
    Ok(socket.local_port())
}

pub(super) fn options(config: &Config) -> UdpSocketOptions {
    UdpSocketOptions {
        address: config.listen.udp_address,
        port: config.listen.udp_port,
        reuse_port: false,
        receive_buffer_bytes: config.udp.receive_buffer_bytes,
        gro: match config.udp.gro {
            eventstream_config::Gro::Auto => eventstream_nic::Gro::Auto,
            eventstream_config::Gro::On => eventstream_nic::Gro::On,
            eventstream_config::Gro::Off => eventstream_nic::Gro::Off,
        },
    }
}

/// Binds `count` sockets to `listen.udp_port`.
pub(crate) fn bind(descriptors: &Descriptors, config: &Config, count: usize) -> Result<Vec<UdpSocket>, EngineError> {
    let options = options(config);
    let sockets = descriptors.bind_udp(Role::Udp, &options, count).map_err(EngineError)?;
    descriptors.add_udp_port(Role::Udp, options.address, &sockets);
    let failed = |error| EngineError(format!("cannot tell local senders from others on listen.udp_port: {error}"));
    sockets.iter().try_for_each(UdpSocket::report_interfaces).map_err(failed)?;
    let Some(first) = sockets.first() else { return Ok(sockets) };
    // The port may have been an input of a run that crashed.
    spread(&first.handle(), Spread::ByPort);
    if let Some(reason) = first.without_ipv6() {
        tracing::warn!(target: LOG_TARGET, %reason, "the host has no IPv6; receiving UDP events over IPv4 only");
    }
    if first.gro() && options.gro != eventstream_nic::Gro::On {
        tracing::warn!(target: LOG_TARGET, "udp.gro stays on for inherited sockets; stop and start the engine to turn it off");
    }
    // The kernel reports twice the granted size, to account for its own overhead.
    let (wanted, granted) = (options.receive_buffer_bytes as usize, first.receive_buffer_bytes() / 2);
    if granted < wanted {
        tracing::warn!(
            target: LOG_TARGET,
            wanted,
            granted,
            "the kernel granted a smaller receive buffer than requested (udp.receive_buffer_bytes), so long \
             bursts may be lost; grant CAP_NET_ADMIN or raise net.core.rmem_max"
        );
    }
    if config.xdp.is_on() && config.xdp.multicast_groups.contains(&options.address) {
        leave_group_to_its_socket(first).map_err(EngineError)?;
    }
    Ok(sockets)
}

pub(super) fn input_options(config: &Config, input: &Input) -> UdpSocketOptions {
    let options = options(config);
    UdpSocketOptions { address: input.address.unwrap_or(options.address), port: input.port(), ..options }
}

/// Sets the rule by which the kernel chooses among the sockets on the port of `first`.
pub(crate) fn spread(first: &SocketHandle, rule: Spread) {
    if let Err(error) = first.spread(rule) {
        tracing::warn!(
            target: LOG_TARGET, %error,
            "cannot choose a socket for each sender, so a host's datagrams may be reordered; set udp.sockets to 1"
        );
    }
}

/// Returns the lasting rule for an input that has `count` sockets.
pub(crate) fn input_rule(layout: SocketLayout, count: usize) -> Spread {
    if layout.is_by_address { Spread::ByAddress(count) } else { Spread::ByPort }
}

/// Returns the sockets of an input's port. In a restart, a port gets no further socket and no new rule until this run
/// serves, because a predecessor that resumes would be left with them.
pub(crate) fn bind_input(
    descriptors: &Descriptors,
    config: &Config,
    input: &Input,
    layout: SocketLayout,
) -> Result<Vec<UdpSocket>, String> {
    let options = input_options(config, input);
    let inherited_count = descriptors.inherited_udp_count(Role::UdpInput, (options.address, options.port).into());
    let count = inherited_count.unwrap_or(usize::MAX).clamp(1, layout.count_for(input, &config.inputs));
    let rule = input_rule(layout, count);
    let sockets = descriptors.bind_spread_udp(Role::UdpInput, &options, count, rule)?;
    if inherited_count.is_none() {
        spread(&sockets[0].handle(), rule);
    }
    if options.address.is_multicast() {
        leave_group_to_its_socket(&sockets[0])?;
    }
    Ok(sockets)
}

/// Prevents a socket bound to a multicast address from also receiving datagrams intended for the group's dedicated
/// socket.
fn leave_group_to_its_socket(socket: &UdpSocket) -> Result<(), String> {
    socket
        .ignore_other_groups()
        .map_err(|error| format!("cannot set multicast options: {}", eventstream_nic::describe(&error)))
}
