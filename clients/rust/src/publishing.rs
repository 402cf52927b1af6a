//! The publishing half of the protocol, without sockets or a clock: unacknowledged events, and bytes to send.
//!
//! Invariants: a publication is settled once, by its acknowledgement or an error; until then each new connection sends it
//! again, in the order of publishing, with the same bytes and so under the same id.

use serde_json::{Map, Value};

use crate::endpoint::Secret;
use crate::error::{Error, Failure};
use crate::heartbeat::{self, Heartbeats, Watch};
use crate::ordinals::ByOrdinal;
use crate::receipt::Settler;
use crate::wire::{self, Decoder};

/// Buffers of settled frames are used again up to this size. Their number is bounded by that of outstanding events.
const SPARE_BYTES_MAX: usize = 1024;

#[derive(Debug)]
struct Publication {
    id: [u8; 16],
    frame: Vec<u8>,
    settler: Settler,
    /// Position of its frame in the stream of this connection.
    start: u64,
}

/// State of one connection.
#[derive(Debug, Default)]
struct Connection {
    /// Frames that were put into the output so far. The next one has this ordinal.
    frames: u64,
    output: Vec<u8>,
    /// Bytes that were put into the output so far.
    position: u64,
    is_writing: bool,
    /// By which the engine will know this client, once it has said that it asks for one.
    token: Option<Secret>,
    has_authenticated: bool,
    is_greeted: bool,
    /// The engine's reason for closing the connection, if it gave one.
    ended_by: Option<String>,
    decoder: Decoder,
    heartbeats: Heartbeats,
    /// Ordinal of the oldest unacknowledged event at the last heartbeat.
    oldest: Option<u64>,
}

/// State over all connections, which follow each other.
#[derive(Debug, Default)]
pub(crate) struct Publishing {
    /// By the ordinals of their frames on the current connection. Events published while nothing is sent come last, with ordinals that no
    /// frame has yet.
    waiting: ByOrdinal<Publication>,
    spare: Vec<Vec<u8>>,
    watch: Watch,
    /// The client has left an unavailable node. It sends nothing until it finds one that is available, because each node would keep
    /// another copy of the events.
    is_searching: bool,
    connection: Connection,
}

impl Publishing {
    pub fn new(watch: Watch) -> Self {
        Self { watch, ..Self::default() }
    }

    pub fn heartbeats(&self) -> &Heartbeats {
        &self.connection.heartbeats
    }

    /// Whether the connection is to be given up, because the node cannot serve the replicated stream.
    pub fn is_searching(&self) -> bool {
        self.is_searching && self.connection.heartbeats.received() > 0
    }

    /// Published, and neither acknowledged nor failed.
    pub fn outstanding(&self) -> usize {
        self.waiting.len()
    }

    /// The engine has answered on this connection.
    pub fn is_greeted(&self) -> bool {
        self.connection.is_greeted
    }

    pub fn ended_by(&self) -> Option<&str> {
        self.connection.ended_by.as_deref()
    }

    /// An empty buffer for the next event's frame.
    pub fn spare_buffer(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    /// Adds an event's frame. It is sent over the current connection, or else over the next one.
    pub fn publish(&mut self, id: [u8; 16], frame: Vec<u8>, settler: Settler) {
        let mut publication = Publication { id, frame, settler, start: 0 };
        if self.connection.is_writing {
            self.connection.send(&mut publication);
        }
        self.waiting.push(publication);
    }

    /// Starts a new connection. With a token, events wait until the engine has said whether it asks for one. With several addresses they
    /// wait for its first heartbeat, so that none is left in the socket of a node that is paused.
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

    /// All unacknowledged frames are sent again.
    fn begin_writing(&mut self) {
        if self.connection.is_writing || self.connection.ended_by.is_some() {
            return;
        }
        (self.connection.is_writing, self.is_searching) = (true, false);
        for mut publication in self.waiting.take_all() {
            self.connection.send(&mut publication);
            self.waiting.push(publication);
        }
    }

    fn greeted(&mut self, payload: &[u8]) -> Result<(), Error> {
        let connection = &mut self.connection;
        if connection.is_greeted {
            return Ok(()); // the response to the announcement
        }
        let features = wire::texts(&wire::decode_json(payload)?, "features");
        let before = connection.output.len();
        if let Some(Secret(token)) = connection.token.take().filter(|_| features.iter().any(|known| known == "auth")) {
            wire::encode_auth(&mut connection.output, &token)?;
            connection.has_authenticated = true;
        } else {
            connection.is_greeted = true;
            if connection.heartbeats.greeted(&features) {
                wire::encode_announcement(&mut connection.output, &[heartbeat::FEATURE])?;
            }
        }
        connection.position += (connection.output.len() - before) as u64;
        if !connection.heartbeats.is_probing() {
            self.begin_writing();
        }
        Ok(())
    }

    fn heartbeat(&mut self, payload: &[u8]) -> Result<(), Error> {
        let connection = &mut self.connection;
        // Events of topics that are not replicated are acknowledged without a leader.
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

    /// Takes the bytes to send. The buffer is reused.
    pub fn take_output(&mut self, buffer: &mut Vec<u8>) {
        buffer.clear();
        std::mem::swap(buffer, &mut self.connection.output);
    }

    /// Handles received bytes. An error means that a new connection would fail, too.
    pub fn receive(&mut self, data: &[u8]) -> Result<(), Error> {
        for frame in self.connection.decoder.feed(data)? {
            match frame.topic.as_str() {
                wire::ACK => self.acknowledged(&frame.payload)?,
                wire::OK => self.greeted(&frame.payload)?,
                wire::HEARTBEAT => self.heartbeat(&frame.payload)?,
                wire::ERROR => self.refused(&wire::decode_json(&frame.payload)?)?,
                _ if wire::is_notice(&frame) => {}
                topic => return Err(Error::Protocol(format!("unexpected frame of topic {topic}"))),
            }
        }
        Ok(())
    }

    /// Fails all unacknowledged events, and gives up the connection.
    pub fn fail_all(&mut self, error: &Error) {
        for publication in self.waiting.take_all() {
            publication.settler.settle(Err(error.clone()));
        }
        self.connection_lost();
    }

    fn acknowledged(&mut self, payload: &[u8]) -> Result<(), Error> {
        for (ordinal, answer) in wire::decode_acks(payload)? {
            let has_frame = ordinal < self.connection.frames;
            let Some(publication) = self.waiting.take_if(ordinal, |one| has_frame && one.id == answer.id) else {
                let message = format!("acknowledgement for frame {ordinal}, which asked for none");
                return Err(Error::Protocol(message));
            };
            self.settle(publication, Ok(answer));
        }
        Ok(())
    }

    fn settle(&mut self, publication: Publication, outcome: Result<crate::Acknowledgement, Error>) {
        let Publication { mut frame, settler, .. } = publication;
        settler.settle(outcome);
        if frame.capacity() <= SPARE_BYTES_MAX {
            frame.clear();
            self.spare.push(frame);
        }
    }

    /// An error from the engine: it reads no further, acknowledges the events that it has accepted, and closes the connection.
    fn refused(&mut self, error: &Map<String, Value>) -> Result<(), Error> {
        let (code, message) = wire::code_and_message(error);
        let was_known = self.connection.has_authenticated && self.connection.is_greeted;
        match Failure::of_access(&code, &message, was_known) {
            Some(Failure::Final(error)) => return Err(error),
            Some(Failure::Broken(reason)) => {
                self.end(reason);
                return Ok(());
            }
            None => {}
        }
        let is_fatal = error.get("fatal").and_then(Value::as_bool) == Some(true);
        if !self.connection.is_greeted || !is_fatal {
            return Err(Error::Protocol(format!("the engine refused this client ({code}): {message}")));
        }
        self.end(format!("the engine closes the connection ({code}): {message}"));
        if code != "malformed" {
            return Ok(());
        }
        let at_byte = error.get("at_byte").and_then(Value::as_u64);
        let ordinal = at_byte.and_then(|at_byte| self.frame_at(at_byte));
        let Some(publication) = ordinal.and_then(|ordinal| self.waiting.take_if(ordinal, |_| true)) else {
            return Err(Error::Protocol(format!("the engine refused this client's data: {message}")));
        };
        self.settle(publication, Err(Error::PublishRefused { code, message }));
        Ok(())
    }

    fn end(&mut self, reason: String) {
        self.connection.ended_by = Some(reason);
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
        self.frames += 1;
        self.position += publication.frame.len() as u64;
        self.output.extend_from_slice(&publication.frame);
    }
}

impl Failure {
    /// The failure, with the engine's own reason for closing the connection if it gave one.
    pub fn or_ended_by(self, ended_by: Option<&str>) -> Self {
        match (self, ended_by) {
            (Self::Broken(_), Some(reason)) => Self::Broken(reason.to_owned()),
            (failure, _) => failure,
        }
    }
}
