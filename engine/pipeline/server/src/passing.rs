//! Detaches the connections of plain senders for the next run, and adopts those of the previous run.
//!
//! - **Thread**: the TCP agent's runner, during housekeeping.
//! - **Overload**: detaching needs no credit, because frames that are waiting for it move with their connection.
//! - **Invariant**: each byte that was read is either in a published event or in the connection's saved state.

use eventstream_handover::connections::{Bytes, ConnectionState, PassedConnection, WantedConnections};
use eventstream_ingest::framing::stream::Lines;
use eventstream_ingest::inputs::InputEntry;
use eventstream_ingest::{Changes, Intake};
use eventstream_metrics::Counter;
use eventstream_subscribe::client_request::Notices;
use rustix::event::epoll;

use super::connection::Connection;
use super::inputs::refuse_over_limit;
use super::lists::List;
use super::{Accepted, TcpBackend};
use crate::access::Credential;

/// A connection to continue.
pub struct Adoption {
    pub passed: PassedConnection,
    /// The connection's input, or `None` for the client port.
    pub entry: Option<InputEntry>,
    /// Whether the input still listens on the address that the sender connected to.
    pub is_on_address: bool,
}

impl Connection {
    pub(super) fn is_wanted(&self, wanted: &WantedConnections) -> bool {
        self.is_sender() && self.origin.is_none() && wanted.includes(self.lines.as_ref().map(|lines| lines.port()))
    }
}

impl TcpBackend {
    /// Moves the wanted connections to `detached`.
    pub(super) fn detach(
        &mut self,
        wanted: &WantedConnections,
        detached: &Changes<PassedConnection>,
        intake: &mut Intake,
    ) {
        self.inbox.iter().flat_map(|inbox| inbox.take_recalled()).for_each(|passed| detached.push(passed));
        for index in self.find_all(|connection| connection.is_wanted(wanted)) {
            let Some(mut connection) = self.connections.remove(index) else { continue };
            // The socket stays open, so it would stay in the set.
            let _ = epoll::delete(&self.epoll, &connection.socket);
            intake.counters.add(Counter::TCP_CONNECTIONS_CLOSED, 1);
            let state = self.save(&mut connection);
            detached.push(PassedConnection { socket: connection.socket, state });
        }
    }

    fn save(&mut self, connection: &mut Connection) -> ConnectionState {
        let mut frames = match &connection.large {
            Some(large) => self.reader.large.bytes(&large.slot)[..large.filled].to_vec(),
            None => self.reader.reassembly.bytes(&connection.partial).to_vec(),
        };
        frames.append(&mut connection.inherited);
        self.reader.release(connection);
        if let Some(lines) = connection.lines.take() {
            let port = lines.port();
            let (lines, unsplit, passed_bytes) = lines.save(&mut frames);
            self.restart.passed_bytes.push(passed_bytes);
            return ConnectionState::Input { port, lines, frames: Bytes(frames), unsplit: Bytes(unsplit) };
        }
        ConnectionState::Publisher {
            position: connection.position,
            frames: Bytes(frames),
            responses: Bytes(std::mem::take(&mut connection.out)),
            token: connection.gate.as_ref().and_then(|gate| gate.token()),
            has_published: connection.has_published,
            wants_heartbeat: connection.notices.heartbeat,
            wants_taken_over: connection.notices.taken_over,
        }
    }

    /// Continues a connection under this run's settings. Returns `None` if it had to be closed, or if the settings
    /// refuse its sender, so that it closes after the data that has arrived.
    pub(super) fn adopt(&mut self, adoption: Adoption, intake: &mut Intake) -> Option<()> {
        let Adoption { passed: PassedConnection { socket, state }, entry, is_on_address } = adoption;
        let (mut connection, is_refused) = match state {
            ConnectionState::Proxy { proxy, header, .. } => {
                let entry = entry.filter(|entry| is_on_address && entry.input.is_proxy(proxy.ip()))?;
                self.continue_handshake(socket, proxy, header.0, entry, intake);
                return Some(());
            }
            ConnectionState::Input { lines: saved, frames, unsplit, .. } => {
                let entry = entry?;
                let mut lines = Box::new(Lines::restore(entry.clone(), &saved, &unsplit.0));
                lines.reconfigure(&entry, &socket);
                if !is_on_address {
                    lines.stop(&socket);
                }
                let Some(mut connection) = self.register_within_limits(Accepted { socket, origin: None }) else {
                    refuse_over_limit(&entry, saved.sender, intake);
                    return None;
                };
                let is_refused = lines.is_stopping();
                (connection.lines, connection.inherited) = (Some(lines), frames.0);
                (connection, is_refused)
            }
            ConnectionState::Publisher {
                position,
                frames,
                responses,
                token,
                has_published,
                wants_heartbeat,
                wants_taken_over,
            } => {
                let mut connection = self.register_within_limits(Accepted { socket, origin: None })?;
                (connection.position, connection.inherited, connection.out) = (position, frames.0, responses.0);
                connection.has_published = has_published;
                connection.notices = Notices { heartbeat: wants_heartbeat, taken_over: wants_taken_over };
                self.guard_with(&mut connection, token.map_or(Credential::Nothing, Credential::Token));
                // Any other client may still authenticate.
                let was_admitted = has_published || token.is_some();
                let is_refused = was_admitted && connection.gate.as_ref().is_some_and(|gate| gate.is_unauthenticated());
                let is_refused = is_refused || !self.admit_peer(&mut connection, intake);
                (connection, is_refused)
            }
        };
        intake.counters.add(Counter::TCP_CONNECTIONS_OPENED, 1);
        connection.readable = true;
        let index = self.connections.insert(connection)?;
        self.lists.push(List::Ready, index);
        self.track_unauthenticated(index, intake);
        (!is_refused).then_some(())
    }
}
