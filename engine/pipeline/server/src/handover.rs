//! Passes connections to a TCP agent from another thread, which accepts them and relays them over socket pairs.
//!
//! - **Threads**: the relay thread and the TCP agent's runner.
//! - **Input**: one end of a socket pair per client.
//! - **Output**: connections that the agent serves like those that it accepts itself.
//! - **Overload**: connections wait in a bounded channel. When it is full, the relay closes new connections.
//!
//! An eventfd replaces the listening socket in the agent's epoll set, so ports that are not relayed have no extra cost.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use eventstream_core::tcp_info::TcpOrigin;
use rustix::event::{EventfdFlags, epoll, eventfd};

use super::tls::Port;
use super::{LISTENER, TcpBackend};

/// Maximum number of connections that may be queued for the agent.
const WAITING_MAX: usize = 1024;

/// An accepted connection to pass to a TCP agent.
#[derive(Debug)]
pub struct Accepted {
    pub socket: OwnedFd,
    /// The client's TCP connection, if `socket` relays it. `None` for direct connections and in-process clients.
    pub origin: Option<TcpOrigin>,
}

/// Passes connections to a TCP agent.
#[derive(Clone, Debug)]
pub struct Handover {
    waiting: SyncSender<Accepted>,
    announcement: Arc<OwnedFd>,
}

impl Handover {
    /// Queues a connection for the agent. Returns `false` if the queue is full or the engine is draining.
    pub fn give(&self, accepted: Accepted) -> bool {
        let is_given = self.waiting.try_send(accepted).is_ok();
        // Ignore EAGAIN: an eventfd whose counter is full is already readable.
        let _ = rustix::io::write(&*self.announcement, &1u64.to_ne_bytes());
        is_given
    }
}

/// A listening port whose connections are accepted by another thread.
pub type RelayedPort = Port<Handover>;

/// The TCP agent's end of a [`Handover`].
pub(super) struct Inlet {
    pub(super) waiting: Receiver<Accepted>,
    pub(super) announcement: Arc<OwnedFd>,
}

impl TcpBackend {
    /// Detaches the listening socket from this agent, and returns it so that another thread can accept connections.
    pub fn relayed(mut self) -> Result<(Self, RelayedPort), String> {
        let failed = |error: rustix::io::Errno| format!("cannot relay TCP port {}: {error}", self.local_port);
        let again = || format!("TCP port {} is already relayed or is closed", self.local_port);
        let listener = self.listener.take().ok_or_else(again)?;
        epoll::delete(&self.epoll, &listener).map_err(failed)?;
        let announcement = Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC).map_err(failed)?);
        let (sender, waiting) = sync_channel(WAITING_MAX);
        let to = Handover { waiting: sender, announcement: announcement.clone() };
        let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(&self.epoll, &announcement, epoll::EventData::new_u64(LISTENER), flags).map_err(failed)?;
        let (listener, socket, admission) = listener.relayed(Inlet { waiting, announcement }).ok_or_else(again)?;
        self.listener = Some(listener);
        Ok((self, RelayedPort { listener: socket.into(), admission, to }))
    }
}
