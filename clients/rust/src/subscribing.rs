//! The subscriber's state machine, which tracks a subscription's position across reconnects. It does no I/O and reads
//! no clock.
//!
//! After a reconnect, the resume point depends on the kind of subscription:
//!
//! ```text
//! live             the current time, after a `Reconnected` notice; there is no position
//! logged           after the last event received from each stream (see `positions`); no event is delivered twice
//! durable, group   the position stored by the engine; unacknowledged events are redelivered, but the client
//!                  filters out events whose acks were lost, unless an operator has moved the name
//! ```
//!
//! Invariant: a logged subscription delivers each stream's events exactly once and in order from its start position,
//! except across a `Gap` or `Reconnected` notice.

mod acks;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use serde_json::{Map, Value};

use crate::borrowed::{EventMetadata, EventRef, EventSink};
use crate::done::{DoneEvents, Name};
use crate::endpoint::Secret;
use crate::error::{Error, Failure};
use crate::greeting::{self, Auth};
use crate::heartbeat::{self, Heartbeats, UNAVAILABLE, Watch};
use crate::logs::{LogIds, Logs};
use crate::positions::Positions;
use crate::subscription::{PositionOwner, SUB, Start, Subscription};
use crate::types::{Delivery, Gap};
use crate::wire::{self, Decoder, Frame};

/// Maximum number of acks to batch before sending.
const ACK_BATCH_MAX: usize = 1024;

/// State of one connection.
#[derive(Debug, Default)]
struct Connection {
    decoder: Decoder,
    output: Vec<u8>,
    /// Offsets of acks that are waiting to be sent.
    done: Vec<u64>,
    /// Number of events that have been delivered but not acked.
    unacked_count: usize,
    /// The token to send if the engine requires authentication.
    token: Option<Secret>,
    has_authenticated: bool,
    is_greeted: bool,
    is_granted: bool,
    /// Whether all of the subscription's topics are replicated, so that any node can serve it.
    is_replicated: bool,
    /// Maximum frame size that the engine accepts, in bytes.
    max_frame: usize,
    heartbeats: Heartbeats,
    /// The authentication or permission error for which the engine closed the connection, if any.
    denial: Option<Error>,
}

#[derive(Debug)]
struct Rejected {
    name: Name,
    reason: String,
    /// Whether the rejection was sent on this connection. If it was and the event arrives again, the event must have
    /// been replayed from the dead letter queue.
    is_sent: bool,
}

/// Subscriber state that persists across reconnects.
#[derive(Debug)]
pub(crate) struct Subscribing {
    request: Subscription,
    deliveries: VecDeque<Delivery>,
    watch: Watch,
    pub positions: Positions,
    done: DoneEvents,
    /// Recent rejections, kept in case the engine did not receive them.
    rejected: VecDeque<Rejected>,
    /// Events whose last delivery was rejected or retried, so that `done` does nothing.
    declined: HashSet<Name>,
    /// The first stream of a durable or group subscription.
    pub stream: Option<String>,
    /// The matching streams that the subscription does not read.
    pub left_out: Vec<String>,
    /// The selections from before a bridge's edits.
    pub selections: Value,
    /// The offsets in the latest `$esc/saved` of this connection.
    pub saved_offsets: Option<Vec<u64>>,
    /// The identity of the engine's event log.
    pub log: Option<Arc<str>>,
    /// The log of the last accepted subscription.
    granted_log: Logs,
    was_granted: bool,
    /// Whether the engine of the latest connection supports retries.
    can_retry: bool,
    connection: Connection,
}

impl Subscribing {
    pub fn new(request: Subscription) -> Result<Self, Error> {
        request.check()?;
        Ok(Self {
            request,
            deliveries: VecDeque::new(),
            watch: Watch::Off,
            positions: Positions::default(),
            done: DoneEvents::default(),
            rejected: VecDeque::new(),
            declined: HashSet::new(),
            stream: None,
            left_out: Vec::new(),
            selections: Value::Null,
            saved_offsets: None,
            log: None,
            granted_log: Logs::default(),
            was_granted: false,
            can_retry: false,
            connection: Connection::default(),
        })
    }

    pub fn with_watch(self, watch: Watch) -> Self {
        Self { watch, ..self }
    }

    pub fn heartbeats(&self) -> &Heartbeats {
        &self.connection.heartbeats
    }

    /// Returns whether the engine has accepted the subscription on this connection.
    pub fn is_granted(&self) -> bool {
        self.connection.is_granted
    }

    pub fn take_denial(&mut self) -> Option<Error> {
        self.connection.denial.take()
    }

    pub fn log_ids(&self) -> &Arc<LogIds> {
        self.granted_log.ids()
    }

    /// Resets the state for a new connection and queues the greeting. The subscribe request follows the engine's
    /// response, which determines the positions that are valid and whether to send the token.
    pub fn connection_made(&mut self, token: Option<Secret>) -> Result<(), Error> {
        self.connection = Connection { token, heartbeats: Heartbeats::new(self.watch), ..Connection::default() };
        wire::encode_hello(&mut self.connection.output)
    }

    /// Requests the notices that this subscription needs.
    fn announce(&mut self) -> Result<(), Error> {
        let taken_over = matches!(self.request.position_owner, PositionOwner::Durable(_)).then_some("taken_over");
        let heartbeat = self.connection.heartbeats.are_wanted().then_some(heartbeat::NOTICE);
        let notices: Vec<&str> = taken_over.into_iter().chain(heartbeat).collect();
        if notices.is_empty() { Ok(()) } else { wire::encode_announcement(&mut self.connection.output, &notices) }
    }

    fn subscribe(&mut self) -> Result<(), Error> {
        let mut payload = if self.request.is_logged() {
            self.positions.connect(self.log.clone());
            self.positions.payload(&self.request)
        } else {
            self.request.payload()
        };
        // If another node lacks the name, the events that wait there must not be skipped. A bridge has its own boundaries.
        let starts_now = matches!(self.request.first_event(), Start::Live | Start::Latest);
        if self.was_granted && starts_now && self.request.is_kept_by_engine() && !self.request.is_bridge() {
            payload["start"] = "earliest".into();
        }
        // Only the first connection takes over. Otherwise, two clients could keep replacing each other.
        if self.request.takes_over && !self.was_granted {
            payload["take_over"] = true.into();
        }
        wire::encode_json(&mut self.connection.output, wire::SUBSCRIBE, &payload)
    }

    /// Resets the connection state, and discards buffered deliveries that the engine will redeliver.
    pub fn connection_lost(&mut self) {
        if self.request.is_kept_by_engine() {
            self.deliveries.clear();
        }
        self.rejected.iter_mut().for_each(|rejected| rejected.is_sent = false);
        self.connection = Connection::default();
    }

    /// Takes the bytes to send.
    pub fn take_output(&mut self) -> Vec<u8> {
        let Connection { output, done, max_frame, .. } = &mut self.connection;
        wire::encode_done(output, SUB, done, *max_frame);
        done.clear();
        std::mem::take(output)
    }

    /// Returns whether any acks are waiting to be sent.
    pub fn has_pending_acks(&self) -> bool {
        !self.connection.done.is_empty()
    }

    /// Returns whether the pending acks should be sent now.
    ///
    /// The engine delivers more events only as it receives acks. To avoid a stall, acks are sent when a batch is full,
    /// or when at least as many acks are pending as there are events left to ack.
    pub fn should_flush_acks(&self) -> bool {
        let Connection { done, unacked_count, .. } = &self.connection;
        done.len() >= ACK_BATCH_MAX.min(*unacked_count)
    }

    /// Returns whether the engine stores the position, and therefore needs acks.
    pub fn is_kept_by_engine(&self) -> bool {
        self.request.is_kept_by_engine()
    }

    pub fn has_deliveries(&self) -> bool {
        !self.deliveries.is_empty()
    }

    pub fn next_delivery(&mut self) -> Option<Delivery> {
        self.deliveries.pop_front()
    }

    /// Queues a bridge's state, unless the subscription is disconnected or the state is too large.
    pub fn report_bridge(&mut self, state: &Value) -> Result<(), Error> {
        /// The engine refuses larger requests.
        const REQUEST_BYTES_MAX: usize = 4096;
        let mut frame = Vec::new();
        wire::encode_json(&mut frame, wire::WORKING, &serde_json::json!({"sub": SUB, "bridge": state}))?;
        if self.connection.is_granted && frame.len() <= self.connection.max_frame.min(REQUEST_BYTES_MAX) {
            self.connection.output.append(&mut frame);
        }
        Ok(())
    }

    /// Handles received bytes.
    pub fn receive(&mut self, data: &[u8]) -> Result<(), Failure> {
        self.receive_into(data, &mut None)
    }

    pub fn receive_into(&mut self, data: &[u8], sink: &mut EventSink<'_>) -> Result<(), Failure> {
        // An error ends the connection, so its decoder need not be put back then.
        let mut decoder = std::mem::take(&mut self.connection.decoder);
        decoder.append(data);
        while let Some(frame @ Frame { topic, payload, metadata, .. }) = decoder.next_frame()? {
            match (metadata, topic) {
                (Some(mut metadata), _) => {
                    let is_new = self.note_delivered(topic, &mut metadata)?;
                    let event = EventRef { topic, payload, metadata: &metadata };
                    match sink {
                        _ if !is_new => {}
                        Some(sink) => sink(event),
                        None => self.deliveries.push_back(Delivery::Event(event.to_event())),
                    }
                }
                (None, wire::OK) => self.handle_ok(&wire::decode_json(payload)?)?,
                (None, wire::ERROR) => self.refused(&wire::decode_json(payload)?)?,
                (None, wire::HEARTBEAT) => self.heartbeat(payload)?,
                (None, _) => self.handle_notice(&frame.into_owned())?,
            }
        }
        self.connection.decoder = decoder;
        Ok(())
    }

    fn heartbeat(&mut self, payload: &[u8]) -> Result<(), Failure> {
        let Connection { heartbeats, is_granted, is_replicated, .. } = &mut self.connection;
        heartbeats.receive(payload)?;
        if *is_granted && heartbeats.received() > 1 {
            // By now the engine has redelivered any event whose rejection was lost. A later delivery is a replayed dead
            // letter.
            self.rejected.clear();
        }
        if *is_replicated && heartbeats.should_fail_over() { Err(Failure::Broken(UNAVAILABLE.into())) } else { Ok(()) }
    }

    /// Returns `false` if the application has already had the event.
    fn note_delivered(&mut self, topic: &str, metadata: &mut EventMetadata) -> Result<bool, Error> {
        self.connection.heartbeats.note_progress();
        let Some(offset) = metadata.offset else { return Ok(true) };
        if self.request.is_kept_by_engine() {
            let event = EventRef { topic, payload: &[], metadata };
            if self.done.has(&self.granted_log, event, offset) {
                self.connection.done.push(offset);
                return Ok(false);
            }
            if let Some(reason) = self.rejection(event, offset) {
                return wire::encode_reject(&mut self.connection.output, SUB, offset, &reason).map(|()| false);
            }
            if !self.declined.is_empty() {
                self.declined.remove(&self.done.name(&self.granted_log, event, offset));
            }
            self.connection.unacked_count += 1;
            metadata.sub = self.granted_log.number(offset);
        } else if self.request.is_logged() {
            self.positions.advance(metadata, offset);
        }
        Ok(true)
    }

    fn greeted(&mut self, payload: &Map<String, Value>) -> Result<(), Error> {
        let auth = greeting::check(payload)?;
        if let Some(Secret(token)) = self.connection.token.take()
            && auth != Auth::Off
        {
            // The engine replies with a second greeting once the client is authenticated.
            self.connection.has_authenticated = true;
            return wire::encode_auth(&mut self.connection.output, &token);
        }
        self.connection.is_greeted = true;
        self.can_retry =
            auth == Auth::Required || wire::texts(payload, "features").iter().any(|it| it == greeting::RETRY);
        self.granted_log.greeted(payload.get("run_id").and_then(Value::as_str));
        self.log = payload.get("log").and_then(Value::as_str).map(Arc::from);
        let max_frame = payload.get("max_frame").and_then(Value::as_u64).and_then(|bytes| usize::try_from(bytes).ok());
        self.connection.max_frame = max_frame.unwrap_or(wire::FRAME_BYTES_MAX);
        // Without a required token, the engine refuses the subscribe request with the right error.
        if auth != Auth::Required {
            self.announce()?;
        }
        self.subscribe()
    }

    fn handle_ok(&mut self, payload: &Map<String, Value>) -> Result<(), Error> {
        if !self.connection.is_greeted {
            return self.greeted(payload);
        }
        if payload.contains_key("version") {
            return Ok(()); // This is the response to the announcement.
        }
        if self.connection.is_granted {
            return Err(Error::protocol("unexpected response from the engine"));
        }
        self.stream = payload.get("stream").and_then(Value::as_str).map(str::to_owned);
        self.left_out = wire::texts(payload, "left_out");
        self.selections = payload.get("selections").cloned().unwrap_or_default();
        self.saved_offsets = None;
        if let Some(log) = payload.get("log").and_then(Value::as_str) {
            // For a replicated stream, every node reports the same log identity.
            self.log = Some(log.into());
        }
        self.note_move(payload);
        self.granted_log.switch_to(self.log.clone(), self.stream.clone(), payload.contains_key("log"));
        let is_live = !self.request.is_kept_by_engine()
            && *self.request.first_event() == Start::Live
            && !self.positions.is_resumed();
        let missing = self.positions.granted(payload).or(is_live.then_some(false)).filter(|_| self.was_granted);
        self.deliveries.extend(missing.map(|is_truncated| Delivery::Reconnected { is_truncated }));
        self.connection.is_replicated = payload.get("replicated").is_some_and(|flag| *flag == true);
        self.connection.is_granted = true;
        self.was_granted = true;
        Ok(())
    }

    fn refused(&mut self, error: &Map<String, Value>) -> Result<(), Failure> {
        let (code, message) = wire::code_and_message(error);
        self.connection.denial = Error::of_denial(&code, &message);
        let Connection { is_greeted, has_authenticated, .. } = self.connection;
        if let Some(failure) = Failure::of_access(&code, &message, is_greeted && has_authenticated) {
            return Err(failure);
        }
        if !self.connection.is_greeted {
            return Err(Error::of_refusal(&code, &message).into());
        }
        if self.connection.is_granted {
            let reason = format!("the engine is closing the connection ({code}): {message}");
            let is_fatal = error.get("fatal").and_then(Value::as_bool) == Some(true);
            return Err(if is_fatal { Failure::Broken(reason) } else { Error::protocol(reason).into() });
        }
        if code == "not_leader" || code == "busy" {
            // Retry: the next address may be the leader, or this node may become the leader.
            return Err(Failure::Broken(message));
        }
        if code == "durable_in_use" && self.was_granted && !self.request.is_bridge() {
            // The engine has not yet detected that the previous connection is dead.
            return Err(Failure::Broken(format!("the engine has not yet closed the previous connection: {message}")));
        }
        Err(Error::SubscriptionRefused { code, message, first_valid: first_valid(error) }.into())
    }

    fn handle_notice(&mut self, frame: &Frame) -> Result<(), Error> {
        match frame.topic.as_str() {
            wire::TAKEN_OVER => {
                let message = "another client has taken over the durable subscription".to_owned();
                return Err(Error::SubscriptionRefused { code: "taken_over".to_owned(), message, first_valid: None });
            }
            wire::RUNS => return self.granted_log.receive_runs(&frame.payload, self.connection.is_granted),
            wire::MOVED => return wire::decode_json(&frame.payload).map(|notice| self.note_move(&notice)),
            wire::SAVED => {
                let offsets = wire::decode_json(&frame.payload)?.remove("offsets");
                self.saved_offsets = offsets.and_then(|offsets| serde_json::from_value(offsets).ok());
                return Ok(());
            }
            wire::POSITION => return self.positions.skip_filtered(&frame.payload),
            wire::GAP | wire::DROPPED | wire::ACK => {}
            _ if wire::is_notice(frame) => return Ok(()), // Ignore unknown notices from a newer engine.
            _ => {}
        }
        let payload = wire::decode_json(&frame.payload)?;
        let number = |key: &str| {
            let number = payload.get(key).and_then(Value::as_u64);
            number.ok_or_else(|| Error::protocol(format!("received a {} frame without {key:?}", frame.topic)))
        };
        match frame.topic.as_str() {
            wire::GAP => {
                let stream = payload.get("stream").and_then(Value::as_str).unwrap_or_default().to_owned();
                let epoch = u32::try_from(number("epoch")?)
                    .map_err(|_| Error::protocol("received an out-of-range epoch (above 2^32)"))?;
                let (start, end) = (number("from")?, number("to")?);
                let gap = Gap { stream, epoch, start, end, count: number("count")? };
                if self.request.is_logged() {
                    self.positions.skip(&gap);
                }
                self.deliveries.push_back(Delivery::Gap(gap));
                Ok(())
            }
            wire::DROPPED => {
                self.deliveries.push_back(Delivery::Dropped(number("count")?));
                Ok(())
            }
            topic => Err(Error::protocol(format!("unexpected frame with topic {topic}"))),
        }
    }
}

fn first_valid(error: &Map<String, Value>) -> Option<(u32, u64)> {
    let place = error.get("first_valid")?;
    let epoch = place.get("epoch")?.as_u64()?;
    Some((u32::try_from(epoch).ok()?, place.get("offset")?.as_u64()?))
}
