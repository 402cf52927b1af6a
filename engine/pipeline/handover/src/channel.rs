//! The connection between a predecessor and its successor: one JSON message per line, some with a descriptor.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};
use serde::{Deserialize, Serialize};

use super::WantedConnections;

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

impl Offer {
    /// Returns the names of the descriptors.
    pub fn names(&self) -> &[String] {
        &self.names
    }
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
            let (mut bytes, mut space) = ([0; 4096], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let received = retry_on_intr(|| {
                let buffers = &mut [IoSliceMut::new(&mut bytes)];
                rustix::net::recvmsg(&self.stream, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)
            });
            let count = match received.map(|received| received.bytes) {
                Ok(0) | Err(rustix::io::Errno::CONNRESET) => return Ok(None),
                count => count?,
            };
            self.buffer.extend_from_slice(&bytes[..count]);
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                    self.descriptors.extend(descriptors);
                }
            }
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
    let mut sent = send_with(stream.as_fd(), &line, descriptor)?;
    while sent < line.len() {
        sent += send_with(stream.as_fd(), &line[sent..], None)?;
    }
    Ok(())
}

/// Sends `bytes` with an optional descriptor, and returns the number of bytes sent.
pub(super) fn send_with(socket: BorrowedFd<'_>, bytes: &[u8], descriptor: Option<BorrowedFd<'_>>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if descriptor.is_some() {
        control.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
    }
    Ok(retry_on_intr(|| rustix::net::sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL))?)
}
