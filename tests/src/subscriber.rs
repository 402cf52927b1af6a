//! A low-level subscriber that sends requests and parses deliveries.

use std::collections::BTreeMap;
use std::io::{BufReader, ErrorKind, Read, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use eventstream::frame::{FLAG_ID, FLAG_TIME, FrameHeader, Priority, encode};
use serde_json::Value;

use crate::client::connect;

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

pub struct Subscriber {
    stream: TcpStream,
    answers: BufReader<TcpStream>,
}

impl Subscriber {
    pub fn connect(port: u16) -> Self {
        let stream = connect(port);
        let answers = BufReader::with_capacity(1 << 18, stream.try_clone().expect("a socket can be shared"));
        Self { stream, answers }
    }

    /// Sends a request without waiting for the response.
    pub fn ask(&mut self, topic: &str, payload: &str) {
        assert!(self.try_ask(topic, payload), "the engine reads");
    }

    /// Sends a request. Returns false if the engine has closed the connection.
    pub fn try_ask(&mut self, topic: &str, payload: &str) -> bool {
        let mut frame = Vec::new();
        encode(&mut frame, &FrameHeader::new(Priority::Medium), topic.as_bytes(), payload.as_bytes());
        self.stream.write_all(&frame).is_ok()
    }

    /// Subscribes and waits for the confirmation.
    pub fn subscribe(&mut self, payload: &str) {
        self.ask("$esc/subscribe", payload);
        match self.receive() {
            Some(Incoming::Control(topic, _)) if topic == "$esc/ok" => {}
            other => panic!("{payload}: {other:?}"),
        }
    }

    /// Acknowledges the given offsets for each subscription, in a single write.
    pub fn done(&mut self, offsets: &BTreeMap<u32, Vec<u64>>) {
        let mut frames = Vec::new();
        for (sub, offsets) in offsets {
            for some in offsets.chunks(DONE_OFFSETS) {
                let mut payload = sub.to_be_bytes().to_vec();
                payload.extend(some.iter().flat_map(|offset| offset.to_be_bytes()));
                encode(&mut frames, &FrameHeader::new(Priority::Medium), b"$esc/done", &payload);
            }
        }
        self.send(&frames);
    }

    /// Sends raw frames.
    pub fn send(&mut self, frames: &[u8]) {
        self.stream.write_all(frames).expect("the write succeeds");
    }

    /// Sends a subscription request that must fail, and returns the error code.
    pub fn refused(&mut self, payload: &str) -> String {
        self.ask("$esc/subscribe", payload);
        match self.receive() {
            Some(Incoming::Control(topic, error)) if topic == "$esc/error" => {
                error["code"].as_str().expect("a code").to_owned()
            }
            other => panic!("{payload}: {other:?}"),
        }
    }

    /// Waits for the next frame. Returns `None` if the engine has closed the connection.
    pub fn receive(&mut self) -> Option<Incoming> {
        self.try_next().expect("a frame arrives before the timeout")
    }

    /// Returns the next event. Panics on any other frame.
    pub fn event(&mut self) -> Delivered {
        self.receive().expect("an open connection").event()
    }

    /// Reads `count` events.
    pub fn events(&mut self, count: usize) -> Vec<Delivered> {
        (0..count).map(|_| self.event()).collect()
    }

    /// Reads frames until none arrives within the timeout.
    pub fn read_until_idle(&mut self, timeout: Duration) -> Vec<Incoming> {
        self.stream.set_read_timeout(Some(timeout)).expect("a timeout above zero");
        let mut heard = Vec::new();
        while let Ok(Some(next)) = self.try_next() {
            heard.push(next);
        }
        self.stream.set_read_timeout(Some(crate::client::WAIT_TIMEOUT)).expect("a timeout above zero");
        heard
    }

    fn try_next(&mut self) -> std::io::Result<Option<Incoming>> {
        let mut length = [0; 4];
        let mut body = Vec::new();
        let read = self.answers.read_exact(&mut length).and_then(|()| {
            body.resize(u32::from_be_bytes(length) as usize, 0);
            self.answers.read_exact(&mut body)
        });
        match read {
            // The engine disconnects a client immediately, so this can also happen mid-frame.
            Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => Ok(None),
            read => read.map(|()| Some(parse(&body))),
        }
    }
}

/// Parses a frame from the engine. `body` is the data after the length field.
pub fn parse(body: &[u8]) -> Incoming {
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
