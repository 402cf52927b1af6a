//! Applies the [`PeerRule`] to TCP clients, if the engine has no users.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Input**: new connections, their requests to read events, and a gateway's questions about its own callers.
//! - **Output**: a refusal, or nothing.
//! - **Overload**: a request stays in the connection's buffer while its user is looked up, and is retried.
//! - **Invariant**: a client that only publishes costs one check, when it connects.

use std::sync::Arc;
use std::task::Poll;

use eventstream_ingest::Intake;
use eventstream_subscribe::Refusal;
use eventstream_subscribe::client_request::ClientRequest;
use eventstream_subscribe::request::Refused;

use super::TcpBackend;
use super::connection::Connection;
use super::control::{CALLER_FEATURE, Fault, append_ok};
use super::gate::AUTH_REQUIRED;
use crate::access::{PeerRule, PendingVerdict, Route, Verdict};

const NOT_ALLOWED: &str = "not_allowed";

/// The state of one admitted connection.
#[derive(Debug)]
pub(super) struct PeerGate {
    rule: Arc<PeerRule>,
    route: Route,
    is_reader: bool,
    /// The verdict on the request at the head of the connection's buffer.
    pending: Option<PendingVerdict>,
}

impl PeerGate {
    /// Passes a request on, or replaces it with its refusal if it would read events that the client may not read.
    pub(super) fn screen(&mut self, request: Result<ClientRequest, Refused>) -> Poll<Result<ClientRequest, Refused>> {
        let sub = match &request {
            Ok(ClientRequest::Subscribe(subscribe)) if !self.is_reader => Some(subscribe.sub),
            Ok(ClientRequest::Search(_)) if !self.is_reader => None,
            _ => return Poll::Ready(request),
        };
        self.poll_reader(self.route).map(|verdict| {
            self.is_reader = verdict.is_ok();
            verdict.map_err(|why| (sub, Refusal::new(NOT_ALLOWED, why))).and(request)
        })
    }

    /// Returns the response to `$esc/caller`, with which a gateway asks whether it may serve one of its own clients.
    pub(super) fn judge(&mut self, caller: Route, at_byte: u64) -> Poll<Vec<u8>> {
        self.poll_reader(caller).map(|verdict| {
            let mut response = Vec::new();
            match verdict {
                Ok(()) => append_ok(&mut response, &serde_json::json!({"any_caller": self.rule.is_open()})),
                Err(message) => Fault { code: NOT_ALLOWED, message, at_byte }.encode(&mut response, false),
            }
            response
        })
    }

    fn poll_reader(&mut self, route: Route) -> Poll<Verdict> {
        let pending = self.pending.get_or_insert_with(|| self.rule.start_admitting_reader(&route));
        let Some(verdict) = pending.get().cloned() else { return Poll::Pending };
        self.pending = None;
        Poll::Ready(verdict.inspect_err(|why| self.rule.log_refusal(why)))
    }
}

impl TcpBackend {
    /// Subjects clients without a certificate, and the callers of gateways, to `rule`.
    pub fn restricted_by(mut self, rule: Arc<PeerRule>) -> Self {
        self.reader.hello_response.advertise(CALLER_FEATURE);
        self.peer_rule = Some(rule);
        self
    }

    /// Attaches a [`PeerGate`] to a client's connection. If the client is refused, starts closing the connection and
    /// returns `false`.
    pub(super) fn admit_peer(&mut self, connection: &mut Connection, intake: &mut Intake) -> bool {
        let has_certificate = connection.origin.as_ref().is_some_and(|origin| origin.certificate_names().is_some());
        let Some(rule) = self.peer_rule.clone() else { return true };
        let route = Route::of(connection.tcp_socket());
        if !has_certificate && let Err(message) = rule.admit(&route) {
            rule.log_refusal(&message);
            let fault = Fault { code: AUTH_REQUIRED, message, at_byte: connection.position };
            self.reader.end_with(connection, intake, fault, self.now);
            return false;
        }
        connection.peer_gate = Some(Box::new(PeerGate { rule, route, is_reader: has_certificate, pending: None }));
        true
    }
}
