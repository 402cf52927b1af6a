//! Scans the bytes of a stream for frames to publish, requests to respond to, and fatal errors.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Input**: the bytes of one connection, starting at a frame boundary.
//! - **Output**: the positions of the frames, responses in the connection's buffer, and the number of bytes consumed.
//! - **Overload**: the scan stops before the first frame that has no credit, belongs to a full class, or would exceed
//!   the limit on outstanding acks. It also stops before a request if there is no space for the request or its
//!   response. The remaining bytes are scanned again later.
//! - **Invariant**: every consumed frame is counted as found, and as exactly one of accepted (by the code that
//!   publishes it), control, refused (by [`gate`]) or malformed.

use std::ops::ControlFlow;
use std::task::Poll;

use eventstream_core::frame::{FLAG_ACK, FrameView, Incomplete, LENGTH_BYTES, ParsedFrame, Parser, Shape, StreamStep};
use eventstream_core::memory::off_data_path;
use eventstream_core::queue::{ClassSet, Lane};
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, Counters, MalformedReason};
use eventstream_replication::Topics;
use eventstream_subscribe::client_request::ClientRequest;
use eventstream_subscribe::request::Refused;
use eventstream_subscribe::{Message, NotSent, SubscriptionLink, WriteLock};

use super::ClassOf;
use super::connection::Connection;
use super::control::{Fault, HelloResponse, Request, append_ok, request, request_begun};
use super::gate::{self, RefusedRequest};

#[derive(Debug)]
pub(super) enum Stop {
    /// The last frame is incomplete. Its total size is `whole`, and parsing can continue once `needed` bytes have
    /// arrived.
    Incomplete { needed: usize, whole: usize },
    /// There is no credit for more frames.
    NoCredit,
    /// The destination of the next frame has used up its quota of slots, credits or acks. The destination is either a
    /// class or the cluster.
    LaneFull(Lane),
    /// The next frame requests an acknowledgement, and too many are outstanding.
    NoAckRoom,
    /// The response buffer is full, so the client must read its responses first.
    OutFull,
    /// The next frame is a request that must wait: the delivery agent's queue is full, or a user is being looked up.
    NoRequestRoom,
    /// A fatal error that closes the connection.
    Fatal(Fault),
}

#[derive(Debug)]
pub(super) struct Scan {
    /// Number of bytes consumed.
    pub(super) consumed: usize,
    /// Number of frames found that request an ack.
    pub(super) ack_requests: u64,
    /// Number of frames found that request an ack and belong to replicated topics.
    pub(super) cluster_ack_requests: u64,
    pub(super) stop: Stop,
}

/// The parts of the TCP agent's state that a scan uses.
pub(super) struct Context<'a> {
    pub(super) parser: &'a Parser,
    pub(super) counters: &'a mut Counters,
    /// Receives the frames that the scan finds. The scan stops at the vector's capacity, so it never reallocates.
    pub(super) frames: &'a mut Vec<ParsedFrame>,
    pub(super) credit: u64,
    /// Maximum number of frames that may request an ack.
    pub(super) ack_room: u64,
    /// The classes that are full. The scan stops at a frame of such a class.
    pub(super) full: ClassSet,
    pub(super) class_of: &'a ClassOf,
    /// The replicated topics, and the maximum number of their frames that may request an ack.
    pub(super) replicated: Option<(&'a Topics, u64)>,
    /// Size of a regular slot. A bigger frame needs a large slot.
    pub(super) slot_bytes: usize,
    pub(super) hello_response: &'a HelloResponse,
    pub(super) subscriptions: Option<&'a SubscriptionLink>,
    /// Receives the refused frames that request an ack.
    pub(super) refused: &'a mut Vec<RefusedRequest>,
    pub(super) now: Nanos,
}

impl Context<'_> {
    pub(super) fn reborrow(&mut self) -> Context<'_> {
        Context { counters: &mut *self.counters, frames: &mut *self.frames, refused: &mut *self.refused, ..*self }
    }
}

/// Scans `bytes`, which start at the connection's position, and enforces the client's permissions.
#[inline]
pub(super) fn scan(bytes: &[u8], connection: &mut Connection, context: Context<'_>) -> Scan {
    if connection.gate.is_some() { gate::scan(bytes, connection, context) } else { find(bytes, connection, context) }
}

/// Scans `bytes` without checking publish permissions.
pub(super) fn find(bytes: &[u8], connection: &mut Connection, context: Context<'_>) -> Scan {
    let Context {
        parser,
        counters,
        frames,
        credit,
        ack_room,
        full,
        class_of,
        replicated,
        slot_bytes,
        hello_response,
        subscriptions,
        ..
    } = context;
    let own_parser = connection.lines.is_some().then(|| parser.with_rows());
    let parser = own_parser.as_ref().unwrap_or(parser);
    frames.clear();
    let limit = frames.capacity().min(usize::try_from(credit).unwrap_or(usize::MAX));
    let (mut at, mut ack_requests, mut cluster_ack_requests) = (0, 0, 0);
    let stop = loop {
        // Fast path: no class is full and nothing is replicated, so frames need no individual checks as long as all
        // their acks would fit.
        if full.is_empty() && replicated.is_none() {
            let before = frames.len();
            at = parser.plain_frames(
                bytes,
                at,
                frames,
                limit.min(before.saturating_add((ack_room - ack_requests) as usize)),
            );
            ack_requests += frames[before..].iter().filter(|frame| frame.shape.has(FLAG_ACK)).count() as u64;
        }
        let rest = bytes.get(at..).unwrap_or_default();
        match parser.stream(rest) {
            Ok(StreamStep::Incomplete(Incomplete { needed, whole, control })) => {
                let frame_at = connection.position + at as u64;
                if control
                    && !connection.is_unauthenticated()
                    && let Some(fault) = off_data_path(|| refuse_partial(rest, whole, frame_at, counters))
                {
                    break Stop::Fatal(fault);
                }
                if needed > slot_bytes
                    && let Some((shape, view)) = partial_frame(rest)
                {
                    let topic = view.topic_bytes();
                    connection.large_class = class_of(parser.topic_hash(topic), parser.capped(shape), topic);
                    connection.is_large_replicated = replicated.is_some_and(|(topics, _)| topics.have(topic));
                }
                break Stop::Incomplete { needed, whole };
            }
            Ok(StreamStep::Frame(_)) if frames.len() == limit => break Stop::NoCredit,
            Ok(StreamStep::Frame(frame)) => {
                if !full.is_empty() || replicated.is_some() {
                    let body = rest.get(LENGTH_BYTES..).unwrap_or_default();
                    let topic = FrameView::new(body, frame.shape).topic_bytes();
                    let cluster_room = replicated.filter(|(topics, _)| topics.have(topic)).map(|(_, room)| room);
                    let asks_cluster = cluster_room.is_some() && frame.shape.has(FLAG_ACK);
                    let lane = match cluster_room {
                        Some(_) => Lane::Replicated,
                        None => Lane::Class(class_of(frame.topic_hash, frame.shape, topic)),
                    };
                    if full.has_lane(lane) || (asks_cluster && cluster_room == Some(cluster_ack_requests)) {
                        break Stop::LaneFull(lane);
                    }
                    cluster_ack_requests += u64::from(asks_cluster && ack_requests < ack_room);
                }
                if frame.shape.has(FLAG_ACK) {
                    if ack_requests == ack_room {
                        break Stop::NoAckRoom;
                    }
                    ack_requests += 1;
                }
                frames.push(ParsedFrame { offset: frame.offset + at as u32, ..frame });
                at += LENGTH_BYTES + frame.length as usize;
            }
            Ok(StreamStep::Control(frame)) => {
                if !connection.can_respond() {
                    break Stop::OutFull;
                }
                let whole = LENGTH_BYTES + frame.length as usize;
                let body = rest.get(LENGTH_BYTES..whole).unwrap_or_default();
                let view = FrameView::new(body, frame.shape);
                let frame_at = connection.position + at as u64;
                let stop =
                    off_data_path(|| control(&view, frame_at, connection, counters, hello_response, subscriptions));
                if let Some(stop) = stop {
                    break stop;
                }
                at += whole;
                if connection.gate.as_mut().is_some_and(|gate| gate.take_changed()) {
                    // Stop here, so that the following frames are checked against the client's new permissions.
                    break Stop::NoCredit;
                }
            }
            Err(malformed) => {
                count_malformed(counters, malformed.reason);
                let at_byte = connection.position + (at + malformed.at_byte) as u64;
                break Stop::Fatal(off_data_path(|| Fault::malformed(malformed.reason, at_byte)));
            }
        }
    };
    counters.add(Counter::TCP_FRAMES_FOUND, frames.len() as u64);
    Scan { consumed: at, ack_requests, cluster_ack_requests, stop }
}

/// Counts a frame that is malformed, or was truncated by the end of its stream.
#[cold]
pub(super) fn count_malformed(counters: &mut Counters, reason: MalformedReason) {
    counters.add(Counter::TCP_FRAMES_FOUND, 1);
    counters.add(Counter::tcp_malformed(reason), 1);
}

/// Returns the header fields and a view of a partial frame. The frame's header and topic must already have arrived.
fn partial_frame(bytes: &[u8]) -> Option<(Shape, FrameView<'_>)> {
    let (_, body) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
    let shape = Shape::from_header(*body.first_chunk()?);
    Some((shape, FrameView::new(body, shape)))
}

/// Refuses a partial request if it is already known to be invalid. `partial_frame` holds the received part of the frame,
/// including at least the topic, and `whole` is the frame's total size.
#[cold]
fn refuse_partial(partial_frame: &[u8], whole: usize, frame_at: u64, counters: &mut Counters) -> Option<Fault> {
    let (shape, view) = self::partial_frame(partial_frame)?;
    let before = LENGTH_BYTES + shape.payload_start();
    let parsed = request_begun(view.topic_bytes(), whole.saturating_sub(before))?;
    refuse(parsed, &view, frame_at, counters)
}

/// Counts an invalid request and returns its fatal error. Returns `None` for any other request.
#[cold]
fn refuse(parsed: Request, view: &FrameView<'_>, frame_at: u64, counters: &mut Counters) -> Option<Fault> {
    let topic_at = frame_at + (LENGTH_BYTES + view.topic_offset()) as u64;
    match parsed {
        Request::Unknown => {
            count_malformed(counters, MalformedReason::ReservedTopic);
            Some(Fault::malformed(MalformedReason::ReservedTopic, topic_at))
        }
        Request::Bad(message) => {
            count_malformed(counters, MalformedReason::ControlPayload);
            let at_byte = topic_at + view.topic_bytes().len() as u64;
            Some(Fault { code: "bad_request", message, at_byte })
        }
        Request::Hello(_) | Request::Caller(_) | Request::Subscription(_) | Request::Unsupported => None,
    }
}

/// Responds to a request with a non-fatal error.
fn respond_with_error(connection: &mut Connection, code: &'static str, message: String, at_byte: u64) {
    if let Some(out) = connection.answer() {
        Fault { code, message, at_byte }.encode(out, false);
    }
}

/// Forwards a request to the delivery agent. Before a connection's first request, also sends a duplicate of its socket.
fn forward_request(
    link: &SubscriptionLink,
    request: Result<ClientRequest, Refused>,
    at_byte: u64,
    connection: &mut Connection,
) -> Result<(), NotSent> {
    let number = connection.number.into();
    if connection.write_lock.is_none() {
        let lock = WriteLock::relayed(connection.origin.clone());
        let socket = connection.socket.try_clone().map_err(|_| NotSent::Failed)?;
        link.try_send(Message::Opened { connection: number, socket, turn: lock.clone() })?;
        connection.write_lock = Some(lock);
        if let Some(identity) = connection.gate.as_ref().and_then(|gate| gate.identity()) {
            // This message must not be dropped, because the client could otherwise read every topic.
            link.send_surely(Message::Identified { connection: number, identity: identity.clone() });
        }
        announce(link, connection);
    }
    // The delivery agent writes its own responses, which must not overtake earlier ones such as the hello response.
    connection.flush();
    link.try_send(Message::Requested { connection: number, at_byte, request })
}

/// Informs the delivery agent of the notices that a client supports. Does nothing if the client has not subscribed.
fn announce(link: &SubscriptionLink, connection: &Connection) {
    if connection.write_lock.is_some() && !connection.notices.is_empty() {
        // If this message is lost, the client gets the older notices instead.
        link.send(Message::Announced { connection: connection.number.into(), notices: connection.notices });
    }
}

/// Handles a control request. Returns a stop reason if the scan cannot continue past this request.
#[cold]
fn control(
    view: &FrameView<'_>,
    frame_at: u64,
    connection: &mut Connection,
    counters: &mut Counters,
    hello_response: &HelloResponse,
    subscriptions: Option<&SubscriptionLink>,
) -> Option<Stop> {
    if let ControlFlow::Break(fault) = gate::control(view, frame_at, connection, hello_response, subscriptions) {
        counters.add(Counter::TCP_FRAMES_FOUND, 1);
        counters.add(Counter::TCP_FRAMES_CONTROL, 1);
        return fault.map(Stop::Fatal);
    }
    let unsupported = || format!("{} is not supported", view.topic());
    match request(view.topic_bytes(), view.payload()) {
        parsed @ (Request::Unknown | Request::Bad(_)) => {
            return refuse(parsed, view, frame_at, counters).map(Stop::Fatal);
        }
        Request::Hello(notices) => {
            connection.notices = notices;
            if let Some(link) = subscriptions {
                announce(link, connection);
            }
            if let Some(out) = connection.answer() {
                append_ok(out, hello_response);
            }
        }
        Request::Caller(caller) if let Some(gate) = &mut connection.peer_gate => {
            let Poll::Ready(response) = gate.judge(caller, frame_at) else { return Some(Stop::NoRequestRoom) };
            if let Some(out) = connection.answer() {
                out.extend_from_slice(&response);
            }
        }
        Request::Subscription(mut parsed) => {
            if let Some(gate) = &mut connection.peer_gate {
                let Poll::Ready(screened) = gate.screen(parsed) else { return Some(Stop::NoRequestRoom) };
                parsed = screened;
            }
            match subscriptions.map(|link| forward_request(link, parsed, frame_at, connection)) {
                Some(Ok(())) => {}
                Some(Err(NotSent::Full)) => return Some(Stop::NoRequestRoom),
                Some(Err(NotSent::Failed)) => {
                    let message =
                        "the engine is shutting down or has run out of file descriptors; try again".to_owned();
                    respond_with_error(connection, "busy", message, frame_at);
                }
                None => respond_with_error(connection, "unsupported", unsupported(), frame_at),
            }
        }
        Request::Caller(_) | Request::Unsupported => {
            respond_with_error(connection, "unsupported", unsupported(), frame_at)
        }
    }
    counters.add(Counter::TCP_FRAMES_FOUND, 1);
    counters.add(Counter::TCP_FRAMES_CONTROL, 1);
    None
}
