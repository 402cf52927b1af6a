//! The listening socket: binding it, and accepting a bounded number of connections a duty cycle.
//!
//! - **Thread**: the ingest agent's. **In**: connections the kernel completed. **Out**: non-blocking sockets.
//! - **Overload**: out of descriptors or memory, it pauses: the backlog keeps what came, and nothing spins. It is
//!   watched edge-triggered, so a backlog that is left alone (pause, drain) does not keep the runner awake.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::handover::{Accepted, Inlet};
use crate::memory::off_data_path;
use crate::nic::{PortKind, port_holder};
use crate::runtime::clock::Nanos;

const LOG_TARGET: &str = "eventstream::ingest::tcp::listener";

/// Connections that the kernel queues between two duty cycles. It caps this at `net.core.somaxconn` (4096 by default).
pub(super) const BACKLOG: i32 = 4096;
/// How long accepting pauses after the process or the host ran out of descriptors or memory.
const EXHAUSTED_PAUSE_NS: Nanos = 100_000_000;

/// Interval between checks whether the engine accepts clients.
const CLOSED_PAUSE_NS: Nanos = 5_000_000;

/// Whether the engine accepts clients. Until then they wait in the kernel's backlog, so that many clients at once do not delay the start.
#[derive(Clone, Debug, Default)]
pub struct Admission(Arc<AtomicBool>);

impl Admission {
    pub fn open(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

pub(super) struct Listener {
    source: Source,
    port: u16,
    /// The backlog may hold something: set by epoll, cleared by finding it empty.
    ready: bool,
    not_before: Nanos,
    /// Absent once it is open.
    admission: Option<Admission>,
}

/// Where connections come from.
enum Source {
    Port(OwnedFd),
    /// Another thread accepts them.
    Relay(Inlet),
}

impl Listener {
    /// Takes connections from `inlet` instead of the port. Returns the port's socket, and what its clients wait for. `None`: it does so
    /// already.
    pub(super) fn relayed(self, inlet: Inlet) -> Option<(Self, OwnedFd, Option<Admission>)> {
        let Source::Port(socket) = self.source else { return None };
        let admission = self.admission.clone();
        Some((Self { source: Source::Relay(inlet), ..self }, socket, admission))
    }

    /// Listens for the `agent`-th of `agents` that share the port.
    pub(super) fn bind(address: IpAddr, port: u16, agent: u32, agents: u32) -> Result<Self, String> {
        match Self::try_bind(address, port, agent, agents) {
            Err(Errno::AFNOSUPPORT | Errno::ADDRNOTAVAIL) if address == Ipv6Addr::UNSPECIFIED => {
                if agent == 0 {
                    tracing::warn!(target: LOG_TARGET, "the host has no IPv6: TCP clients are served over IPv4 only");
                }
                Self::bind(Ipv4Addr::UNSPECIFIED.into(), port, agent, agents)
            }
            bound => bound.map_err(|error| refusal(SocketAddr::new(address, port), error)),
        }
    }

    fn try_bind(address: IpAddr, port: u16, agent: u32, agents: u32) -> Result<Self, Errno> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
        // Without this, connections in TIME_WAIT would hold the port for a minute after a restart.
        sockopt::set_socket_reuseaddr(&socket, true)?;
        // The first one must not share the port while it binds it: another engine may have it.
        if agent > 0 {
            sockopt::set_socket_reuseport(&socket, true)?;
        }
        if address.is_ipv6() {
            // One socket for both families, whatever net.ipv6.bindv6only says.
            sockopt::set_ipv6_v6only(&socket, false)?;
        }
        rustix::net::bind(&socket, &SocketAddr::new(address, port))?;
        rustix::net::listen(&socket, BACKLOG)?;
        if agents > 1 {
            sockopt::set_socket_reuseport(&socket, true)?;
        }
        let port = SocketAddr::try_from(rustix::net::getsockname(&socket)?)?.port();
        Ok(Self { source: Source::Port(socket), port, ready: false, not_before: 0, admission: None })
    }

    pub(super) fn is_relayed(&self) -> bool {
        matches!(self.source, Source::Relay(_))
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn wait_for(&mut self, admission: Admission) {
        self.admission = Some(admission);
    }

    pub(super) fn set_ready(&mut self) {
        self.ready = true;
    }

    /// When accepting goes on if the backlog may hold something.
    pub(super) fn due(&self) -> Option<Nanos> {
        self.ready.then_some(self.not_before)
    }

    /// The next connection, if there is one and nothing is short.
    ///
    /// Also returns the peer's address, unless the connection is relayed. `getpeername` would fail if the peer has already reset it.
    pub(super) fn accept(&mut self, now: Nanos) -> Option<(Accepted, Option<SocketAddr>)> {
        let _ = self.admission.take_if(|admission| admission.is_open());
        if self.ready && self.admission.is_some() {
            self.not_before = now + CLOSED_PAUSE_NS;
        }
        while self.ready && now >= self.not_before {
            let port = match &self.source {
                Source::Port(port) => port,
                Source::Relay(inlet) => {
                    let accepted = off_data_path(|| inlet.waiting.try_recv().ok());
                    self.ready = accepted.is_some();
                    return accepted.map(|accepted| (accepted, None));
                }
            };
            match rustix::net::acceptfrom_with(port, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK) {
                Ok((socket, peer)) => {
                    return Some((Accepted { socket, origin: None }, peer.and_then(|peer| peer.try_into().ok())));
                }
                Err(Errno::AGAIN) => self.ready = false,
                Err(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM) => {
                    self.not_before = now + EXHAUSTED_PAUSE_NS;
                }
                // Errors of the one connection that was next (accept(2) names them); it is gone.
                Err(Errno::CONNABORTED | Errno::INTR | Errno::PROTO | Errno::PERM) => {}
                // Linux passes pending network errors of the new socket on: neither fatal nor worth a spin.
                Err(_) => self.not_before = now + EXHAUSTED_PAUSE_NS,
            }
        }
        None
    }
}

fn refusal(address: SocketAddr, error: Errno) -> String {
    let holder =
        if error == Errno::ADDRINUSE { format!(": {}", port_holder(PortKind::Tcp, address)) } else { String::new() };
    format!("cannot listen on TCP {address}: {error}{holder}")
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.source {
            Source::Port(socket) => socket.as_fd(),
            Source::Relay(inlet) => inlet.announcement.as_fd(),
        }
    }
}
