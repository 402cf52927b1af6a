//! A scripted mock engine. It builds frames from the protocol specification, independently of the client's encoder.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::{Value, json};

/// A generous timeout that only a failing test reaches.
pub const TIMEOUT: Duration = Duration::from_secs(20);
pub const NOT_LOGGED: u64 = u64::MAX;

pub fn frame(head: u8, optional: &[u8], topic: &[u8], payload: &[u8]) -> Vec<u8> {
    let length = (3 + optional.len() + topic.len() + payload.len()) as u32;
    let topic_length = (topic.len() as u16).to_be_bytes();
    [&length.to_be_bytes()[..], &[head], &topic_length, optional, topic, payload].concat()
}

pub fn control(topic: &str, payload: &Value) -> Vec<u8> {
    frame(4, b"", topic.as_bytes(), payload.to_string().as_bytes())
}

/// The features of an engine without users, from "Feature negotiation" in docs/internals/protocol.md.
pub fn features() -> Vec<&'static str> {
    "ack subscribe announce reject working take_over resume heartbeat where search runs hold_ms bridge"
        .split(' ')
        .collect()
}

pub fn greeting() -> Vec<u8> {
    greeting_of("log")
}

pub fn greeting_of(log: &str) -> Vec<u8> {
    control("$esc/ok", &json!({"version": 1, "features": features(), "log": log}))
}

/// Returns the greeting that an engine sends to an unauthenticated client.
pub fn unauthenticated_greeting() -> Vec<u8> {
    control("$esc/ok", &json!({"version": 1, "features": ["auth"]}))
}

pub fn grant() -> Vec<u8> {
    control("$esc/ok", &json!({"sub": 1}))
}

/// Accepts a subscription that has the key `resume`. `position` is where delivery starts, or null.
pub fn grant_at(stream: &str, position: Value) -> Vec<u8> {
    control("$esc/ok", &json!({"sub": 1, "streams": [{"name": stream, "position": position}]}))
}

pub fn refusal(code: &str) -> Vec<u8> {
    control("$esc/error", &json!({"code": code, "message": "why", "sub": 1, "fatal": false}))
}

/// Builds an ack frame from `(status, reason, ordinal, id)` tuples.
pub fn ack(answers: &[(u8, u8, u64, [u8; 16])]) -> Vec<u8> {
    let one = |(status, reason, ordinal, id): &(u8, u8, u64, [u8; 16])| {
        [&[*status, *reason][..], &ordinal.to_be_bytes(), id].concat()
    };
    frame(4, b"", b"$esc/ack", &answers.iter().flat_map(one).collect::<Vec<u8>>())
}

/// A transactional event with an id and a timestamp.
#[derive(Clone, Copy)]
pub struct Delivered {
    pub offset: u64,
    pub epoch: u32,
    pub topic: &'static [u8],
}

impl Delivered {
    pub fn bytes(self) -> Vec<u8> {
        let place = [
            &1_u32.to_be_bytes()[..],
            &[1, 2],
            &0_u16.to_be_bytes(),
            &self.epoch.to_be_bytes(),
            &self.offset.to_be_bytes(),
            &77_u64.to_be_bytes(),
        ]
        .concat();
        frame(0xd0 | 2, &[&[b'i'; 16][..], &55_u64.to_be_bytes(), &place].concat(), self.topic, b"payload")
    }
}

pub fn delivered(offset: u64) -> Vec<u8> {
    Delivered { offset, epoch: 1, topic: b"a/b" }.bytes()
}

pub fn all_delivered(offsets: impl IntoIterator<Item = u64>) -> Vec<u8> {
    offsets.into_iter().flat_map(delivered).collect()
}

/// One accepted connection.
pub struct Peer(TcpStream);

impl Peer {
    pub fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).unwrap();
    }

    /// Returns the topic and payload of the next frame, or `None` if the client has closed the connection.
    pub fn read(&mut self) -> Option<(String, Vec<u8>)> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length).ok()?;
        let mut body = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut body).ok()?;
        let optional = usize::from(body[0] >> 7) * 16 + usize::from(body[0] >> 6 & 1) * 8;
        let topic_length = usize::from(u16::from_be_bytes([body[1], body[2]]));
        let (topic, payload) = body[3 + optional..].split_at(topic_length);
        Some((String::from_utf8(topic.to_vec()).unwrap(), payload.to_vec()))
    }

    /// Completes the greeting and returns the client's subscribe request.
    pub fn read_subscribe(&mut self) -> Value {
        let (mut topic, mut request) = self.read().unwrap();
        // The second greeting is the announcement.
        while topic == "$esc/hello" {
            assert_eq!(serde_json::from_slice::<Value>(&request).unwrap()["version"], 1);
            self.send(&greeting());
            (topic, request) = self.read().unwrap();
        }
        assert_eq!(topic, "$esc/subscribe");
        serde_json::from_slice(&request).unwrap()
    }

    pub fn grant(&mut self) -> Value {
        let request = self.read_subscribe();
        self.send(&request.get("resume").map_or_else(grant, |resume| grant_at("default", resume["default"].clone())));
        request
    }

    pub fn done(&mut self) -> Vec<u64> {
        let (topic, payload) = self.read().unwrap();
        assert_eq!((topic.as_str(), &payload[..4]), ("$esc/done", &[0, 0, 0, 1][..]));
        payload[4..].chunks(8).map(|offset| u64::from_be_bytes(offset.try_into().unwrap())).collect()
    }

    pub fn wait_for_end(&mut self) {
        while self.read().is_some() {}
    }
}

pub type Script = Box<dyn FnOnce(&mut Peer) + Send>;

/// A mock engine that runs one script per connection, in order, and stops accepting after the last. Each connection
/// closes when its script returns.
pub struct FakeEngine {
    pub address: String,
    thread: JoinHandle<()>,
}

impl FakeEngine {
    pub fn start(scripts: Vec<Script>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let thread = std::thread::spawn(move || {
            for script in scripts {
                let (stream, _) = listener.accept().unwrap();
                stream.set_read_timeout(Some(TIMEOUT)).unwrap();
                script(&mut Peer(stream));
            }
        });
        Self { address, thread }
    }

    /// Waits for all scripts to finish, and propagates their panics.
    pub fn end(self) {
        if let Err(failure) = self.thread.join() {
            std::panic::resume_unwind(failure);
        }
    }
}
