//! A client that subscribes, reads deliveries and acknowledges them.

use std::collections::VecDeque;
use std::io::{self, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use eventstream::frame::{FrameHeader, Priority, encode};
use serde_json::{Value, json};

use crate::client::WAIT_TIMEOUT;
use crate::subscriber::{self, Incoming};

/// A delivered event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    pub sub: u32,
    /// Number of deliveries of this event, including this one.
    pub delivery: u8,
    pub epoch: u32,
    pub offset: u64,
    /// The event ID, or 0 if the event has none.
    pub id: u64,
    pub topic: String,
    pub payload: Vec<u8>,
}

/// A frame from the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    Event(Delivered),
    /// A control frame's topic and payload.
    Control(String, Value),
}

/// A connection with subscriptions.
pub struct Consumer {
    stream: TcpStream,
    reader: BufReader<TcpStream>,
    /// Frames that arrived while waiting for a response.
    early: VecDeque<Received>,
}

impl Consumer {
    pub fn connect(port: u16) -> Self {
        Self::try_connect(port).expect("the engine listens")
    }

    /// Like [`connect`](Self::connect), but returns an error if the engine is down.
    pub fn try_connect(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let reader = BufReader::new(stream.try_clone()?);
        Ok(Self { stream, reader, early: VecDeque::new() })
    }

    /// Connects and opens one subscription.
    pub fn subscribed(port: u16, subscription: impl std::borrow::Borrow<Value>) -> Self {
        let (mut this, subscription) = (Self::connect(port), subscription.borrow());
        this.ask("$esc/subscribe", subscription).unwrap_or_else(|error| panic!("{subscription}: {error}"));
        this
    }

    /// Sends a request and waits for the response. Events that arrive first are kept for [`received`](Self::received).
    pub fn ask(&mut self, topic: &str, payload: &Value) -> Result<Value, Value> {
        self.try_ask(topic, payload).expect("the engine responds")
    }

    /// Sends a request and waits for the response. Returns an I/O error if the engine is down.
    pub fn try_ask(&mut self, topic: &str, payload: &Value) -> io::Result<Result<Value, Value>> {
        self.send(topic, payload.to_string().as_bytes())?;
        loop {
            match self.read()? {
                Received::Control(topic, answer) if topic == "$esc/ok" => return Ok(Ok(answer)),
                Received::Control(topic, answer) if topic == "$esc/error" => return Ok(Err(answer)),
                other => self.early.push_back(other),
            }
        }
    }

    /// Sends a request that must fail, and returns the error code.
    pub fn refusal(&mut self, topic: &str, payload: &Value) -> String {
        let refused = self.ask(topic, payload).expect_err("the request is rejected");
        refused["code"].as_str().expect("a code").to_owned()
    }

    pub fn unsubscribe(&mut self, sub: u32) {
        self.ask("$esc/unsubscribe", &json!({ "sub": sub })).expect("a subscription");
    }

    /// Sends a request that has no response.
    pub fn tell(&mut self, topic: &str, payload: &Value) -> io::Result<()> {
        self.send(topic, payload.to_string().as_bytes())
    }

    fn send(&mut self, topic: &str, payload: &[u8]) -> io::Result<()> {
        let mut bytes = Vec::new();
        encode(&mut bytes, &FrameHeader::new(Priority::Critical), topic.as_bytes(), payload);
        self.stream.write_all(&bytes)
    }

    pub fn done(&mut self, sub: u32, offsets: &[u64]) -> io::Result<()> {
        let mut payload = sub.to_be_bytes().to_vec();
        offsets.iter().for_each(|offset| payload.extend(offset.to_be_bytes()));
        self.send("$esc/done", &payload)
    }

    pub fn received(&mut self) -> io::Result<Received> {
        self.early.pop_front().map_or_else(|| self.read(), Ok)
    }

    /// Returns the next event, skipping control frames.
    pub fn event(&mut self) -> io::Result<Delivered> {
        loop {
            if let Received::Event(event) = self.received()? {
                return Ok(event);
            }
        }
    }

    /// Reads `count` events and acknowledges each one immediately.
    pub fn take(&mut self, sub: u32, count: usize) -> Vec<Delivered> {
        (0..count)
            .map(|_| {
                let event = self.event().expect("an event");
                self.done(sub, &[event.offset]).expect("the write succeeds");
                event
            })
            .collect()
    }

    /// Returns the next frame, if it arrives within `time`.
    pub fn received_within(&mut self, time: Duration) -> Option<Received> {
        if self.is_silent(time) { None } else { self.received().ok() }
    }

    /// Returns whether nothing arrives within `time`.
    pub fn is_silent(&mut self, time: Duration) -> bool {
        self.stream.set_read_timeout(Some(time)).expect("a timeout above zero");
        let silent = self.early.is_empty() && self.reader.buffer().is_empty() && self.stream.peek(&mut [0]).is_err();
        self.stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout above zero");
        silent
    }

    fn read(&mut self) -> io::Result<Received> {
        let mut length = [0; 4];
        self.reader.read_exact(&mut length)?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.reader.read_exact(&mut frame)?;
        Ok(subscriber::parse(&frame).into())
    }
}

impl From<Incoming> for Received {
    fn from(heard: Incoming) -> Self {
        match heard {
            Incoming::Control(topic, payload) => Self::Control(topic, payload),
            Incoming::Event(event) => {
                let id = event.id.map_or(0, |id| u128::from_be_bytes(id) as u64);
                let subscriber::Delivered { sub, delivery, epoch, offset, topic, payload, .. } = event;
                Self::Event(Delivered { sub, delivery, epoch, offset, id, topic, payload })
            }
        }
    }
}
