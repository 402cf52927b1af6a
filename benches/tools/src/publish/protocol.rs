//! Message encoding and response parsing for each server.

use clap::ValueEnum;
use eventstream_core::frame::{FrameHeader, Priority, encode};

/// Priorities that the messages cycle through, so that every class gets events.
const PRIORITIES: [Priority; 5] =
    [Priority::Batch, Priority::Low, Priority::Medium, Priority::High, Priority::Critical];

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Protocol {
    /// Frames without flags. After the client shuts down its side, the engine reads the remaining data and closes the
    /// connection.
    Eventstream,
    /// PUB without acks. The reply to a final PING confirms that all messages were received.
    Nats,
    /// Pipelined PUBLISH commands, each with an integer reply.
    Redis,
    /// XADD commands, whose reply is the id of the stream's new entry.
    RedisStream,
}

impl Protocol {
    /// Encodes the message with the given sequence number.
    pub fn message(self, number: u64, topic: &str, payload: &[u8]) -> Vec<u8> {
        let mut message = Vec::new();
        let [topic_bytes, payload_bytes] = [topic.len(), payload.len()];
        let mut text = |before: String, after: &[u8]| {
            message.extend(before.into_bytes());
            message.extend(payload);
            message.extend(after);
        };
        match self {
            Self::Eventstream => {
                let priority = PRIORITIES[number as usize % PRIORITIES.len()];
                encode(&mut message, &FrameHeader::new(priority), topic.as_bytes(), payload);
            }
            Self::Nats => text(format!("PUB {topic} {payload_bytes}\r\n"), b"\r\n"),
            Self::Redis => {
                text(format!("*3\r\n$7\r\nPUBLISH\r\n${topic_bytes}\r\n{topic}\r\n${payload_bytes}\r\n"), b"\r\n")
            }
            Self::RedisStream => {
                let command = format!("*5\r\n$4\r\nXADD\r\n${topic_bytes}\r\n{topic}\r\n");
                // `*` lets the server choose the id, and `v` names the entry's only field.
                text(format!("{command}$1\r\n*\r\n$1\r\nv\r\n${payload_bytes}\r\n"), b"\r\n")
            }
        }
        message
    }

    pub(super) fn handshake(self) -> &'static [u8] {
        match self {
            Self::Nats => b"CONNECT {\"verbose\":false,\"pedantic\":false}\r\n",
            Self::Eventstream | Self::Redis | Self::RedisStream => b"",
        }
    }

    /// Returns the bytes to send after the last message, or `None` if the client should shut down its side instead.
    pub(super) fn closing_bytes(self) -> Option<&'static [u8]> {
        match self {
            Self::Eventstream => None,
            Self::Nats => Some(b"PING\r\n"),
            Self::Redis | Self::RedisStream => Some(b""),
        }
    }

    /// Returns the number of responses expected after `sent` messages and the closing sequence.
    pub(super) fn responses(self, sent: u64) -> u64 {
        match self {
            Self::Eventstream => 0,
            Self::Nats => 1,
            Self::Redis | Self::RedisStream => sent,
        }
    }

    /// Returns whether the server replies to every message, so that replies must be read continuously.
    pub(super) fn replies_to_each_message(self) -> bool {
        matches!(self, Self::Redis | Self::RedisStream)
    }

    /// Returns whether a line is an expected response, or `Err` if it reports an error. Any response from the engine is
    /// an error.
    pub(super) fn check_response(self, line: &[u8]) -> Result<bool, String> {
        let is_fine = match self {
            Self::Eventstream => return Err(printable(line)),
            Self::Nats => line.starts_with(b"PONG"),
            Self::Redis => line.starts_with(b":"),
            // The id is a bulk string: a line with its length, and one with its text.
            Self::RedisStream => line.first().is_some_and(u8::is_ascii_digit),
        };
        if line.starts_with(b"-") { Err(printable(line)) } else { Ok(is_fine) }
    }
}

fn printable(bytes: &[u8]) -> String {
    let text: String =
        String::from_utf8_lossy(bytes).chars().filter(|character| matches!(character, ' '..='~')).collect();
    format!("the server responded with {text:?}")
}

/// Splits the server's output into lines and counts the responses.
#[derive(Debug, Default)]
pub(super) struct Responses {
    pub count: u64,
    /// Buffer for an incomplete line.
    rest: Vec<u8>,
}

impl Responses {
    pub fn take(&mut self, protocol: Protocol, mut bytes: &[u8]) -> Result<(), String> {
        if protocol == Protocol::Eventstream && !bytes.is_empty() {
            return protocol.check_response(bytes).map(drop);
        }
        while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            let (line, after) = bytes.split_at(end + 1);
            bytes = after;
            let counts = if self.rest.is_empty() {
                protocol.check_response(line)?
            } else {
                self.rest.extend(line);
                let counts = protocol.check_response(&self.rest)?;
                self.rest.clear();
                counts
            };
            self.count += u64::from(counts);
        }
        self.rest.extend(bytes);
        Ok(())
    }
}
