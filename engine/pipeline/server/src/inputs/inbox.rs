//! Carries connections from the handshake thread back to the agent that accepted them.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};

use eventstream_core::runtime::lock;
use eventstream_handover::connections::{PassedConnection, WantedConnections};
use eventstream_ingest::Changes;
use rustix::event::{EventfdFlags, eventfd};
use tokio::sync::watch;

use super::InputConnection;

struct Queue {
    /// The queued connections, or `None` once the inbox is closed.
    connections: Mutex<Option<Vec<InputConnection>>>,
    /// An eventfd in the agent's epoll set.
    signal: OwnedFd,
    /// The connections that should stop waiting for their PROXY header, because the next run continues them.
    wanted: watch::Sender<WantedConnections>,
    recalled: Changes<PassedConnection>,
}

/// The TCP agent's end of the queue.
pub(crate) struct Inbox(Arc<Queue>);

/// The handshake thread's handle for delivering one connection.
pub(super) struct Ticket(Arc<Queue>);

impl Inbox {
    pub(crate) fn new() -> rustix::io::Result<Self> {
        let signal = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?;
        let (wanted, recalled) = (watch::Sender::default(), Changes::default());
        Ok(Self(Arc::new(Queue { connections: Mutex::new(Some(Vec::new())), signal, wanted, recalled })))
    }

    pub(super) fn ticket(&self) -> Ticket {
        Ticket(self.0.clone())
    }

    /// Returns whether any handshake is in progress.
    pub(crate) fn has_tickets(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Makes the handshakes give back the wanted connections whose PROXY header is incomplete.
    pub(crate) fn recall(&self, wanted: WantedConnections) {
        self.0.wanted.send_replace(wanted);
    }

    pub(crate) fn take_recalled(&self) -> Vec<PassedConnection> {
        self.0.recalled.take()
    }

    pub(super) fn take(&self) -> Vec<InputConnection> {
        lock(&self.0.connections).as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Closes the inbox and returns the remaining connections. Later deliveries are refused.
    pub(super) fn close(self) -> Vec<InputConnection> {
        lock(&self.0.connections).take().unwrap_or_default()
    }
}

impl AsFd for Inbox {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.signal.as_fd()
    }
}

impl Ticket {
    /// Waits until the connections to `port` are recalled.
    pub(super) async fn recalled(&self, port: u16) {
        // This cannot fail, because the ticket keeps the sender alive.
        let _ = self.0.wanted.subscribe().wait_for(|wanted| wanted.includes(Some(port))).await;
    }

    pub(super) fn give_back(&self, connection: PassedConnection) {
        self.0.recalled.push(connection);
    }

    /// Queues a connection for the agent. Returns `false` if the inbox is closed.
    pub(super) fn deliver(&self, connection: InputConnection) -> bool {
        let is_open = lock(&self.0.connections).as_mut().map(|connections| connections.push(connection)).is_some();
        // Ignore EAGAIN: an eventfd whose counter is full is already readable.
        let _ = rustix::io::write(&self.0.signal, &1u64.to_ne_bytes());
        is_open
    }
}
