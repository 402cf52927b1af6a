//! The listeners of TCP inputs, and the checks that admit their connections.
//!
//! ```text
//!  accept ─► allow ───────────────────────────────────────► connection with `Lines`
//!     └────► PROXY header ─► allow ─► TLS ─► inbox ───────┘
//!            (handshake thread)
//! ```
//!
//! - **Thread**: the TCP agent's runner. The control thread adds, changes and removes inputs with [`TcpChange`].
//! - **Invariant**: a connection is either read through [`Lines`], or counted as refused and closed without being read.

mod handshakes;
mod holds;
mod inbox;
mod proxy_header;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use eventstream_config::Input;
use eventstream_core::memory::{Peer, off_data_path};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::descriptors;
use eventstream_handover::{BACKLOG, Descriptors, Role};
use eventstream_ingest::Intake;
use eventstream_ingest::framing::stream::{Lines, Refusal, Relayed};
use eventstream_ingest::inputs::InputEntry;
use eventstream_metrics::Counter;
use rustix::event::epoll;

pub use self::handshakes::{HandshakeThread, Handshakes, InputCertificates};
pub(super) use self::inbox::Inbox;
use super::listener::{Admission, Listener};
use super::lists::List;
use super::{Accepted, INBOX, TcpBackend, prepare};

const LOG_TARGET: &str = "eventstream::ingest::tcp::line_ports";

/// How long a drain waits for handshakes in progress. A sender behind a proxy may already have sent its messages.
const DRAIN_HANDSHAKES_NS: Nanos = 500_000_000;

/// A change to an agent's inputs.
pub enum TcpChange {
    /// Starts accepting connections from this listener.
    Add(LineListener),
    /// Replaces the settings of the input on this port.
    Replace(InputEntry),
    /// Closes the listener on this port, and its connections.
    Remove(u16),
}

/// An input's listener for one agent.
pub struct LineListener {
    pub(super) listener: Listener,
    pub entry: InputEntry,
}

impl LineListener {
    /// Binds or inherits one listener per agent for an input's port. Returns a message for the operator on failure.
    pub fn open(
        descriptors: &Descriptors,
        input: &Input,
        address: IpAddr,
        agents: usize,
        admission: &Admission,
    ) -> Result<Vec<Self>, String> {
        let entry = InputEntry::unpublished(input);
        let agents = agents as u32;
        let bind = |agent| {
            let mut listener =
                Listener::bind(descriptors, Role::TcpInput, (address, input.port()).into(), agent, agents)?;
            listener.wait_for(admission.clone());
            Ok(Self { listener, entry: entry.clone() })
        };
        (0..agents).map(bind).collect()
    }

    /// Registers the listener for the next restart. `address` is the configured one.
    pub fn register(&self, descriptors: &Descriptors, address: IpAddr, agent: u32) {
        self.listener.register(descriptors, Role::TcpInput, address, agent);
    }

    fn is_for(&self, port: u16) -> bool {
        self.entry.input.tcp_port == Some(port)
    }
}

/// An input's connection that has finished its handshakes and is ready to be read.
struct InputConnection {
    accepted: Accepted,
    entry: InputEntry,
    sender: SocketAddr,
    proxy: Option<SocketAddr>,
    relay: Option<Box<dyn Relayed>>,
}

impl TcpBackend {
    #[cold]
    pub(super) fn change(&mut self, change: TcpChange, intake: &mut Intake) {
        match change {
            TcpChange::Add(_) if self.listener.is_none() => {} // The engine is draining.
            TcpChange::Add(new) => {
                let index = self.line_listeners.iter().position(Option::is_none).unwrap_or(self.line_listeners.len());
                let data = epoll::EventData::new_u64(INBOX - 1 - index as u64);
                let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
                if let Err(error) = epoll::add(&self.epoll, new.listener.as_fd(), data, flags) {
                    let port = new.listener.port();
                    return tracing::error!(target: LOG_TARGET, port, %error, "cannot poll an input's port; the input will not accept connections");
                }
                if index == self.line_listeners.len() {
                    self.line_listeners.push(None);
                }
                self.line_listeners[index] = Some(new);
            }
            TcpChange::Replace(entry) => {
                let port = entry.input.port();
                for known in self.line_listeners.iter_mut().flatten().filter(|known| known.is_for(port)) {
                    known.entry = entry.clone();
                }
                self.each_of_port(port, |socket, lines| lines.reconfigure(&entry, socket));
            }
            TcpChange::Remove(port) => {
                self.close_listeners(|known| known.is_for(port), intake);
                self.each_of_port(port, |socket, lines| lines.stop(socket));
            }
        }
    }

    fn each_of_port(&mut self, port: u16, mut change: impl FnMut(&OwnedFd, &mut Lines)) {
        for index in 0..self.connections.capacity() as u32 {
            let Some(connection) = self.connections.get_mut(index) else { continue };
            if let Some(lines) = connection.lines.as_mut().filter(|lines| lines.port() == port) {
                change(&connection.socket, lines);
                connection.readable = true;
                self.lists.push(List::Ready, index);
            }
        }
    }

    /// Closes the matching listeners. Connections in their backlog are accepted first, because those senders are
    /// already connected and may have sent messages.
    #[cold]
    pub(super) fn close_listeners(&mut self, is_closed: impl Fn(&LineListener) -> bool, intake: &mut Intake) {
        for index in 0..self.line_listeners.len() {
            let Some(mut closed) = self.line_listeners[index].take_if(|known| is_closed(known)) else { continue };
            self.accept_backlog(&mut closed, intake);
        }
    }

    pub(super) fn accept_backlog(&mut self, from: &mut LineListener, intake: &mut Intake) {
        from.listener.set_ready();
        for _ in 0..BACKLOG {
            let Some(accepted) = from.listener.accept(Nanos::MAX / 2) else { break };
            self.start_input(accepted, from.entry.clone(), intake);
        }
    }

    /// Accepts one connection to an input. Returns false if none is waiting.
    pub(super) fn accept_input(&mut self, intake: &mut Intake) -> bool {
        let now = self.now;
        let mut listeners = self.line_listeners.iter_mut().flatten();
        let next = listeners.find_map(|known| Some((known.listener.accept(now)?, known.entry.clone())));
        next.map(|(accepted, entry)| off_data_path(|| self.start_input(accepted, entry, intake))).is_some()
    }

    /// Checks a new connection, and either starts reading from it or passes it to the handshake thread.
    fn start_input(
        &mut self,
        (accepted, address): (Accepted, Option<SocketAddr>),
        entry: InputEntry,
        intake: &mut Intake,
    ) {
        let sender = address.unwrap_or(Peer::NONE.socket_address());
        let is_proxy = entry.input.is_proxy(sender.ip());
        if !is_proxy && !entry.input.allow.contains(sender.ip()) {
            return entry.refuse_connection(sender.into(), Refusal::NotAllowed);
        }
        if !is_proxy && entry.input.stream.tls.is_none() {
            return self.admit_input(InputConnection { accepted, entry, sender, proxy: None, relay: None }, intake);
        }
        self.continue_handshake(accepted.socket, sender, Vec::new(), entry, intake);
    }

    /// Passes a connection to the handshake thread. `header` is the part of a PROXY header that has been read.
    pub(super) fn continue_handshake(
        &self,
        socket: OwnedFd,
        sender: SocketAddr,
        header: Vec<u8>,
        entry: InputEntry,
        intake: &mut Intake,
    ) {
        match &self.inbox {
            Some(inbox) if descriptors::may_keep(&socket, descriptors::Use::Client) => {
                prepare(&socket);
                self.handshakes.start(socket, sender, header, entry, inbox.ticket());
            }
            _ => refuse_over_limit(&entry, sender, intake),
        }
    }

    /// Admits the connections that have finished their handshakes. Returns the number of connections.
    pub(super) fn empty_inbox(&mut self, intake: &mut Intake) -> usize {
        let now = self.now;
        let deadline = self.drain_deadline.map(|end| end.min(end - self.drain_wait_ns + DRAIN_HANDSHAKES_NS));
        let closed = self.inbox.take_if(|inbox| deadline.is_some_and(|end| now >= end || !inbox.has_tickets()));
        if closed.is_none() && !std::mem::take(&mut self.is_inbox_ready) {
            return 0;
        }
        off_data_path(|| {
            let connections = closed.map(Inbox::close).or_else(|| self.inbox.as_ref().map(Inbox::take));
            connections.into_iter().flatten().map(|connection| self.admit_input(connection, intake)).count()
        })
    }

    fn admit_input(&mut self, connection: InputConnection, intake: &mut Intake) {
        let InputConnection { accepted, entry, sender, proxy, relay } = connection;
        prepare(&accepted.socket);
        let Some(mut connection) = self.register_within_limits(accepted) else {
            return refuse_over_limit(&entry, sender, intake);
        };
        intake.counters.add(Counter::TCP_CONNECTIONS_OPENED, 1);
        let mut lines = Box::new(Lines::new(entry, sender.into(), proxy.map(Peer::from), relay));
        // A reload, a restart or a drain may have started since the connection was accepted.
        match self.line_listeners.iter().flatten().find(|known| known.is_for(lines.port())) {
            Some(known) => lines.reconfigure(&known.entry, &connection.socket),
            None => match self.restart.wanted.as_ref().filter(|_| self.drain_deadline.is_none()) {
                Some(wanted) if connection.origin.is_none() && wanted.includes(Some(lines.port())) => {}
                Some(_) => connection.half_close(),
                None => lines.stop(&connection.socket),
            },
        }
        connection.lines = Some(lines);
        connection.readable = true;
        if let Some(index) = self.connections.insert(connection) {
            self.lists.push(List::Ready, index);
        }
    }
}

pub(super) fn refuse_over_limit(entry: &InputEntry, sender: SocketAddr, intake: &mut Intake) {
    intake.counters.add(Counter::TCP_CONNECTIONS_REFUSED, 1);
    entry.refuse_connection(sender.into(), Refusal::TooManyConnections);
}
