//! Connections that another thread has accepted, and relays over a socket pair: how they reach the agent.
//!
//! - **Threads**: the relay's, and the ingest agent's. **In**: one end of a socket pair for each client. **Out**: connections like those
//!   that the agent accepts itself.
//! - **Overload**: connections wait in a bounded channel; when that is full, the relay closes further ones.
//!
//! An eventfd stands in the agent's epoll set where the port's socket was. So a port that is not relayed costs nothing more.

use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use rustix::event::{EventfdFlags, epoll, eventfd};

use super::{Admission, LISTENER, TcpBackend};
use crate::nic::TcpOrigin;

/// Connections that may wait for the agent.
const WAITING_MAX: usize = 1024;

/// A connection for the agent.
#[derive(Debug)]
pub struct Accepted {
    pub socket: OwnedFd,
    /// The client's connection, if `socket` is one end of a pair. `None` as well for clients in this process.
    pub origin: Option<TcpOrigin>,
}

/// Gives connections to an agent.
#[derive(Clone, Debug)]
pub struct Handover {
    waiting: SyncSender<Accepted>,
    announcement: Arc<OwnedFd>,
}

impl Handover {
    /// False: too many connections wait already, or the engine drains.
    pub fn give(&self, accepted: Accepted) -> bool {
        let is_given = self.waiting.try_send(accepted).is_ok();
        // A full counter (EAGAIN) announces as well.
        let _ = rustix::io::write(&*self.announcement, &1u64.to_ne_bytes());
        is_given
    }
}

/// A port whose connections another thread accepts.
pub struct RelayedPort {
    pub listener: TcpListener,
    /// What its clients wait for, if anything.
    pub admission: Option<Admission>,
    pub to: Handover,
}

/// The agent's end.
pub(super) struct Inlet {
    pub(super) waiting: Receiver<Accepted>,
    pub(super) announcement: Arc<OwnedFd>,
}

fn channel() -> rustix::io::Result<(Handover, Inlet)> {
    let announcement = Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?);
    let (sender, waiting) = sync_channel(WAITING_MAX);
    Ok((Handover { waiting: sender, announcement: announcement.clone() }, Inlet { waiting, announcement }))
}

impl TcpBackend {
    /// Leaves accepting to another thread, which gets the port.
    pub fn relayed(mut self) -> Result<(Self, RelayedPort), String> {
        let failed = |error: rustix::io::Errno| format!("cannot relay TCP port {}: {error}", self.local_port);
        let again = || format!("TCP port {} is relayed already, or closed", self.local_port);
        let listener = self.listener.take().ok_or_else(again)?;
        epoll::delete(&self.epoll, &listener).map_err(failed)?;
        let (to, inlet) = channel().map_err(failed)?;
        let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(&self.epoll, inlet.announcement.as_fd(), epoll::EventData::new_u64(LISTENER), flags)
            .map_err(failed)?;
        let (listener, socket, admission) = listener.relayed(inlet).ok_or_else(again)?;
        self.listener = Some(listener);
        Ok((self, RelayedPort { listener: socket.into(), admission, to }))
    }
}
