//! Authentication and authorization of TCP clients, if access control is enabled.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Input**: authentication requests, and the frames that a scan finds.
//! - **Output**: the frames that the client is allowed to publish.
//! - **Overload**: an unauthenticated client has a deadline, and may send only small frames until then. A user's rate
//!   limit applies backpressure in the same way as a full class: the connections are read later, and nothing is lost.
//! - **Invariant**: every event is either accepted or refused. A refused event is still acknowledged if it requested an
//!   ack.
//!
//! Permissions are looked up when a client authenticates. Each event's topic is then compared with the previous topic
//! or, if it differs, with the user's filters. This neither allocates nor locks. Without access control, connections
//! have no [`Gate`], and that is the only check that a scan makes.

use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use eventstream_config::TokenHash;
use eventstream_core::frame::{FLAG_ACK, FrameView, LENGTH_BYTES, ParsedFrame, Priority};
use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::user::UserTag;
use eventstream_ingest::Intake;
use eventstream_metrics::Counter;
use eventstream_subscribe::{Message, SubscriptionLink};
use serde::Deserialize;

use super::TcpBackend;
use super::connection::{Connection, Phase};
use super::control::{
    Fault, HELLO, HelloResponse, PAYLOAD_BYTES_MAX, Request, append_ok, request, unauthenticated_hello,
};
use super::lists::List;
use super::reader::Reader;
use super::scan::{Context, Scan, Stop, find};
use crate::access::{AccessControl, Credential, Denied, Identity, Route};

pub(super) const AUTH: &[u8] = eventstream_protocol::control::AUTH.as_bytes();
/// Maximum frame size for an unauthenticated client: the largest request payload, plus space for the header.
const UNAUTHENTICATED_FRAME_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + 256;
/// Maximum length of a topic whose permission check is cached.
const TOPIC_BYTES_KEPT: usize = 1024;
/// The error code for a request or event from an unauthenticated client.
pub(super) const AUTH_REQUIRED: &str = "auth_required";
const AUTH_FAILED: &str = "auth_failed";

/// A refused event that requested an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RefusedRequest {
    /// The index of this event among the frames in its scan that request an ack.
    pub(super) place: u64,
    pub(super) id: [u8; 16],
}

/// The authentication state of one connection.
#[derive(Debug)]
pub(super) struct Gate {
    access: Arc<AccessControl>,
    credential: Credential,
    identity: Option<Arc<Identity>>,
    /// The version of the user directory in which the identity was looked up.
    version: u32,
    /// Whether the client has ever been authenticated.
    was_known: bool,
    /// The time by which the client must authenticate.
    deadline: Nanos,
    /// Whether the identity has changed since the last scan.
    is_new: bool,
    /// The user of the frames that the last scan found. A request after them may have changed `identity`.
    scanned_user: UserTag,
    /// The most recently published topic. Its permission check is cached in `is_topic_allowed`, because consecutive
    /// events usually share a topic.
    topic: Vec<u8>,
    is_topic_allowed: bool,
}

impl Gate {
    pub(super) fn new(access: &Arc<AccessControl>, credential: Credential, now: Nanos) -> Self {
        let version = access.version();
        let identity = access.identify(&credential);
        let was_known = identity.is_some();
        let deadline = now + access.auth_timeout().as_nanos() as Nanos;
        let topic = if identity.is_some() { Vec::with_capacity(TOPIC_BYTES_KEPT) } else { Vec::new() };
        let access = access.clone();
        Self {
            access,
            credential,
            identity,
            version,
            was_known,
            deadline,
            is_new: false,
            scanned_user: UserTag::NONE,
            topic,
            is_topic_allowed: false,
        }
    }

    pub(super) fn is_unauthenticated(&self) -> bool {
        self.identity.is_none()
    }

    pub(super) fn token(&self) -> Option<TokenHash> {
        if let Credential::Token(hash) = self.credential { Some(hash) } else { None }
    }

    pub(super) fn identity(&self) -> Option<&Arc<Identity>> {
        self.identity.as_ref()
    }

    /// Returns whether the client has missed its authentication deadline.
    pub(super) fn is_late(&self, now: Nanos) -> bool {
        self.is_unauthenticated() && now >= self.deadline
    }

    pub(super) fn deadline(&self) -> Nanos {
        self.deadline
    }

    /// Extends the deadline by `by`, to account for a period in which the engine read nothing.
    pub(super) fn postpone(&mut self, by: Nanos) {
        self.deadline += by;
    }

    /// Returns whether the user has reached its rate limit.
    pub(super) fn is_held_back(&self, event_bytes: u32, now: Nanos) -> bool {
        self.identity.as_ref().is_some_and(|identity| identity.credit(event_bytes, now) == 0)
    }

    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_new)
    }

    /// Updates the priority in each frame's header after it has been capped to the user's maximum. This is needed
    /// because subscribers and the log receive copies of the raw frame.
    pub(super) fn write_priorities(&self, bytes: &mut [u8], frames: &[ParsedFrame]) {
        if self.identity.as_ref().is_none_or(|identity| identity.max_priority() == Priority::Critical) {
            return;
        }
        for frame in frames {
            if let Some(head) = bytes.get_mut(frame.offset as usize) {
                *head = frame.shape.head();
            }
        }
    }

    fn set(&mut self, credential: Credential, identity: Option<Arc<Identity>>) {
        self.was_known |= identity.is_some();
        (self.credential, self.identity, self.is_new) = (credential, identity, true);
        self.topic.clear();
        self.topic.reserve(TOPIC_BYTES_KEPT);
    }

    fn may_publish(&mut self, identity: &Identity, topic: &[u8]) -> bool {
        // The cached topic starts out empty, which never matches because topics cannot be empty.
        if self.topic != topic {
            self.is_topic_allowed = identity.may_publish(topic);
            self.topic.clear();
            if topic.len() <= self.topic.capacity() {
                self.topic.extend_from_slice(topic);
            }
        }
        self.is_topic_allowed
    }
}

impl Connection {
    /// Returns the user of the frames that the last scan found.
    pub(super) fn scanned_user(&self) -> UserTag {
        self.gate.as_ref().map_or(UserTag::NONE, |gate| gate.scanned_user)
    }
}

impl Fault {
    fn auth_required(at_byte: u64) -> Self {
        let message = "authentication is required: connect with a valid token or client certificate".to_owned();
        Self { code: AUTH_REQUIRED, message, at_byte }
    }
}

/// Returns the client's IP address, even if the connection is relayed.
fn address_of(connection: &Connection) -> Option<IpAddr> {
    let route = connection.origin.as_ref().map_or_else(|| Route::of(&connection.socket), Route::of);
    Some(route.client.ip()).filter(|address| !address.is_unspecified())
}

/// Handles authentication requests, and refuses all other requests from an unauthenticated client. Returns `Continue`
/// if the request should be handled normally, and `Break` if it was handled here or closes the connection.
#[cold]
pub(super) fn control(
    view: &FrameView<'_>,
    frame_at: u64,
    connection: &mut Connection,
    hello_response: &HelloResponse,
    link: Option<&SubscriptionLink>,
) -> ControlFlow<Option<Fault>> {
    let Some(gate) = &connection.gate else { return ControlFlow::Continue(()) };
    match view.topic_bytes() {
        AUTH => {
            let fault = authenticate(view.payload(), frame_at, connection, link).err();
            if fault.is_none()
                && let Some(out) = connection.answer()
            {
                // Send the full hello response, which unauthenticated clients do not get.
                append_ok(out, hello_response);
            }
            ControlFlow::Break(fault)
        }
        _ if !gate.is_unauthenticated() => ControlFlow::Continue(()),
        HELLO => match request(HELLO, view.payload()) {
            Request::Hello(notices) => {
                connection.notices = notices;
                if let Some(out) = connection.answer() {
                    unauthenticated_hello(out);
                }
                ControlFlow::Break(None)
            }
            _ => ControlFlow::Continue(()),
        },
        _ => {
            gate.access
                .refused(address_of(connection), "authentication failed: no token or certificate matches a user");
            ControlFlow::Break(Some(Fault::auth_required(frame_at)))
        }
    }
}

/// Parses a `$esc/auth` request, and assigns the identity of the token's user to the connection.
fn authenticate(
    payload: &[u8],
    at_byte: u64,
    connection: &mut Connection,
    link: Option<&SubscriptionLink>,
) -> Result<(), Fault> {
    #[derive(Deserialize)]
    struct Auth {
        token: String,
    }
    let Some(gate) = &connection.gate else { return Ok(()) };
    // Do not pass on the parser's error message, because it may quote the token.
    let auth = Some(payload).filter(|payload| payload.len() <= PAYLOAD_BYTES_MAX).map(serde_json::from_slice::<Auth>);
    let Some(Ok(Auth { token })) = auth else {
        let message = "$esc/auth: expected a JSON object with a string field named `token`".to_owned();
        return Err(Fault { code: "bad_request", message, at_byte });
    };
    let address = address_of(connection);
    let (credential, identity) = gate.access.authenticate(&token, address).map_err(|denied| match denied {
        Denied::UnknownToken => {
            let message = "the token does not match any user".to_owned();
            Fault { code: AUTH_FAILED, message, at_byte }
        }
        Denied::TooManyFailures => {
            let message = "too many attempts from this address have failed; try again in a minute".to_owned();
            Fault { code: "too_many_attempts", message, at_byte }
        }
    })?;
    notify_delivery(connection, &identity, link);
    if let Some(gate) = &mut connection.gate {
        gate.set(credential, Some(identity));
    }
    Ok(())
}

/// Sends a subscriber's new identity to the delivery agent, which enforces its read permissions.
fn notify_delivery(connection: &Connection, identity: &Arc<Identity>, link: Option<&SubscriptionLink>) {
    if let (Some(link), Some(_)) = (link, &connection.write_lock) {
        link.send_surely(Message::Identified { connection: connection.number.into(), identity: identity.clone() });
    }
}

/// Looks up the client's identity again if the users have been reloaded.
fn follow(connection: &mut Connection, link: Option<&SubscriptionLink>) {
    let is_current = |gate: &Gate| gate.version == gate.access.version();
    if connection.gate.as_ref().is_none_or(|gate| is_current(gate)) {
        return;
    }
    off_data_path(|| {
        let Some(gate) = &mut connection.gate else { return };
        // Read the version before the identity, so that a concurrent reload is detected on the next call.
        gate.version = gate.access.version();
        let had_identity = !gate.is_unauthenticated();
        let identity = gate.access.identify(&gate.credential);
        gate.set(gate.credential.clone(), identity.clone());
        // A client that has lost its identity receives no more events, but still receives its acks.
        if let Some(identity) = identity.or_else(|| had_identity.then(|| Arc::new(Identity::removed()))) {
            notify_delivery(connection, &identity, link);
        }
    });
}

/// Scans the bytes of a connection that is subject to access control.
#[inline(never)]
pub(super) fn scan(bytes: &[u8], connection: &mut Connection, context: Context<'_>) -> Scan {
    // Frames that arrive after a reload must be checked against the new users.
    follow(connection, context.subscriptions);
    let identity = connection.gate.as_mut().and_then(|gate| {
        gate.is_new = false;
        gate.scanned_user = gate.identity.as_ref().map_or(UserTag::NONE, |identity| identity.tag());
        gate.identity.clone()
    });
    match identity {
        None => scan_unauthenticated(bytes, connection, context),
        Some(identity) if identity.is_unlimited() => find(bytes, connection, context),
        Some(identity) => scan_authenticated(bytes, connection, context, &identity),
    }
}

/// Scans the bytes from an unauthenticated client. Only `$esc/hello` and `$esc/auth` are allowed. If the client sends
/// an event, the connection is closed.
fn scan_unauthenticated(bytes: &[u8], connection: &mut Connection, mut context: Context<'_>) -> Scan {
    context.credit = 0;
    let mut found = find(bytes, connection, context.reborrow());
    let is_refused = match &found.stop {
        Stop::NoCredit => true,
        Stop::Incomplete { whole, .. } => *whole > UNAUTHENTICATED_FRAME_BYTES_MAX,
        _ => false,
    };
    if let Some(gate) = connection.gate.as_ref().filter(|gate| gate.is_unauthenticated() && is_refused) {
        context.counters.add(Counter::TCP_FRAMES_FOUND, 1);
        context.counters.add(Counter::TCP_FRAMES_REFUSED, 1);
        let at_byte = connection.position + found.consumed as u64;
        found.stop = Stop::Fatal(off_data_path(|| {
            gate.access
                .refused(address_of(connection), "authentication failed: no token or certificate matches a user");
            Fault::auth_required(at_byte)
        }));
    }
    found
}

/// Scans the bytes of an authenticated user, and filters out the events that the user may not publish.
fn scan_authenticated(
    bytes: &[u8],
    connection: &mut Connection,
    mut context: Context<'_>,
    identity: &Identity,
) -> Scan {
    let now = context.now;
    // Rate limits do not apply to the data that was already in the socket when a drain started.
    if connection.drain_left.is_none() {
        // Allow at least one event. The user had allowance before this scan, but another connection may have used it
        // since.
        context.credit = context.credit.min(identity.credit(connection.frame_bytes, now).max(1));
    }
    let parser = context.parser.capped_at(identity.max_priority());
    let mut found = find(bytes, connection, Context { parser: &parser, ..context.reborrow() });
    let Context { frames, refused, counters, replicated, .. } = context;
    let Some(gate) = &mut connection.gate else { return found };
    let (all, mut place) = (frames.len(), 0);
    frames.retain(|frame| {
        let start = frame.offset as usize;
        let body = bytes.get(start..start + frame.length as usize).unwrap_or_default();
        let view = FrameView::new(body, frame.shape);
        let (is_allowed, requests_ack) = (gate.may_publish(identity, view.topic_bytes()), frame.shape.has(FLAG_ACK));
        if !is_allowed {
            gate.access.log_refused_event(identity, view.topic_bytes(), now);
            let is_replicated = replicated.is_some_and(|(topics, _)| topics.have(view.topic_bytes()));
            found.cluster_ack_requests -= u64::from(requests_ack && is_replicated);
            if requests_ack {
                refused.push(RefusedRequest { place, id: view.id().unwrap_or_default() });
            }
        }
        place += u64::from(requests_ack);
        is_allowed
    });
    counters.add(Counter::TCP_FRAMES_REFUSED, (all - frames.len()) as u64);
    identity.charge(all as u64, (found.consumed.max(LENGTH_BYTES) * usize::from(all > 0)) as u64, now);
    found
}

impl Reader {
    /// Closes the connection of a client that has not authenticated, or whose user was removed.
    #[cold]
    pub(super) fn refuse_unauthenticated(&mut self, c: &mut Connection, intake: &mut Intake, now: Nanos, why: &str) {
        if let Some(gate) = &c.gate {
            gate.access.refused(address_of(c), why);
        }
        let fault = Fault::auth_required(c.position);
        self.end_with(c, intake, fault, now);
    }
}

impl TcpBackend {
    /// Requires clients to authenticate against `access`.
    pub fn guarded_by(mut self, access: Arc<AccessControl>) -> Self {
        self.reader.enable_auth();
        self.access_version = access.version();
        self.access = Some(access);
        self
    }

    /// Attaches a [`Gate`] to a new connection. In-process connections (`is_own`) are exempt.
    pub(super) fn guard(&mut self, connection: &mut Connection, is_own: bool) {
        if !is_own {
            let names = connection.origin.as_ref().and_then(|origin| origin.certificate_names());
            self.guard_with(connection, names.map_or(Credential::Nothing, Credential::Certificate));
        }
    }

    pub(super) fn guard_with(&mut self, connection: &mut Connection, credential: Credential) {
        let Some(access) = &self.access else { return };
        let gate = Gate::new(access, credential, self.now);
        if gate.is_unauthenticated() {
            self.watch_until = self.watch_until.max(gate.deadline());
        }
        connection.gate = Some(Box::new(gate));
    }

    /// Tracks a connection that has not authenticated yet. Such connections may use at most half of the connection
    /// limit. Beyond that, the oldest is closed, so that stalled clients cannot lock others out.
    pub(super) fn track_unauthenticated(&mut self, index: u32, intake: &mut Intake) {
        let Some(number) = self.unauthenticated_at(index) else { return };
        let limit = (self.max_connections / 2).max(1);
        if self.unauthenticated.len() >= limit {
            let mut unauthenticated = std::mem::take(&mut self.unauthenticated);
            unauthenticated.retain(|(index, number)| self.unauthenticated_at(*index) == Some(*number));
            while unauthenticated.len() >= limit
                && let Some((oldest, _)) = unauthenticated.pop_front()
            {
                self.close(oldest, intake);
            }
            self.unauthenticated = unauthenticated;
        }
        self.unauthenticated.push_back((index, number));
    }

    /// Returns the number of the connection at `index`, or `None` if there is no unauthenticated connection at that
    /// index.
    fn unauthenticated_at(&mut self, index: u32) -> Option<u32> {
        let connection = self.connections.get_mut(index)?;
        connection.gate.as_ref().is_some_and(|gate| gate.is_unauthenticated()).then_some(connection.number)
    }

    /// After the users are reloaded, updates the permissions of all connections, including idle ones.
    pub(super) fn follow_access(&mut self, intake: &mut Intake) {
        let Some(version) = self.access.as_ref().map(|access| access.version()) else { return };
        if version == self.access_version {
            return;
        }
        self.access_version = version;
        off_data_path(|| {
            for index in 0..self.connections.capacity() as u32 {
                let Some(connection) = self.connections.get_mut(index).filter(|c| c.phase == Phase::Open) else {
                    continue;
                };
                follow(connection, self.reader.subscriptions.as_ref());
                if connection.gate.as_ref().is_some_and(|gate| gate.is_unauthenticated() && gate.was_known) {
                    self.reader.refuse_unauthenticated(
                        connection,
                        intake,
                        self.now,
                        "the client's user account has been removed",
                    );
                    self.lists.push(List::Ready, index);
                }
            }
        });
    }
}
