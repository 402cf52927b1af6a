//! Translates the configuration into the options for each `xdp.interface`, opens them, and logs any fallback.
//!
//! Each interface has its own XDP program, because its MAC addresses, multicast groups and MTU are its own.

use std::os::fd::OwnedFd;

use eventstream_config::{Config, Xdp};
use eventstream_nic::{
    ChecksumPolicy, NicError, NicSetup, PortSenders, PreparedNic, Require, SteerProgram, XdpOptions,
};

use super::multicast;
use crate::engine::EngineError;
use crate::topology::Nic;

const LOG_TARGET: &str = "eventstream::engine::sources";

/// The engine warns if more than this many queues have fewer than [`Xdp::BURST_FRAMES`] each.
const MANY_QUEUES: usize = 16;

/// Returns the networks that are allowed to send to each steered port.
pub(crate) fn port_senders(config: &Config) -> Vec<PortSenders> {
    let networks = |senders: &eventstream_config::Senders| {
        // The program leaves packets with a loopback source to the kernel socket.
        let networks = senders.networks().iter().filter(|network| !network.ip().is_loopback());
        let networks = networks.map(|network| (network.ip(), network.prefix()));
        (!senders.is_all()).then(|| networks.collect())
    };
    let of_ports = config.senders_of_steered_ports().into_iter();
    of_ports.map(|(port, senders)| PortSenders { port, networks: networks(&senders) }).collect()
}

/// Loads the XDP program of each interface, and allocates the UMEMs on `memory_node`. An unattended engine leaves out
/// the interfaces that are missing, unless a mode is required.
pub(crate) fn prepare_nics(config: &Config, memory_node: Option<u32>) -> Result<Vec<PreparedNic>, EngineError> {
    let may_be_missing = config.places.is_unattended && Nic::required(config) == Require::Any;
    let mut nics = Vec::new();
    for (interface, first_agent) in config.xdp.numbered_interfaces() {
        match PreparedNic::new(&XdpOptions { first_agent, memory_node, ..options(config, interface) }) {
            Ok(nic) => nics.push(nic),
            Err(NicError::Interface { .. }) if may_be_missing => {}
            Err(error) => return Err(EngineError(error.to_string())),
        }
    }
    Ok(nics)
}

fn options(config: &Config, interface: &str) -> XdpOptions {
    let xdp = &config.xdp;
    XdpOptions {
        interface_count: xdp.interface.len(),
        queues: Nic::selection(config).0.map(Vec::from),
        verify_udp_checksum: match xdp.verify_udp_checksum {
            eventstream_config::ChecksumPolicy::Auto => ChecksumPolicy::Auto,
            eventstream_config::ChecksumPolicy::Always => ChecksumPolicy::Always,
            eventstream_config::ChecksumPolicy::Never => ChecksumPolicy::Never,
        },
        busy_poll_budget: xdp.busy_poll.then_some(xdp.busy_poll_budget),
        rx_ring: xdp.rx_ring,
        // The fill ring is large enough to hand every free frame to the kernel.
        fill_ring: xdp.frames,
        channels: multicast::steered(config, interface),
        udp_address: config.listen.udp_address,
        udp_ports: config.steered_ports(),
        senders: port_senders(config),
        source_rate: config.udp.source_rate(),
        ..Nic::mode_options(config, interface)
    }
}

/// Opens the interfaces. In a restart, each reuses the predecessor's `links` that are at its position.
pub(crate) fn open_nics(
    nics: Vec<PreparedNic>,
    links: Vec<Vec<OwnedFd>>,
    is_restart: bool,
) -> Result<Vec<NicSetup>, EngineError> {
    let mut setups = Vec::<NicSetup>::new();
    for (mut nic, links) in nics.into_iter().zip(links) {
        nic.follow_pools(setups.iter().map(|setup| setup.queues.len() as u8).sum());
        let setup = if is_restart { nic.open_held(links) } else { nic.open() };
        setups.push(setup.inspect(log_fallbacks).map_err(|error| EngineError(error.to_string()))?);
    }
    Ok(setups)
}

fn log_fallbacks(setup: &NicSetup) {
    let interface = &setup.interface.name;
    if !setup.stale_removed.is_empty() {
        tracing::warn!(
            target: LOG_TARGET, %interface, programs = ?setup.stale_removed,
            "replaced XDP programs left attached by an engine that was killed"
        );
    }
    if setup.queues.len() > MANY_QUEUES && setup.frames() < Xdp::BURST_FRAMES {
        tracing::warn!(
            target: LOG_TARGET, %interface, queues = setup.modes.len(), frames = setup.frames(),
            "each NIC queue has so few frames that it may drop a short burst; use fewer queues (`ethtool -L`), or \
             raise xdp.frames"
        );
    }
    if let Some(reason) = &setup.jumbo_fallback {
        tracing::warn!(
            target: LOG_TARGET, %interface, mtu = setup.interface.mtu,
            "jumbo frames are not fully supported: {reason}. Run `eventstream doctor`"
        );
    }
    if let Some(reason) = setup.program.as_ref().and_then(SteerProgram::without_stamps) {
        tracing::info!(
            target: LOG_TARGET, %interface, %reason,
            "no XDP timestamps are available; latencies leave out the wait in the rx ring, including wakeup coalescing"
        );
    }
}
