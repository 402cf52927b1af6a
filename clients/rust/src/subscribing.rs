//! The subscribing half of the protocol, without sockets or a clock: a subscription's position, and how it resumes.
//!
//! After a broken connection a subscription resumes from
//!
//! ```text
//! live             now, after the notice `Reconnected`; there is no position
//! logged           the last event received from each stream, which `positions` knows; no event is delivered twice
//! durable, group   the engine's position: events that are not done are redelivered. Those done here while the engine
//!                  did not hear of it are not handed out again
//! ```
//!
//! Invariant of a logged subscription: it delivers the events of each stream from its start on, each once and in order, except where a
//! `Gap` or `Reconnected` comes between them.

use std::collections::VecDeque;
use std::sync::Arc;

use serde_json::{Map, Value};

use crate::done::{DoneEvents, Name};
use crate::endpoint::Secret;
use crate::error::{Error, Failure};
use crate::heartbeat::{self, Heartbeats, UNAVAILABLE, Watch};
use crate::positions::Positions;
use crate::subscription::{Keeper, SUB, Start, Subscription};
use crate::types::{Delivery, Event, Gap};
use crate::wire::{self, Decoder, Frame};

/// The engine's default.
const MAX_IN_FLIGHT: u32 = 1024;
/// Done events that wait to be sent together at most.
const GATHERED_MAX: usize = 1024;

/// State of one connection.
#[derive(Debug, Default)]
struct Connection {
    decoder: Decoder,
    output: Vec<u8>,
    /// Offsets of events that are done, to be sent.
    done: Vec<u64>,
    /// Events that were delivered and are not done.
    undone: usize,
    /// By which the engine will know this client, once it has said that it asks for one.
    token: Option<Secret>,
    has_authenticated: bool,
    /// What is asked for depends on the engine's greeting.
    asks_later: bool,
    is_greeted: bool,
    is_granted: bool,
    /// All topics of the subscription are replicated, so any node can serve it.
    is_replicated: bool,
    /// Bytes of the longest frame that the engine takes.
    max_frame: usize,
    /// The engine's features, as it lists them.
    features: Vec<String>,
    heartbeats: Heartbeats,
    /// The engine's reason for closing it, if that concerns the client's identity or permissions.
    denial: Option<Error>,
}

#[derive(Debug)]
struct Rejected {
    name: Name,
    reason: String,
    /// Sent over this connection: the event is delivered again only when its dead letter is replayed.
    is_told: bool,
}

/// State over all connections, which follow each other.
#[derive(Debug)]
pub(crate) struct Subscribing {
    request: Subscription,
    deliveries: VecDeque<Delivery>,
    watch: Watch,
    positions: Positions,
    done: DoneEvents,
    /// Rejected events of which the engine may not have heard, with the reasons.
    rejected: VecDeque<Rejected>,
    /// The stream that a durable or group subscription reads, and further ones with topics of the filter.
    streams: (Option<String>, Vec<String>),
    /// The identity of the engine's event log.
    log: Option<Arc<str>>,
    /// The log of the last accepted subscription. `done` and `rejected` are positions in it.
    granted_log: Option<Arc<str>>,
    was_granted: bool,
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
            streams: (None, Vec::new()),
            log: None,
            granted_log: None,
            was_granted: false,
            connection: Connection::default(),
        })
    }

    pub fn with_watch(self, watch: Watch) -> Self {
        Self { watch, ..self }
    }

    pub fn heartbeats(&self) -> &Heartbeats {
        &self.connection.heartbeats
    }

    /// The engine delivers on this connection.
    pub fn is_granted(&self) -> bool {
        self.connection.is_granted
    }

    pub fn streams(&self) -> &(Option<String>, Vec<String>) {
        &self.streams
    }

    pub fn take_denial(&mut self) -> Option<Error> {
        self.connection.denial.take()
    }

    pub fn log(&self) -> Option<Arc<str>> {
        self.log.clone()
    }

    /// Whether positions in `log` are valid for this subscription.
    pub fn reads(&self, log: &str) -> bool {
        self.granted_log.as_deref() == Some(log)
    }

    /// A new connection.
    pub fn connection_made(&mut self, token: Option<Secret>) -> Result<(), Error> {
        self.positions.check_resumable()?;
        let heartbeats = Heartbeats::new(self.watch);
        let asks_later = token.is_some() || self.takes_over() || self.request.is_logged() || heartbeats.is_probing();
        self.connection = Connection { token, asks_later, heartbeats, ..Connection::default() };
        wire::encode_hello(&mut self.connection.output)?;
        if asks_later { Ok(()) } else { self.subscribe() }
    }

    /// On the first connection only: two clients would take the name from each other for ever.
    fn takes_over(&self) -> bool {
        self.request.takes_over && !self.was_granted
    }

    fn knows(&self, feature: &str) -> bool {
        self.connection.features.iter().any(|known| known == feature)
    }

    fn subscribe(&mut self) -> Result<(), Error> {
        let mut payload = self.positions.payload(&self.request);
        // An engine that does not know the key would end the connection.
        if self.takes_over() && self.knows("take_over") {
            payload["take_over"] = true.into();
        }
        wire::encode_subscribe(&mut self.connection.output, &payload)
    }

    /// What the engine delivers again is not handed out from here.
    pub fn connection_lost(&mut self) {
        if self.request.is_kept_by_engine() {
            self.deliveries.clear();
        }
        self.rejected.iter_mut().for_each(|rejected| rejected.is_told = false);
        self.connection = Connection::default();
    }

    /// Takes the bytes to send.
    pub fn take_output(&mut self) -> Vec<u8> {
        let Connection { output, done, max_frame, .. } = &mut self.connection;
        wire::encode_done(output, SUB, done, *max_frame);
        done.clear();
        std::mem::take(output)
    }

    /// Whether done events wait to be sent.
    pub fn gathers(&self) -> bool {
        !self.connection.done.is_empty()
    }

    /// Whether they should wait no longer: the engine delivers more only for events that are done, so it has to hear of them while the
    /// user has as many others.
    pub fn has_gathered_enough(&self) -> bool {
        let Connection { done, undone, .. } = &self.connection;
        done.len() >= GATHERED_MAX.min(*undone)
    }

    /// Whether the engine has to hear what is done.
    pub fn is_kept_by_engine(&self) -> bool {
        self.request.is_kept_by_engine()
    }

    pub fn next_delivery(&mut self) -> Option<Delivery> {
        self.deliveries.pop_front()
    }

    /// Marks events as done.
    pub fn done(&mut self, events: &[&Event]) -> Result<(), Error> {
        let (offsets, under_way_max) = (self.offsets(events)?, self.under_way_max());
        for (event, offset) in events.iter().zip(&offsets) {
            self.done.add(event, *offset, under_way_max);
        }
        if self.connection.is_granted {
            self.connection.settle(&offsets);
        }
        Ok(())
    }

    /// The engine has no more than this under way, so no older one can be unheard of.
    fn under_way_max(&self) -> usize {
        self.request.max_in_flight.unwrap_or(MAX_IN_FLIGHT) as usize
    }

    fn offsets(&self, events: &[&Event]) -> Result<Vec<u64>, Error> {
        if !self.request.is_kept_by_engine() {
            let message = "only events of durable and group subscriptions can be acknowledged";
            return Err(Error::Usage(message.into()));
        }
        let offsets: Option<Vec<u64>> = events.iter().map(|event| event.offset).collect();
        offsets.ok_or_else(|| Error::Usage("only logged events can be acknowledged".into()))
    }

    /// Marks events of this connection as done by their offsets alone.
    pub fn done_at(&mut self, offsets: &[u64]) -> Result<(), Error> {
        self.offsets(&[])?;
        self.connection.settle(offsets);
        Ok(())
    }

    /// Rejects an event of this connection by its offset alone.
    pub fn reject_at(&mut self, offset: u64, reason: &str) -> Result<(), Error> {
        self.offsets(&[])?;
        self.need("reject")?;
        self.connection.undone = self.connection.undone.saturating_sub(1);
        wire::encode_reject(&mut self.connection.output, SUB, offset, reason)
    }

    fn need(&self, feature: &str) -> Result<(), Error> {
        let is_missing = self.connection.is_granted && !self.knows(feature);
        if is_missing { Err(Error::Unsupported(feature.to_owned())) } else { Ok(()) }
    }

    /// Rejects an event, which becomes a dead letter.
    pub fn reject(&mut self, event: &Event, reason: &str) -> Result<(), Error> {
        let offsets = self.offsets(&[event])?;
        self.need("reject")?;
        for offset in offsets {
            let (name, is_told) = (self.done.name(event, offset), self.connection.is_granted);
            self.rejected.push_back(Rejected { name, reason: reason.to_owned(), is_told });
            if self.rejected.len() > self.under_way_max() {
                self.rejected.pop_front();
            }
            if self.connection.is_granted {
                self.connection.undone = self.connection.undone.saturating_sub(1);
                wire::encode_reject(&mut self.connection.output, SUB, offset, reason)?;
            }
        }
        Ok(())
    }

    /// Asks for more time for events. Without a connection this does nothing, since they will be redelivered.
    pub fn working(&mut self, events: &[&Event]) -> Result<(), Error> {
        let offsets = self.offsets(events)?;
        self.working_at(&offsets)
    }

    pub fn working_at(&mut self, offsets: &[u64]) -> Result<(), Error> {
        self.offsets(&[])?;
        self.need("working")?;
        for offset in offsets.iter().filter(|_| self.connection.is_granted) {
            wire::encode_working(&mut self.connection.output, SUB, *offset)?;
        }
        Ok(())
    }

    /// Handles received bytes.
    pub fn receive(&mut self, data: &[u8]) -> Result<(), Failure> {
        self.connection.decoder.append(data);
        while let Some(mut frame) = self.connection.decoder.next_frame()? {
            match (frame.place.take(), frame.topic.as_str()) {
                (Some(place), _) => self.delivered(frame.into_event(place))?,
                (None, wire::OK) => self.answered(&wire::decode_json(&frame.payload)?)?,
                (None, wire::ERROR) => self.refused(&wire::decode_json(&frame.payload)?)?,
                (None, wire::HEARTBEAT) => self.heartbeat(&frame.payload)?,
                (None, _) => self.noticed(&frame)?,
            }
        }
        Ok(())
    }

    fn heartbeat(&mut self, payload: &[u8]) -> Result<(), Failure> {
        let Connection { heartbeats, is_granted, is_replicated, .. } = &mut self.connection;
        heartbeats.receive(payload)?;
        if *is_granted && heartbeats.received() > 1 {
            // The engine has had time to redeliver what it did not know was rejected. Later it is a dead letter that was replayed.
            self.rejected.clear();
        }
        if *is_replicated && heartbeats.should_fail_over() { Err(Failure::Broken(UNAVAILABLE.into())) } else { Ok(()) }
    }

    fn delivered(&mut self, mut event: Event) -> Result<(), Error> {
        self.connection.heartbeats.note_progress();
        if let Some(offset) = event.offset {
            if self.request.is_kept_by_engine() {
                if self.done.has(&event, offset) {
                    self.connection.done.push(offset);
                    return Ok(());
                }
                if let Some(reason) = self.rejection(&event, offset) {
                    return wire::encode_reject(&mut self.connection.output, SUB, offset, &reason);
                }
                self.connection.undone += 1;
            }
            if self.request.is_logged() && !self.positions.advance(&mut event, offset) {
                return Ok(());
            }
        }
        self.deliveries.push_back(Delivery::Event(event));
        Ok(())
    }

    /// Why an event was rejected, if the engine has not heard of it.
    fn rejection(&mut self, event: &Event, offset: u64) -> Option<String> {
        if self.rejected.is_empty() || !self.knows("reject") {
            return None;
        }
        let name = self.done.name(event, offset);
        let rejected = self.rejected.iter_mut().find(|rejected| rejected.name == name && !rejected.is_told)?;
        rejected.is_told = true;
        Some(rejected.reason.clone())
    }

    fn greeted(&mut self, payload: &Map<String, Value>) -> Result<(), Error> {
        self.connection.features = wire::texts(payload, "features");
        if let Some(Secret(token)) = self.connection.token.take()
            && self.knows("auth")
        {
            // The answer is a further greeting, of an engine that knows this client.
            self.connection.has_authenticated = true;
            return wire::encode_auth(&mut self.connection.output, &token);
        }
        self.connection.is_greeted = true;
        self.log = payload.get("log").and_then(Value::as_str).map(Arc::from);
        let max_frame = payload.get("max_frame").and_then(Value::as_u64).and_then(|bytes| usize::try_from(bytes).ok());
        self.connection.max_frame = max_frame.unwrap_or(wire::FRAME_BYTES_MAX);
        let taken_over =
            (matches!(self.request.keeper, Keeper::Durable(_)) && self.knows("announce")).then_some("taken_over");
        let heartbeat = self.connection.heartbeats.greeted(&self.connection.features).then_some(heartbeat::FEATURE);
        let notices: Vec<&str> = taken_over.into_iter().chain(heartbeat).collect();
        if !notices.is_empty() {
            wire::encode_announcement(&mut self.connection.output, &notices)?;
        }
        if self.request.is_logged() {
            self.positions.connect(&self.request, self.log.clone(), self.knows("resume"))?;
        }
        if self.connection.asks_later { self.subscribe() } else { Ok(()) }
    }

    fn answered(&mut self, payload: &Map<String, Value>) -> Result<(), Error> {
        if !self.connection.is_greeted {
            return self.greeted(payload);
        }
        if payload.contains_key("version") {
            return Ok(()); // of the announcement
        }
        if self.connection.is_granted {
            return Err(Error::Protocol("unexpected answer".into()));
        }
        if let Some(stream) = payload.get("stream").and_then(Value::as_str) {
            self.streams = (Some(stream.to_owned()), wire::texts(payload, "left_out"));
        }
        if let Some(log) = payload.get("log").and_then(Value::as_str) {
            // Of a cluster, which each of its nodes names alike.
            self.log = Some(log.into());
        }
        if self.granted_log != self.log {
            // In another log, the same positions belong to other events.
            (self.granted_log, self.done) = (self.log.clone(), DoneEvents::default());
            self.rejected.clear();
        }
        let is_live =
            !self.request.is_kept_by_engine() && self.request.start == Start::Live && !self.positions.is_resumed();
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
            return Err(Error::Protocol(format!("the engine refused this client ({code}): {message}")).into());
        }
        if self.connection.is_granted {
            let told = format!("the engine closes the connection ({code}): {message}");
            let is_fatal = error.get("fatal").and_then(Value::as_bool) == Some(true);
            return Err(if is_fatal { Failure::Broken(told) } else { Error::Protocol(told).into() });
        }
        let first_valid = first_valid(error);
        if code == "truncated" && first_valid.is_some_and(|first_valid| self.positions.truncate(first_valid)) {
            return Ok(self.subscribe()?);
        }
        // Older engines refuse a new name with `not_kept` while leadership changes.
        let is_unsaved = code == "not_kept" && message.contains("cluster's log") && !message.contains("more names");
        if code == "not_leader" || code == "busy" || is_unsaved {
            // Another address may lead to the leader, or this node leads later.
            return Err(Failure::Broken(message));
        }
        if code == "durable_in_use" && self.was_granted {
            // The connection that broke: the engine has not noticed yet.
            return Err(Failure::Broken(format!("the engine still has the last connection: {message}")));
        }
        Err(Error::SubscriptionRefused { code, message, first_valid }.into())
    }

    fn noticed(&mut self, frame: &Frame) -> Result<(), Error> {
        match frame.topic.as_str() {
            wire::TAKEN_OVER => {
                let message = "another client has taken the name".to_owned();
                return Err(Error::SubscriptionRefused { code: "taken_over".to_owned(), message, first_valid: None });
            }
            wire::GAP | wire::DROPPED | wire::ACK => {}
            _ if wire::is_notice(frame) => return Ok(()), // of a newer engine
            _ => {}
        }
        let payload = wire::decode_json(&frame.payload)?;
        let number = |key: &str| {
            let number = payload.get(key).and_then(Value::as_u64);
            number.ok_or_else(|| Error::Protocol(format!("a frame of topic {} without {key:?}", frame.topic)))
        };
        match frame.topic.as_str() {
            wire::GAP => {
                let stream = payload.get("stream").and_then(Value::as_str).unwrap_or_default().to_owned();
                let epoch =
                    u32::try_from(number("epoch")?).map_err(|_| Error::Protocol("an epoch above 2^32".into()))?;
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
            topic => Err(Error::Protocol(format!("unexpected frame of topic {topic}"))),
        }
    }
}

impl Connection {
    fn settle(&mut self, offsets: &[u64]) {
        self.done.extend_from_slice(offsets);
        self.undone = self.undone.saturating_sub(offsets.len());
    }
}

fn first_valid(error: &Map<String, Value>) -> Option<(u32, u64)> {
    let place = error.get("first_valid")?;
    let epoch = place.get("epoch")?.as_u64()?;
    Some((u32::try_from(epoch).ok()?, place.get("offset")?.as_u64()?))
}
