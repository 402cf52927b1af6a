//! The TCP agent's part in a stop or a restart: it reads what senders have written, and [passes on](super::passing) or
//! closes its connections. A restart leaves the listeners' backlogs to the next run.
//!
//! - **Thread**: the TCP agent's runner, during housekeeping. The control plane requests each step.
//! - **Invariant**: an input's connection that is not passed on is read until its sender closes it, or until the
//!   control plane stops waiting. This also holds while the engine is paused.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::DrainStatus;
use eventstream_core::runtime::clock::Nanos;
use eventstream_handover::connections::{PassedConnection, WantedConnections};
use eventstream_ingest::framing::stream::PassedBytes;
use eventstream_ingest::inputs::InputEntry;
use eventstream_ingest::{Backend as _, Changes, Intake};
use eventstream_subscribe::client_request::Notices;
use rustix::net::Shutdown;

use super::connection::{Connection, Phase};
use super::listener::Listener;
use super::passing::Adoption;
use super::waiting::MARK_BYTES_MAX;
use super::{LineListener, TcpBackend};

/// Interval between checks of a step's progress, which may visit every connection.
const CHECK_INTERVAL_NS: Nanos = 10_000_000;
/// Number of checks that must find a connection empty. One is not enough, because more data may be in the TLS relay, or
/// wait at the sender for the window to open.
const EMPTY_CHECKS: u8 = 3;
/// Time without data after which a stop regards a sender as finished. Many notice a half-close only when they next send.
const QUIET_NS: Nanos = 100_000_000;

/// A request from the control plane during a restart, reload or shutdown. It comes with a flag, which the agent sets
/// once it is complete. Each step ends the connections' [waits](super::waiting).
pub enum TcpRestartStep {
    /// Stops accepting senders on the inputs, and half-closes the connections that the next run does not want. Complete
    /// once those have closed.
    CloseInputs(WantedConnections),
    /// Like `CloseInputs` without a next run, so it first accepts the waiting connections. Complete once each sender has
    /// closed or is quiet.
    Stop,
    /// Complete once each sender, apart from those in `except`, is empty or has advanced by `bytes`.
    CatchUp { except: WantedConnections, bytes: u64 },
    /// Stops accepting plain clients, and moves the wanted connections to the queue.
    Detach(WantedConnections, Changes<PassedConnection>),
    /// Counts the senders that may lose data if their connections close now.
    CountSenders(Arc<AtomicU64>),
    /// Drains the remaining connections as in a shutdown. Complete once all have closed.
    CloseClients,
    /// Closes the remaining connections at once.
    CloseAll,
    /// Continues these connections. Counts those that it has to close.
    Adopt(Vec<Adoption>, Arc<AtomicU64>),
    /// Accepts the backlog of an input's inherited listener that another listener has replaced, and closes it.
    Retire(OwnedFd, InputEntry),
    /// Complete once the bytes that were waiting for a timer have been read.
    ReadWaiting,
}

/// The agent's progress through a restart.
#[derive(Default)]
pub(super) struct RestartProgress {
    steps: Changes<(TcpRestartStep, DrainStatus)>,
    /// The step that is in progress.
    current: Option<(Completion, DrainStatus)>,
    check_at: Nanos,
    /// The connections that the next run wants. Present once the inputs are closing.
    pub(super) wanted: Option<WantedConnections>,
    half_closed_at: Nanos,
    is_stopping: bool,
    pub(super) passed_bytes: Vec<PassedBytes>,
}

/// The condition that completes a step.
enum Completion {
    InputsClosed,
    CaughtUp(Vec<SenderBacklog>),
    AllClosed,
}

/// A sender that may have unread data.
struct SenderBacklog {
    index: u32,
    number: u32,
    last_active: Nanos,
    end_position: u64,
    empty_count: u8,
}

impl Connection {
    /// Returns whether the peer sends without acks, so that it cannot tell what a close has lost. A client that has
    /// announced notices reads its socket, and counts only once it has published.
    pub(super) fn is_sender(&self) -> bool {
        let is_write_only = !self.acks.has_requested() && self.write_lock.is_none();
        self.phase == Phase::Open && is_write_only && (self.has_published || self.notices == Notices::default())
    }

    fn has_unread_data(&self) -> bool {
        self.readable
            || self.has_pending()
            || rustix::io::ioctl_fionread(self.tcp_socket()).is_ok_and(|count| count > 0)
    }

    fn is_busy_sender(&self, now: Nanos) -> bool {
        self.is_sender()
            && self.out.is_empty()
            && (self.has_published && now < self.last_active + QUIET_NS || self.has_unread_data())
    }

    /// Sends a FIN, which makes a sender reconnect. A TLS sender gets no alert, because one that closes its socket with
    /// unread data resets the connection and discards its unsent messages.
    pub(super) fn half_close(&self) {
        // This fails if the connection has been reset, which the next read reports.
        let _ = rustix::net::shutdown(self.tcp_socket(), Shutdown::Write);
    }
}

impl TcpBackend {
    pub fn restart_steps(&self) -> Changes<(TcpRestartStep, DrainStatus)> {
        self.restart.steps.clone()
    }

    /// Starts the requested steps, and reports the progress of the current one.
    pub(super) fn follow_restart(&mut self, intake: &mut Intake, now: Nanos) {
        off_data_path(|| {
            for (step, status) in self.restart.steps.take() {
                (self.now, self.restart.check_at) = (self.now.max(now), now);
                match self.start_step(step, intake) {
                    Some(completion) => self.restart.current = Some((completion, status)),
                    None => status.set(true),
                }
            }
            self.now = self.now.max(now);
            let is_due = now >= self.restart.check_at;
            if let Some((mut completion, status)) = self.restart.current.take_if(|_| is_due) {
                self.restart.check_at = now + CHECK_INTERVAL_NS;
                if self.is_complete(&mut completion, intake) {
                    status.set(true);
                } else {
                    self.restart.current = Some((completion, status));
                }
            }
        });
    }

    /// Returns `None` if the step is already complete.
    #[cold]
    fn start_step(&mut self, step: TcpRestartStep, intake: &mut Intake) -> Option<Completion> {
        let waiting = self.end_waits();
        match step {
            // A step that is in progress must not be replaced.
            TcpRestartStep::ReadWaiting if self.restart.current.is_some() => {}
            TcpRestartStep::ReadWaiting => return Some(self.catch_up(waiting, MARK_BYTES_MAX.into())),
            TcpRestartStep::Stop => {
                self.restart.is_stopping = true;
                return self.start_step(TcpRestartStep::CloseInputs(WantedConnections::default()), intake);
            }
            TcpRestartStep::CloseInputs(wanted) => {
                let is_stopping = self.restart.is_stopping;
                // The next run would discard the backlog of a plain input that it does not have.
                let is_removed = |known: &LineListener| {
                    let input = &known.entry.input;
                    is_stopping
                        || wanted.count_max > 0 && input.stream.tls.is_none() && !wanted.includes(input.tcp_port)
                };
                self.restart.wanted = Some(wanted.clone());
                self.close_listeners(is_removed, intake);
                self.line_listeners.fill_with(|| None);
                self.inbox.iter().for_each(|inbox| inbox.recall(wanted.clone()));
                for index in self.find_all(|connection| connection.lines.is_some() && !connection.is_wanted(&wanted)) {
                    self.connections.get_mut(index).into_iter().for_each(|sender| sender.half_close());
                }
                self.restart.half_closed_at = self.now;
                self.state_changed(intake, self.state);
                // TLS clients that connected during a pause have finished their handshakes, and may have sent events.
                while self.listener.as_ref().is_some_and(|it| is_stopping || it.is_relayed()) && self.accept(intake) > 0
                {
                }
                return Some(Completion::InputsClosed);
            }
            TcpRestartStep::CatchUp { except, bytes } => {
                let senders = self.find_all(|connection| connection.is_sender() && !connection.is_wanted(&except));
                return Some(self.catch_up(senders, bytes));
            }
            TcpRestartStep::Detach(wanted, detached) => {
                drop(self.listener.take_if(|listener| !listener.is_relayed()));
                self.detach(&wanted, &detached, intake);
            }
            TcpRestartStep::CountSenders(count) if self.restart.is_stopping => {
                let now = self.now;
                count.fetch_add(self.find_all(|c| c.is_busy_sender(now)).len() as u64, Relaxed);
            }
            TcpRestartStep::CountSenders(count) => {
                // rsyslog notices a half-close only before its next message, and loses nothing.
                let half_closed_at = self.restart.half_closed_at;
                let is_unaware =
                    |c: &Connection| c.has_published && (c.lines.is_none() || c.last_active > half_closed_at);
                let senders = self.find_all(|c| c.is_sender() && (is_unaware(c) || c.has_unread_data()));
                count.fetch_add(senders.len() as u64, Relaxed);
            }
            TcpRestartStep::CloseClients => {
                self.start_draining(intake);
                return Some(Completion::AllClosed);
            }
            TcpRestartStep::CloseAll => self.find_all(|_| true).into_iter().for_each(|index| self.close(index, intake)),
            TcpRestartStep::Adopt(adoptions, closed) => {
                self.inbox.iter().for_each(|inbox| inbox.recall(WantedConnections::default()));
                for adoption in adoptions {
                    closed.fetch_add(self.adopt(adoption, intake).is_none().into(), Relaxed);
                }
            }
            TcpRestartStep::Retire(socket, entry) => {
                let mut retired = LineListener { listener: Listener::new(socket, entry.input.port()), entry };
                self.accept_backlog(&mut retired, intake);
                // Unlike a close, this takes effect while other processes hold the socket.
                let _ = rustix::net::shutdown(&retired.listener, Shutdown::Read);
            }
        }
        None
    }

    /// Returns the condition that each of `senders` is empty or has advanced by `bytes`.
    fn catch_up(&mut self, senders: Vec<u32>, bytes: u64) -> Completion {
        let backlog = |index| {
            let Connection { number, last_active, position, .. } = *self.connections.get_mut(index)?;
            Some(SenderBacklog { index, number, last_active, end_position: position + bytes, empty_count: 0 })
        };
        Completion::CaughtUp(senders.into_iter().filter_map(backlog).collect())
    }

    #[cold]
    fn is_complete(&mut self, completion: &mut Completion, intake: &mut Intake) -> bool {
        match completion {
            Completion::InputsClosed => {
                // A handshake delivers its connection before it drops its ticket.
                let is_handshaking = self.inbox.as_ref().is_some_and(|inbox| inbox.has_tickets());
                self.is_inbox_ready = true;
                self.empty_inbox(intake);
                if self.restart.is_stopping {
                    // The drain waits briefly for handshakes.
                    let now = self.now;
                    return self.find_all(|c| c.is_busy_sender(now)).is_empty();
                }
                let wanted = self.restart.wanted.clone().unwrap_or_default();
                !is_handshaking && self.find_all(|c| c.lines.is_some() && !c.is_wanted(&wanted)).is_empty()
            }
            Completion::CaughtUp(backlogs) => {
                backlogs.retain_mut(|backlog| {
                    // A client that does not read its responses is blocking itself.
                    let is_awaited =
                        |c: &&mut Connection| c.number == backlog.number && c.is_sender() && c.out.is_empty();
                    let Some(sender) = self.connections.get_mut(backlog.index).filter(is_awaited) else { return false };
                    backlog.empty_count += u8::from(!sender.has_unread_data());
                    let has_advanced =
                        sender.last_active > backlog.last_active && sender.position >= backlog.end_position;
                    backlog.empty_count < EMPTY_CHECKS && !has_advanced
                });
                backlogs.is_empty()
            }
            Completion::AllClosed => self.inbox.is_none() && self.connections.is_empty(),
        }
    }

    /// Returns the indexes of the matching connections.
    pub(super) fn find_all(&mut self, matches: impl Fn(&Connection) -> bool) -> Vec<u32> {
        let indexes = 0..self.connections.capacity() as u32;
        indexes.filter(|index| self.connections.get_mut(*index).is_some_and(|connection| matches(connection))).collect()
    }
}
