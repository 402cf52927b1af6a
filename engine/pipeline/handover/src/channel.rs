//! The connection between a predecessor and its successor: one JSON message per line, some with a descriptor.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use rustix::io::Errno;
use rustix::net::RecvFlags;
use serde::{Deserialize, Serialize};

use super::WantedConnections;
use super::ancillary::{receive_with, send_with};

/// Maximum length of a message. The longest is an offer, with up to 100 bytes per descriptor.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// A message of the takeover protocol. Different releases exchange these, so their format must not change.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Message {
    Offer(Offer),
    /// A heartbeat from the successor.
    Alive,
    /// Precedes `Ready`, if the offer has a `connections_version` that the successor can read.
    Connections(WantedConnections),
    Ready,
    /// The name of the attached descriptor.
    Descriptor(String),
    Released,
    Running,
    /// An error of the control socket.
    Error(String),
}

/// A description of what a predecessor will hand over.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Offer {
    pub run_id: String,
    /// The format in which TCP connections can be passed on, or 0 if they cannot.
    pub connections_version: u8,
    /// The format of the state, which the successor checks before the commit point.
    pub state_version: u64,
    pub data_directory: Option<PathBuf>,
    pub names: Vec<String>,
    /// The settings that other nodes require of this one. Empty unless it works with other nodes.
    pub cluster_settings: BTreeMap<String, String>,
}

pub(super) struct Channel {
    pub stream: UnixStream,
    buffer: Vec<u8>,
    descriptors: VecDeque<OwnedFd>,
}

impl Channel {
    pub fn new(stream: UnixStream) -> Self {
        Self { stream, buffer: Vec::new(), descriptors: VecDeque::new() }
    }

    /// Returns the next message, or `None` if the peer has closed the connection.
    pub fn receive(&mut self) -> io::Result<Option<Message>> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.buffer) {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                let message: serde_json::Value = serde_json::from_slice(&line)?;
                return Ok(Some(match message["error"].as_str() {
                    // The control socket adds a code.
                    Some(error) => Message::Error(error.to_owned()),
                    None => serde_json::from_value(message)?,
                }));
            }
            if self.buffer.len() > MESSAGE_BYTES_MAX {
                return Err(io::Error::other(format!("a message is longer than {MESSAGE_BYTES_MAX} bytes")));
            }
            // The kernel stops a read after a message that has a descriptor.
            let mut bytes = [0; 4096];
            let (count, descriptors) = match receive_with(self.stream.as_fd(), &mut bytes, RecvFlags::empty()) {
                Ok((0, _)) | Err(Errno::CONNRESET) => return Ok(None),
                received => received?,
            };
            self.buffer.extend_from_slice(&bytes[..count]);
            self.descriptors.extend(descriptors);
        }
    }

    /// Returns the descriptor of the [`Message::Descriptor`] that was just received.
    pub fn take_descriptor(&mut self) -> Option<OwnedFd> {
        self.descriptors.pop_front()
    }
}

pub(super) fn send(stream: &UnixStream, message: &Message, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    let mut sent = send_with(stream.as_fd(), &line, descriptor.as_slice())?;
    while sent < line.len() {
        sent += send_with(stream.as_fd(), &line[sent..], &[])?;
    }
    Ok(())
}
