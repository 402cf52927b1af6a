//! Binds the UDP port, and warns when the host grants less than configured.

use crate::config::{self, Config, Input};
use crate::engine::EngineError;
use crate::nic::{self, Memberships, UdpSocket, UdpSocketOptions};

const LOG_TARGET: &str = "eventstream::engine::udp_sockets";

/// A port that was free just now.
pub(crate) fn free_port(config: &Config) -> Result<u16, EngineError> {
    let socket = UdpSocket::bind(&UdpSocketOptions { port: 0, ..options(config) }).map_err(EngineError)?;
    Ok(socket.local_port())
}

fn options(config: &Config) -> UdpSocketOptions {
    UdpSocketOptions {
        address: config.listen.udp_address,
        port: config.listen.udp_port,
        reuse_port: false,
        receive_buffer_bytes: config.udp.receive_buffer_bytes,
        gro: match config.udp.gro {
            config::Gro::Auto => nic::Gro::Auto,
            config::Gro::On => nic::Gro::On,
            config::Gro::Off => nic::Gro::Off,
        },
    }
}

/// The sockets of the port, one for each agent, and what holds its multicast groups.
pub(crate) fn bind(
    config: &Config,
    count: usize,
    interface_index: Option<u32>,
) -> Result<(Vec<UdpSocket>, Memberships), EngineError> {
    let options = options(config);
    let sockets = UdpSocket::bind_port(&options, count).map_err(EngineError)?;
    let Some(first) = sockets.first() else { return Ok((sockets, Memberships::default())) };
    if let Some(reason) = first.without_ipv6() {
        tracing::warn!(target: LOG_TARGET, %reason, "the host has no IPv6; receiving UDP events over IPv4 only");
    }
    // The kernel doubles what it grants, for its own overhead.
    let (wanted, granted) = (options.receive_buffer_bytes as usize, first.receive_buffer_bytes() / 2);
    if granted < wanted {
        tracing::warn!(
            target: LOG_TARGET,
            wanted,
            granted,
            "the kernel grants less than udp.receive_buffer_bytes, so long bursts may be lost; grant CAP_NET_ADMIN or raise \
             net.core.rmem_max"
        );
    }
    let memberships = match interface_index {
        Some(index) if !config.xdp.multicast_groups.is_empty() => join_groups(config, first, index)?,
        _ => Memberships::default(),
    };
    Ok((sockets, memberships))
}

/// The sockets of an input's port, one for each agent.
pub(crate) fn bind_input(config: &Config, input: &Input, port: u16, count: usize) -> Result<Vec<UdpSocket>, String> {
    let options = options(config);
    let address = input.address.unwrap_or(options.address);
    let sockets = UdpSocket::bind_port(&UdpSocketOptions { address, port, ..options }, count)?;
    if let Some(first) = sockets.first().filter(|_| !input.multicast_groups.is_empty()) {
        first.take_joined_groups().map_err(|error| format!("multicast groups: {}", nic::describe(&error)))?;
    }
    Ok(sockets)
}

fn join_groups(config: &Config, first: &UdpSocket, interface_index: u32) -> Result<Memberships, EngineError> {
    let failed = |error: String| EngineError(format!("{}: {error}", config.places.of("xdp.multicast_groups")));
    let groups = &config.xdp.multicast_groups;
    if let Some(group) = groups.iter().find(|group| group.is_ipv6() && !first.local_address().is_ipv6()) {
        return Err(failed(format!("{group} cannot be received: the UDP socket is bound to an IPv4 address")));
    }
    first.take_joined_groups().map_err(|error| failed(nic::describe(&error)))?;
    Memberships::join(groups, interface_index).map_err(failed)
}
