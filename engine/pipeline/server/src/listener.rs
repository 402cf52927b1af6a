//! Binds the listening socket and accepts a bounded number of connections per duty cycle.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Input**: connections from the kernel's accept queue.
//! - **Output**: non-blocking sockets.
//! - **Overload**: if file descriptors or memory run out, accepting pauses instead of spinning, and connections wait in
//!   the backlog. The socket is edge-triggered, so a backlog that is ignored during a pause or drain does not keep the
//!   runner awake.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::clock::Nanos;
use eventstream_handover::{Descriptors, Name, Role};
use eventstream_nic::{PortKind, port_holder};
use rustix::io::Errno;
use rustix::net::SocketFlags;

use super::handover::{Accepted, Inlet};

const LOG_TARGET: &str = "eventstream::ingest::tcp::listener";

/// How long to pause accepting after the process or the host runs out of file descriptors or memory.
const EXHAUSTED_PAUSE_NS: Nanos = 100_000_000;

/// Interval for checking whether the engine may start accepting clients.
const CLOSED_PAUSE_NS: Nanos = 5_000_000;

/// A flag that allows the engine to accept clients. Until it is set, clients wait in the kernel's backlog, so that a
/// burst of connections does not delay startup.
#[derive(Clone, Debug, Default)]
pub struct Admission(Arc<AtomicBool>);

impl Admission {
    pub fn open(&self) {
        // Release: pairs with the Acquire load in the worker's `tick`.
        self.0.store(true, Ordering::Release);
    }

    /// Returns the flag, for the workers.
    pub fn flag(&self) -> Arc<AtomicBool> {
        self.0.clone()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

pub(super) struct Listener {
    source: Source,
    port: u16,
    /// Whether the backlog may be non-empty. Set by epoll, and cleared when `accept` would block.
    ready: bool,
    not_before: Nanos,
    /// The flag that must be set before any clients are accepted. `None` once it has been set.
    admission: Option<Admission>,
}

/// The source of a listener's connections.
enum Source {
    Port(OwnedFd),
    /// Another thread accepts the connections and passes them on.
    Relay(Inlet),
}

impl Listener {
    /// Switches to taking connections from `inlet`. Returns the new listener, the listening socket and its admission
    /// flag, or `None` if the listener is already relayed.
    pub(super) fn relayed(self, inlet: Inlet) -> Option<(Self, OwnedFd, Option<Admission>)> {
        let Source::Port(socket) = self.source else { return None };
        let admission = self.admission.clone();
        Some((Self { source: Source::Relay(inlet), ..self }, socket, admission))
    }

    /// Opens the listener for agent number `agent`, out of `agents` that share the port.
    pub(super) fn bind(
        descriptors: &Descriptors,
        role: Role,
        address: SocketAddr,
        agent: u32,
        agents: u32,
    ) -> Result<Self, String> {
        match descriptors.listen(role, address, agent, agents) {
            Err(Errno::AFNOSUPPORT | Errno::ADDRNOTAVAIL) if address.ip() == Ipv6Addr::UNSPECIFIED => {
                if agent == 0 {
                    tracing::warn!(target: LOG_TARGET, "the host has no IPv6; accepting TCP clients over IPv4 only");
                }
                Self::bind(descriptors, role, (Ipv4Addr::UNSPECIFIED, address.port()).into(), agent, agents)
            }
            bound => bound.map(|(socket, port)| Self::new(socket, port)).map_err(|error| refusal(address, error)),
        }
    }

    pub(super) fn new(socket: OwnedFd, port: u16) -> Self {
        Self { source: Source::Port(socket), port, ready: false, not_before: 0, admission: None }
    }

    /// Registers the listener for the next restart. `address` is the configured one.
    pub(super) fn register(&self, descriptors: &Descriptors, role: Role, address: IpAddr, agent: u32) {
        descriptors.add(Name::socket(role, SocketAddr::new(address, self.port), agent), self.as_fd());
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

    /// Returns when to try accepting again, or `None` if the backlog is empty.
    pub(super) fn due(&self) -> Option<Nanos> {
        self.ready.then_some(self.not_before)
    }

    /// Accepts the next connection. Returns `None` if there is none, or if accepting is paused.
    ///
    /// Also returns the peer's address, unless the connection is relayed. A later `getpeername` would fail if the peer
    /// had already reset the connection.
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
                // These errors affect only the connection being accepted, which is now gone. See accept(2).
                Err(Errno::CONNABORTED | Errno::INTR | Errno::PROTO | Errno::PERM) => {}
                // Linux returns pending network errors of the new socket here. They are not fatal, but back off to
                // avoid spinning.
                Err(_) => self.not_before = now + EXHAUSTED_PAUSE_NS,
            }
        }
        None
    }
}

/// Checks that a listener can be bound to `address`.
pub fn check_address(address: SocketAddr) -> Result<(), String> {
    Listener::bind(&Descriptors::default(), Role::Tcp, address, 0, 1).map(drop)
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
