//! Admits new client connections, or refuses them at a limit.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Overload**: a few connections beyond the limit stay open, so that their clients can read the refusal.

use std::os::fd::OwnedFd;
use std::sync::Once;

use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::descriptors;
use eventstream_ingest::Intake;
use eventstream_metrics::Counter;
use rustix::event::epoll;
use rustix::net::{SendFlags, Shutdown};

use super::connection::Connection;
use super::control::Fault;
use super::listener::Listener;
use super::lists::List;
use super::{Accepted, TcpBackend, prepare};

const LOG_TARGET: &str = "eventstream::ingest::tcp";

/// Maximum number of connections accepted per duty cycle.
const CYCLE_ACCEPTS: usize = 64;

impl TcpBackend {
    pub(super) fn accept(&mut self, intake: &mut Intake) -> usize {
        for accepted in 0..CYCLE_ACCEPTS {
            let now = self.now;
            if let Some((accepted, _)) = self.listener.as_mut().and_then(|listener| listener.accept(now)) {
                off_data_path(|| self.admit(accepted, intake));
            } else if !self.accept_input(intake) {
                return accepted;
            }
        }
        CYCLE_ACCEPTS
    }

    /// Adds a socket to the epoll set. The caller must then insert the connection. If there is no capacity, the socket
    /// is returned to the caller.
    pub(super) fn register(&mut self, Accepted { socket, origin }: Accepted) -> Result<Box<Connection>, OwnedFd> {
        let Some(key) = self.connections.next_key() else { return Err(socket) };
        let flags = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::RDHUP | epoll::EventFlags::ET;
        if epoll::add(&self.epoll, &socket, epoll::EventData::new_u64(key.0), flags).is_err() {
            return Err(socket);
        }
        // Reserve now, so that the lists never allocate on the data path.
        self.lists.reserve(self.connections.capacity());
        let mut connection = Box::new(Connection::new(socket, self.connections.numbering.number(key), self.now));
        connection.origin = origin;
        Ok(connection)
    }

    /// Like [`register`](Self::register), but closes the socket if a limit has been reached.
    pub(super) fn register_within_limits(&mut self, accepted: Accepted) -> Option<Box<Connection>> {
        let has_capacity = self.connections.len() < self.max_connections
            && descriptors::may_keep(&accepted.socket, descriptors::Use::Client);
        has_capacity.then(|| self.register(accepted).ok()).flatten()
    }

    /// Sets up a newly accepted client connection, or refuses it if a limit has been reached.
    fn admit(&mut self, accepted: Accepted, intake: &mut Intake) {
        match &accepted.origin {
            Some(client) => prepare(client),
            None => prepare(&accepted.socket),
        }
        if !descriptors::may_keep(&accepted.socket, descriptors::Use::Client) {
            intake.counters.add(Counter::TCP_CONNECTIONS_REFUSED, 1);
            self.warn_about_descriptors();
            return self.refuse_at_once(&accepted.socket);
        }
        let refused = self.connections.len() >= self.max_connections;
        let mut connection = match self.register(accepted) {
            Ok(connection) => connection,
            Err(socket) => {
                intake.counters.add(Counter::TCP_CONNECTIONS_REFUSED, 1);
                return self.refuse_at_once(&socket);
            }
        };
        let counter = if refused { Counter::TCP_CONNECTIONS_REFUSED } else { Counter::TCP_CONNECTIONS_OPENED };
        intake.counters.add(counter, 1);
        let is_relayed = self.listener.as_ref().is_some_and(Listener::is_relayed);
        // The relay always passes the client's connection, so one without an origin comes from this process.
        let is_own = is_relayed && connection.origin.is_none();
        self.guard(&mut connection, is_own);
        if refused {
            connection.refused = true;
            self.reader.end_with(&mut connection, intake, self.refusal(), self.now);
        }
        let is_closing = refused || !(is_own || self.admit_peer(&mut connection, intake));
        if let Some(index) = self.connections.insert(connection) {
            if is_closing {
                self.lists.push(List::Ready, index);
            }
            self.track_unauthenticated(index, intake);
        }
    }

    /// Warns that file descriptors are running out. Logs only once; further refusals are only counted.
    #[cold]
    fn warn_about_descriptors(&self) {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(
                target: LOG_TARGET,
                connections = self.connections.len(),
                descriptor_limit = descriptors::limit(),
                "refusing TCP clients: the remaining file descriptors are reserved for the event log and admin \
                 connections; raise the limit (ulimit -n, LimitNOFILE) to serve more clients"
            );
        });
    }

    #[cold]
    fn refusal(&self) -> Fault {
        let message = match &self.access {
            // Do not reveal the engine's load to unauthenticated clients.
            Some(_) => "the engine is not accepting more connections".to_owned(),
            None => {
                format!("the limit of {} connections (tcp.max_connections) has been reached", self.connections.len())
            }
        };
        Fault { code: "too_many_connections", message, at_byte: 0 }
    }

    /// Sends a refusal and closes the socket immediately. A reset may discard the refusal before the client reads it.
    #[cold]
    fn refuse_at_once(&self, socket: &OwnedFd) {
        let _ = rustix::net::send(socket, &self.refusal().to_frame(true), SendFlags::NOSIGNAL | SendFlags::DONTWAIT);
        let _ = rustix::net::shutdown(socket, Shutdown::Write);
    }
}
