//! The publisher's state machine, which tracks unacknowledged events and pending output. It does no I/O, and reads the
//! clock only for resends.
//!
//! Invariants: each publication is settled exactly once, by an acknowledgement or an error. Until then, every new
//! connection resends it in publish order, with the same bytes and therefore the same id. An event that the
//! engine reports as lost is resent after a delay, and so after later events.

use std::time::{Duration, Instant};

use serde_json::{Map, Value};

use crate::endpoint::Secret;
use crate::error::{Error, Failure};
use crate::greeting::{self, Auth};
use crate::heartbeat::{self, Heartbeats, Watch};
use crate::ordinals::ByOrdinal;
use crate::receipt::{Settler, UnseenFailures};
use crate::reconnect::{Attempts, random};
use crate::types::{Acknowledgement, Status};
use crate::wire::{self, Decoder};

/// Maximum capacity of a frame buffer that is kept for reuse. The number of buffers is bounded by the number of
/// outstanding events.
const SPARE_BYTES_MAX: usize = 1024;
/// Maximum delay before lost events are resent.
const RESEND_BACKOFF_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Publication {
    id: [u8; 16],
    frame: Vec<u8>,
    settler: Settler,
    /// Byte position of the frame in the current connection's output.
    start: u64,
    /// The time at which the frame was first queued for sending, or slightly earlier.
    first_sent_at: Option<Instant>,
    is_resent: bool,
    first_lost_at: Option<Instant>,
}

/// State of one connection.
#[derive(Debug, Default)]
struct Connection {
    /// Number of event frames queued so far, which is also the next frame's ordinal.
    frames: u64,
    output: Vec<u8>,
    /// The time at which the first event in `output` was queued. Later events reuse this timestamp, which avoids
    /// reading the clock for each event.
    output_since: Option<Instant>,
    /// The engine's deduplication window, if it has announced one.
    dedup_window: Option<Duration>,
    /// Number of bytes queued so far.
    position: u64,
    is_writing: bool,
    /// The token to send if the engine requires authentication.
    token: Option<Secret>,
    has_authenticated: bool,
    is_greeted: bool,
    /// The engine's reason for closing the connection, if it gave one.
    close_reason: Option<String>,
    decoder: Decoder,
    heartbeats: Heartbeats,
    /// Ordinal of the oldest unacknowledged event at the last heartbeat.
    oldest: Option<u64>,
}

/// Publisher state that persists across reconnects.
#[derive(Debug, Default)]
pub(crate) struct Publishing {
    /// Unacknowledged events, keyed by their frame's sequence number on the current connection. Events published while
    /// sending is paused are stored at the end, under numbers that no frame has used yet.
    waiting: ByOrdinal<Publication>,
    spare: Vec<Vec<u8>>,
    watch: Watch,
    /// Whether the client has left an unavailable node and is searching for an available one. No events are sent during
    /// the search, because each node would keep its own copy of them.
    is_searching: bool,
    late_resends: u64,
    /// Lost events, which are resent at `resend_at`.
    lost: Vec<Publication>,
    resend_at: Option<Instant>,
    resend_backoff: Option<Attempts>,
    give_up_after: Option<Duration>,
    /// See [`Publisher::relaying`](crate::Publisher::relaying).
    pub is_relaying: bool,
    pub unseen: UnseenFailures,
    connection: Connection,
}

impl Publishing {
    pub fn new(watch: Watch, give_up_after: Option<Duration>) -> Self {
        Self { watch, give_up_after, ..Self::default() }
    }

    pub fn heartbeats(&self) -> &Heartbeats {
        &self.connection.heartbeats
    }

    /// Returns whether to abandon the connection because the node cannot serve the replicated stream.
    pub fn is_searching(&self) -> bool {
        self.is_searching && self.connection.heartbeats.received() > 0
    }

    /// Returns the number of events that have been neither acknowledged nor failed.
    pub fn outstanding(&self) -> usize {
        self.waiting.len() + self.lost.len()
    }

    /// See [`Publisher::late_resends`](crate::Publisher::late_resends).
    pub fn late_resends(&self) -> u64 {
        self.late_resends
    }

    /// Returns whether the handshake has completed on this connection.
    pub fn is_greeted(&self) -> bool {
        self.connection.is_greeted
    }

    pub fn close_reason(&self) -> Option<&str> {
        self.connection.close_reason.as_deref()
    }

    /// Returns an empty buffer for the next event's frame.
    pub fn spare_buffer(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    /// Queues an event's frame for the current connection, or for the next one if there is none.
    pub fn publish(&mut self, id: [u8; 16], frame: Vec<u8>, settler: Settler) {
        self.enqueue(Publication {
            id,
            frame,
            settler,
            start: 0,
            first_sent_at: None,
            is_resent: false,
            first_lost_at: None,
        });
    }

    fn enqueue(&mut self, mut publication: Publication) {
        if self.connection.is_writing {
            self.connection.send(&mut publication);
        }
        self.waiting.push(publication);
    }

    /// Returns when to call [`resend_lost`](Self::resend_lost), if any event is lost.
    pub fn resend_at(&self) -> Option<Instant> {
        self.resend_at
    }

    pub fn resend_lost(&mut self) {
        self.resend_at = None;
        std::mem::take(&mut self.lost).into_iter().for_each(|publication| self.enqueue(publication));
    }

    /// Starts a new connection.
    ///
    /// With a token, events are held until the engine reports whether it requires authentication. With several
    /// addresses, they are held until the first heartbeat, so that no event is stranded in the socket of a paused node.
    pub fn connection_made(&mut self, token: Option<Secret>) -> Result<(), Error> {
        let heartbeats = Heartbeats::new(self.watch);
        let waits = token.is_some() || heartbeats.is_probing();
        self.connection = Connection { token, heartbeats, ..Connection::default() };
        wire::encode_hello(&mut self.connection.output)?;
        self.connection.position = self.connection.output.len() as u64;
        if !waits {
            self.begin_writing();
        }
        Ok(())
    }

    /// Starts sending events, beginning with all unacknowledged frames.
    fn begin_writing(&mut self) {
        if self.connection.is_writing || self.connection.close_reason.is_some() {
            return;
        }
        (self.connection.is_writing, self.is_searching) = (true, false);
        let unacknowledged = self.waiting.take_all();
        self.resend_lost();
        unacknowledged.for_each(|publication| self.enqueue(publication));
    }

    fn greeted(&mut self, payload: &[u8]) -> Result<(), Error> {
        let connection = &mut self.connection;
        if connection.is_greeted {
            return Ok(()); // This is the response to the announcement.
        }
        let greeting = wire::decode_json(payload)?;
        let auth = greeting::check(&greeting)?;
        connection.dedup_window = greeting.get("dedup_window_ms").and_then(Value::as_u64).map(Duration::from_millis);
        let before = connection.output.len();
        if let Some(Secret(token)) = connection.token.take().filter(|_| auth != Auth::Off) {
            wire::encode_auth(&mut connection.output, &token)?;
            connection.has_authenticated = true;
        } else {
            connection.is_greeted = true;
            if connection.heartbeats.are_wanted() && auth != Auth::Required {
                wire::encode_announcement(&mut connection.output, &[heartbeat::NOTICE])?;
            }
        }
        connection.position += (connection.output.len() - before) as u64;
        // A client that lacks a required token gets no heartbeat, and must send an event to receive the refusal.
        let lacks_token = connection.is_greeted && auth == Auth::Required;
        if lacks_token || !connection.heartbeats.is_probing() {
            self.begin_writing();
        }
        Ok(())
    }

    fn heartbeat(&mut self, payload: &[u8]) -> Result<(), Error> {
        let connection = &mut self.connection;
        // Topics that are not replicated are acked even without a leader, so check for progress.
        let oldest = self.waiting.iter().next().map(|(ordinal, _)| ordinal);
        if std::mem::replace(&mut connection.oldest, oldest) != oldest || oldest.is_none() {
            connection.heartbeats.note_progress();
        }
        connection.heartbeats.receive(payload)?;
        self.is_searching =
            connection.heartbeats.should_fail_over() || (self.is_searching && connection.heartbeats.is_unavailable());
        if !self.is_searching {
            self.begin_writing();
        }
        Ok(())
    }

    pub fn connection_lost(&mut self) {
        self.connection = Connection::default();
    }

    pub fn has_output(&self) -> bool {
        !self.connection.output.is_empty()
    }

    /// Moves the pending output into `buffer`, and keeps the old buffer for reuse.
    pub fn take_output(&mut self, buffer: &mut Vec<u8>) {
        buffer.clear();
        self.connection.output_since = None;
        std::mem::swap(buffer, &mut self.connection.output);
    }

    /// Handles received bytes. Errors are final: a new connection would fail in the same way.
    pub fn receive(&mut self, data: &[u8]) -> Result<(), Error> {
        for frame in self.connection.decoder.feed(data)? {
            match frame.topic.as_str() {
                wire::ACK => self.acknowledged(&frame.payload)?,
                wire::OK => self.greeted(&frame.payload)?,
                wire::HEARTBEAT => self.heartbeat(&frame.payload)?,
                wire::ERROR => self.refused(&wire::decode_json(&frame.payload)?)?,
                _ if wire::is_notice(&frame) => {}
                topic => return Err(Error::protocol(format!("unexpected frame with topic {topic}"))),
            }
        }
        Ok(())
    }

    /// Fails all unacknowledged events and resets the connection state.
    pub fn fail_all(&mut self, error: &Error) {
        self.resend_at = None;
        for publication in std::mem::take(&mut self.lost).into_iter().chain(self.waiting.take_all()) {
            self.settle(publication, Err(error.clone()));
        }
        self.connection_lost();
    }

    fn acknowledged(&mut self, payload: &[u8]) -> Result<(), Error> {
        for (ordinal, answer) in wire::decode_acks(payload)? {
            let has_frame = ordinal < self.connection.frames;
            let Some(publication) = self.waiting.take_if(ordinal, |one| has_frame && one.id == answer.id) else {
                let message = format!("unexpected acknowledgement for frame {ordinal}, which did not request one");
                return Err(Error::protocol(message));
            };
            if answer.status == Status::Lost && !self.is_relaying {
                self.handle_lost(publication, answer.reason.as_deref().unwrap_or("no reason given"));
                continue;
            }
            // The engine checks the id before it acks, so the time until the ack is an upper bound.
            if publication.is_resent
                && answer.is_ok()
                && !answer.is_duplicate
                && let Some((sent_at, window)) = publication.first_sent_at.zip(self.connection.dedup_window)
            {
                self.late_resends += u64::from(sent_at.elapsed() >= window);
            }
            self.settle(publication, Ok(answer));
        }
        Ok(())
    }

    #[cold]
    fn handle_lost(&mut self, mut publication: Publication, reason: &str) {
        if reason == "not_allowed" {
            let message = "this user may not publish to its topic".to_owned();
            return self.settle(publication, Err(Error::PublishRefused { code: reason.to_owned(), message }));
        }
        let now = Instant::now();
        if publication.first_lost_at.is_none() && self.lost.is_empty() {
            self.resend_backoff = None;
        }
        let lost_for = now - *publication.first_lost_at.get_or_insert(now);
        if self.give_up_after.is_some_and(|limit| lost_for >= limit) {
            return self.settle(publication, Err(Error::Lost(reason.to_owned())));
        }
        // The first copy may be stored, but a double is better than a loss.
        self.late_resends += u64::from(reason == "forgotten");
        publication.first_sent_at = None;
        if self.resend_at.is_none() {
            let backoff = self.resend_backoff.get_or_insert_with(|| Attempts::new(None, RESEND_BACKOFF_MAX));
            self.resend_at = Some(now + backoff.next_delay(now, random()).unwrap_or_default());
        }
        self.lost.push(publication);
    }

    fn settle(&mut self, publication: Publication, outcome: Result<Acknowledgement, Error>) {
        let Publication { mut frame, settler, .. } = publication;
        match outcome {
            Err(error) if !self.is_relaying => self.unseen.fail(settler, error),
            outcome => settler.settle(outcome),
        }
        if frame.capacity() <= SPARE_BYTES_MAX {
            frame.clear();
            self.spare.push(frame);
        }
    }

    /// Handles an error frame. After sending one, the engine stops reading, acks the events it has accepted, and closes
    /// the connection.
    fn refused(&mut self, error: &Map<String, Value>) -> Result<(), Error> {
        let (code, message) = wire::code_and_message(error);
        let was_authenticated = self.connection.has_authenticated && self.connection.is_greeted;
        match Failure::of_access(&code, &message, was_authenticated) {
            Some(Failure::Final(error)) => return Err(error),
            Some(Failure::Broken(reason)) => {
                self.end(reason);
                return Ok(());
            }
            None => {}
        }
        let is_fatal = error.get("fatal").and_then(Value::as_bool) == Some(true);
        if !self.connection.is_greeted || !is_fatal {
            return Err(Error::of_refusal(&code, &message));
        }
        self.end(format!("the engine is closing the connection ({code}): {message}"));
        if code != "malformed" {
            return Ok(());
        }
        let at_byte = error.get("at_byte").and_then(Value::as_u64);
        let ordinal = at_byte.and_then(|at_byte| self.frame_at(at_byte));
        let Some(publication) = ordinal.and_then(|ordinal| self.waiting.take_if(ordinal, |_| true)) else {
            return Err(Error::protocol(format!("the engine refused this client's data: {message}")));
        };
        self.settle(publication, Err(Error::PublishRefused { code, message }));
        Ok(())
    }

    fn end(&mut self, reason: String) {
        self.connection.close_reason = Some(reason);
        self.connection.is_writing = false;
        self.connection.output.clear();
    }

    fn frame_at(&self, at_byte: u64) -> Option<u64> {
        let has = |one: &Publication| (one.start..one.start + one.frame.len() as u64).contains(&at_byte);
        let mut sent = self.waiting.iter().take_while(|(ordinal, _)| *ordinal < self.connection.frames);
        sent.find(|(_, one)| has(one)).map(|(ordinal, _)| ordinal)
    }
}

impl Connection {
    fn send(&mut self, publication: &mut Publication) {
        publication.start = self.position;
        publication.is_resent = publication.first_sent_at.is_some();
        publication.first_sent_at.get_or_insert(*self.output_since.get_or_insert_with(Instant::now));
        self.frames += 1;
        self.position += publication.frame.len() as u64;
        self.output.extend_from_slice(&publication.frame);
    }
}

impl Failure {
    /// Replaces the message of a retryable failure with the engine's reason for closing the connection, if the engine
    /// sent a reason.
    pub fn or_close_reason(self, close_reason: Option<&str>) -> Self {
        match (self, close_reason) {
            (Self::Broken(_), Some(reason)) => Self::Broken(reason.to_owned()),
            (failure, _) => failure,
        }
    }
}
