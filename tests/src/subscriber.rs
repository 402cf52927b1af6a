//! A low-level subscriber that sends requests, and parses and acknowledges deliveries.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::io::{self, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use eventstream_core::frame::{FLAG_ID, FLAG_TIME, Priority};
use serde_json::{Value, json};

use crate::client::{WAIT_TIMEOUT, event, try_connect};

const SUBSCRIBE: &str = "$esc/subscribe";
const FLAG_DELIVERY: u8 = 0x10;
const DELIVERY_BYTES: usize = 28;
/// Maximum number of offsets in one `$esc/done` frame.
const DONE_OFFSETS: usize = 256;
/// The offset of an event that is not stored in a log.
pub const NO_OFFSET: u64 = u64::MAX;

/// An event as delivered to a subscriber.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    pub sub: u32,
    pub class: u8,
    /// Number of deliveries of this event, including this one.
    pub delivery: u8,
    pub epoch: u32,
    pub offset: u64,
    pub received_ns: u64,
    pub id: Option<[u8; 16]>,
    pub topic: String,
    pub payload: Vec<u8>,
}

impl Delivered {
    /// Returns the number at the start of the payload.
    pub fn number(&self) -> u64 {
        u64::from_be_bytes(*self.payload.first_chunk().expect("payloads begin with a number"))
    }
}

/// A frame received from the engine.
#[derive(Clone, Debug, PartialEq)]
pub enum Incoming {
    Event(Delivered),
    /// A control frame's topic and payload.
    Control(String, Value),
}

impl Incoming {
    pub fn event(self) -> Delivered {
        match self {
            Self::Event(event) => event,
            Self::Control(topic, payload) => panic!("expected an event, got {topic} {payload}"),
        }
    }
}

/// A connection with subscriptions. The `try_` methods tolerate an engine that is down.
pub struct Subscriber {
    reader: BufReader<TcpStream>,
    /// Frames that arrived while waiting for a response.
    early: VecDeque<Incoming>,
}

impl Subscriber {
    pub fn connect(port: u16) -> Self {
        Self::try_connect(port).expect("the engine listens")
    }

    pub fn try_connect(port: u16) -> io::Result<Self> {
        Ok(Self { reader: BufReader::with_capacity(1 << 18, try_connect(port)?), early: VecDeque::new() })
    }

    /// Connects and opens one subscription.
    pub fn subscribed(port: u16, subscription: impl Display) -> Self {
        let mut this = Self::connect(port);
        this.request(SUBSCRIBE, &subscription).unwrap_or_else(|error| panic!("{subscription}: {error}"));
        this
    }

    /// Subscribes. The confirmation must be the next frame.
    pub fn subscribe(&mut self, payload: &str) {
        let response = self.request(SUBSCRIBE, payload);
        assert!(response.is_ok() && self.early.is_empty(), "{payload}: {response:?} after {:?}", self.early);
    }

    /// Sends a subscription request that must fail, and returns the error code. The error must be the next frame.
    pub fn refused(&mut self, payload: &str) -> String {
        let code = self.refusal(SUBSCRIBE, payload);
        assert!(self.early.is_empty(), "{payload}: {code} after {:?}", self.early);
        code
    }

    pub fn unsubscribe(&mut self, sub: u32) {
        self.request("$esc/unsubscribe", json!({ "sub": sub })).expect("a subscription");
    }

    /// Sends a request that must fail, and returns the error code.
    pub fn refusal(&mut self, topic: &str, payload: impl Display) -> String {
        let Err(error) = self.request(topic, &payload) else { panic!("{topic} {payload} was accepted") };
        error["code"].as_str().expect("a code").to_owned()
    }

    /// Sends a request and waits for the response. Frames that arrive first are kept for later reads.
    pub fn request(&mut self, topic: &str, payload: impl Display) -> Result<Value, Value> {
        self.try_request(topic, payload).expect("the engine responds")
    }

    pub fn try_request(&mut self, topic: &str, payload: impl Display) -> io::Result<Result<Value, Value>> {
        self.try_ask(topic, payload)?;
        loop {
            match self.read()? {
                Incoming::Control(topic, response) if topic == "$esc/ok" => return Ok(Ok(response)),
                Incoming::Control(topic, error) if topic == "$esc/error" => return Ok(Err(error)),
                other => self.early.push_back(other),
            }
        }
    }

    /// Sends a request without waiting for the response.
    pub fn ask(&mut self, topic: &str, payload: &str) {
        self.try_ask(topic, payload).expect("the engine reads");
    }

    pub fn try_ask(&mut self, topic: &str, payload: impl Display) -> io::Result<()> {
        self.reader.get_mut().write_all(&event(Priority::Critical, topic, payload.to_string().as_bytes()))
    }

    /// Acknowledges the given offsets of one subscription, in a single frame.
    pub fn ack(&mut self, sub: u32, offsets: &[u64]) -> io::Result<()> {
        self.reader.get_mut().write_all(&done_frame(sub, offsets))
    }

    /// Acknowledges the given offsets for each subscription, in a single write.
    pub fn done(&mut self, offsets: &BTreeMap<u32, Vec<u64>>) {
        let frames = offsets.iter().flat_map(|(sub, all)| all.chunks(DONE_OFFSETS).map(|some| done_frame(*sub, some)));
        self.send(&Vec::from_iter(frames).concat());
    }

    /// Acknowledges each offset in its own frame, half-closes the connection, and reads until the engine closes it.
    pub fn finish(mut self, sub: u32, offsets: impl Iterator<Item = u64>) {
        self.send(&Vec::from_iter(offsets.flat_map(|offset| done_frame(sub, &[offset]))));
        self.reader.get_ref().shutdown(Shutdown::Write).expect("an open connection");
        io::copy(&mut self.reader, &mut io::sink()).expect("the engine closes the connection cleanly");
    }

    /// Sends raw frames.
    pub fn send(&mut self, frames: &[u8]) {
        self.reader.get_mut().write_all(frames).expect("the write succeeds");
    }

    /// Waits for the next frame. Returns `None` if the engine has closed the connection.
    pub fn receive(&mut self) -> Option<Incoming> {
        match self.try_receive() {
            // The engine disconnects a client immediately, so this can also happen mid-frame.
            Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => None,
            frame => Some(frame.expect("a frame arrives before the timeout")),
        }
    }

    pub fn try_receive(&mut self) -> io::Result<Incoming> {
        self.early.pop_front().map_or_else(|| self.read(), Ok)
    }

    /// Returns the next event. Panics on any other frame.
    pub fn event(&mut self) -> Delivered {
        self.receive().expect("an open connection").event()
    }

    /// Reads `count` events.
    pub fn events(&mut self, count: usize) -> Vec<Delivered> {
        (0..count).map(|_| self.event()).collect()
    }

    /// Returns the next event, skipping control frames.
    pub fn next_event(&mut self) -> io::Result<Delivered> {
        loop {
            if let Incoming::Event(event) = self.try_receive()? {
                return Ok(event);
            }
        }
    }

    /// Reads `count` events, skipping control frames, and acknowledges each one immediately.
    pub fn take(&mut self, sub: u32, count: usize) -> Vec<Delivered> {
        let take = |_| self.next_event().and_then(|event| self.ack(sub, &[event.offset]).map(|()| event));
        (0..count).map(take).collect::<io::Result<_>>().expect("an event arrives and is acknowledged")
    }

    /// Returns the next frame, if it arrives within `time`.
    pub fn received_within(&mut self, time: Duration) -> Option<Incoming> {
        if self.is_silent(time) { None } else { self.try_receive().ok() }
    }

    /// Reads frames until none arrives within the timeout.
    pub fn read_until_idle(&mut self, timeout: Duration) -> Vec<Incoming> {
        std::iter::from_fn(|| self.received_within(timeout)).collect()
    }

    /// Returns whether nothing arrives within `time`.
    pub fn is_silent(&mut self, time: Duration) -> bool {
        let stream = self.reader.get_ref();
        stream.set_read_timeout(Some(time)).expect("a timeout above zero");
        let is_silent = self.early.is_empty() && self.reader.buffer().is_empty() && stream.peek(&mut [0]).is_err();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout above zero");
        is_silent
    }

    fn read(&mut self) -> io::Result<Incoming> {
        let mut length = [0; 4];
        self.reader.read_exact(&mut length)?;
        let mut body = vec![0; u32::from_be_bytes(length) as usize];
        self.reader.read_exact(&mut body)?;
        Ok(parse(&body))
    }
}

fn done_frame(sub: u32, offsets: &[u64]) -> Vec<u8> {
    let mut payload = sub.to_be_bytes().to_vec();
    payload.extend(offsets.iter().flat_map(|offset| offset.to_be_bytes()));
    event(Priority::Critical, "$esc/done", &payload)
}

/// Parses a frame from the engine. `body` is the data after the length field.
fn parse(body: &[u8]) -> Incoming {
    let (flags, topic_bytes) = (body[0], usize::from(u16::from_be_bytes([body[1], body[2]])));
    let mut rest = &body[3..];
    let mut take = |count: usize| {
        let (taken, after) = rest.split_at(count);
        rest = after;
        taken
    };
    let id = (flags & FLAG_ID != 0).then(|| take(16).try_into().expect("sixteen bytes"));
    if flags & FLAG_TIME != 0 {
        take(8);
    }
    let own = (flags & FLAG_DELIVERY != 0).then(|| take(DELIVERY_BYTES));
    let topic = String::from_utf8(take(topic_bytes).to_vec()).expect("topics are UTF-8");
    let Some(own) = own else {
        return Incoming::Control(topic, serde_json::from_slice(rest).expect("control payloads are JSON"));
    };
    let word = |at: usize| u32::from_be_bytes(own[at..at + 4].try_into().expect("four bytes"));
    let long = |at: usize| u64::from_be_bytes(own[at..at + 8].try_into().expect("eight bytes"));
    Incoming::Event(Delivered {
        sub: word(0),
        class: own[4],
        delivery: own[5],
        epoch: word(8),
        offset: long(12),
        received_ns: long(20),
        id,
        topic,
        payload: rest.to_vec(),
    })
}
