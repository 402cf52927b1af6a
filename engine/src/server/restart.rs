//! The TCP agent's part in a restart: it closes its connections, and leaves the listeners' backlogs to the next run.
//!
//! - **Thread**: the TCP agent's runner, during housekeeping. The control thread requests each step.
//! - **Invariant**: an input's connection is read until its sender closes it, or until the control thread stops
//!   waiting.

use std::os::fd::{AsFd, OwnedFd};

use rustix::net::Shutdown;

use super::connection::Connection;
use super::listener::Listener;
use super::{LineListener, TcpBackend};
use crate::ingest::inputs::InputEntry;
use crate::ingest::{Backend as _, Changes, Intake};
use crate::memory::off_data_path;
use crate::runtime::DrainStatus;

/// A request from the control thread during a restart.
pub(crate) enum TcpRestartStep {
    /// Stops accepting senders on the inputs, and half-closes their connections. Sets the flag once all have closed.
    CloseInputs(DrainStatus),
    /// Drains the remaining connections as in a shutdown. Sets the flag once all have closed.
    CloseClients(DrainStatus),
    /// Accepts the backlog of an input's inherited listener that another listener has replaced, and closes it.
    Retire(OwnedFd, InputEntry),
}

/// A step that is waiting for connections to close.
pub(super) enum Closing {
    Inputs(DrainStatus),
    Clients(DrainStatus),
}

impl Connection {
    /// Sends a FIN, which makes a sender reconnect. A TLS sender gets no alert, because one that closes its socket with
    /// unread data resets the connection and discards its unsent messages.
    pub(super) fn half_close(&self) {
        let socket = self.origin.as_ref().map_or(self.socket.as_fd(), AsFd::as_fd);
        // This fails if the connection has been reset, which the next read reports.
        let _ = rustix::net::shutdown(socket, Shutdown::Write);
    }
}

impl TcpBackend {
    pub(crate) fn restart_steps(&self) -> Changes<TcpRestartStep> {
        self.restart_steps.clone()
    }

    pub(super) fn is_waiting_for_senders(&self) -> bool {
        matches!(self.closing, Some(Closing::Inputs(_)))
    }

    /// Starts the requested steps, and reports the progress of the current one.
    pub(super) fn follow_restart(&mut self, intake: &mut Intake) {
        off_data_path(|| self.restart_steps.take().into_iter().for_each(|step| self.start_step(step, intake)));
        let has_senders = self.is_waiting_for_senders() && self.has_senders();
        match &self.closing {
            Some(Closing::Inputs(status)) => status.set(!has_senders),
            Some(Closing::Clients(status)) => status.set(self.drained()),
            None => {}
        }
    }

    #[cold]
    fn start_step(&mut self, step: TcpRestartStep, intake: &mut Intake) {
        match step {
            TcpRestartStep::CloseInputs(status) => {
                self.line_listeners.fill_with(|| None);
                self.closing = Some(Closing::Inputs(status));
                for index in 0..self.connections.capacity() as u32 {
                    let sender = self.connections.get_mut(index).filter(|connection| connection.lines.is_some());
                    sender.into_iter().for_each(|sender| sender.half_close());
                }
            }
            TcpRestartStep::CloseClients(status) => {
                self.closing = Some(Closing::Clients(status));
                self.start_draining(intake);
            }
            TcpRestartStep::Retire(socket, entry) => {
                let mut retired = LineListener { listener: Listener::new(socket, entry.input.port()), entry };
                self.accept_backlog(&mut retired, intake);
                // Unlike a close, this takes effect while other processes hold the socket.
                let _ = rustix::net::shutdown(&retired.listener, Shutdown::Read);
            }
        }
    }

    fn has_senders(&mut self) -> bool {
        let capacity = self.connections.capacity() as u32;
        let is_handshaking = self.inbox.as_ref().is_some_and(|inbox| inbox.has_tickets()) || self.is_inbox_ready;
        let is_sender = |index| self.connections.get_mut(index).is_some_and(|connection| connection.lines.is_some());
        is_handshaking || (0..capacity).any(is_sender)
    }
}
