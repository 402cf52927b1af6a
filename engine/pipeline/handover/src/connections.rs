//! Passes the connections of plain TCP senders to the next run.
//!
//! The connections wait in the receive queue of a Unix socket, and only that socket is handed over. It takes one entry
//! of systemd's store, however many connections there are. Each message has a memory file with the connections' state,
//! as JSON, followed by their sockets.
//!
//! - **Invariant**: a run empties the queue only when it starts to serve. A run that fails earlier leaves the
//!   connections to the next one, and no two runs get the same bytes. A release that does not know the queue closes it,
//!   which closes the connections.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use eventstream_config::{Config, TokenHash};
use eventstream_core::runtime::descriptors;
use eventstream_ingest::framing::stream::SavedLines;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::RecvFlags;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::LOG_TARGET;
use super::ancillary::{DESCRIPTORS_MAX, receive_with, send_with};

/// The version of the format, which is the only byte of each message.
pub const VERSION: u8 = 1;
/// The name of the memory files.
const FILE_NAME: &str = "eventstream-connections-v1";
/// Estimated number of descriptors that a run opens before it takes the connections, apart from its listening sockets.
const OTHER_DESCRIPTORS: usize = 64;

/// A connection on its way to the next run.
pub struct PassedConnection {
    pub socket: OwnedFd,
    pub state: ConnectionState,
}

/// The state of a connection. Different releases exchange it, so an incompatible change needs a new [`VERSION`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionState {
    /// A proxy's connection to an input, with the part of its PROXY header that has been read.
    Proxy { port: u16, proxy: SocketAddr, header: Bytes },
    /// A sender on an input. `frames` are its encoded messages that are not events yet, and `unsplit` follows them.
    Input { port: u16, lines: SavedLines, frames: Bytes, unsplit: Bytes },
    /// A publisher on the client port. `frames` starts at `position` in its stream.
    Publisher {
        position: u64,
        frames: Bytes,
        responses: Bytes,
        token: Option<TokenHash>,
        has_published: bool,
        wants_heartbeat: bool,
        wants_taken_over: bool,
    },
}

impl ConnectionState {
    pub fn input_port(&self) -> Option<u16> {
        match self {
            Self::Proxy { port, .. } | Self::Input { port, .. } => Some(*port),
            Self::Publisher { .. } => None,
        }
    }
}

/// Bytes that are serialized as Base64.
pub struct Bytes(pub Vec<u8>);

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BASE64_STANDARD.decode(String::deserialize(deserializer)?).map(Self).map_err(serde::de::Error::custom)
    }
}

/// The connections that the next run can continue. The default is none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct WantedConnections {
    pub count_max: usize,
    /// The ports of the inputs without TLS.
    input_ports: Vec<u16>,
    /// Whether the client port is open, and without TLS.
    has_client_port: bool,
    /// Whether the next run's configuration is unknown, so that it gets every connection, and may close some.
    #[serde(skip)]
    pub is_assumed: bool,
}

impl WantedConnections {
    /// Returns the connections that this process can continue with `config`.
    pub(super) fn by(config: &Config, inherited_count: usize) -> Self {
        let limit = usize::try_from(descriptors::clients_below(descriptors::limit())).unwrap_or(usize::MAX);
        let configured = config.tcp.max_connections - config.tcp.max_connections % config.tcp.agents.max(1);
        let plain_inputs = config.inputs.iter().filter(|input| input.stream.tls.is_none());
        Self {
            count_max: limit.saturating_sub(2 * inherited_count + OTHER_DESCRIPTORS).min(configured as usize),
            input_ports: plain_inputs.filter_map(|input| input.tcp_port).collect(),
            has_client_port: config.tcp.enabled && !config.tls.is_on(),
            is_assumed: false,
        }
    }

    pub fn all() -> Self {
        Self { count_max: usize::MAX, is_assumed: true, ..Self::default() }
    }

    /// Returns whether plain connections to an input are wanted, or with `None`, those to the client port.
    pub fn includes(&self, input_port: Option<u16>) -> bool {
        self.is_assumed || input_port.map_or(self.has_client_port, |port| self.input_ports.contains(&port))
    }
}

/// The sending end of the queue.
pub struct ConnectionQueue(UnixStream);

impl ConnectionQueue {
    /// Returns the queue, and the descriptor from which the next run [receives](receive) the connections.
    pub fn new() -> io::Result<(Self, OwnedFd)> {
        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        Ok((Self(sender), receiver.into()))
    }

    /// Moves connections to the queue. After an error, `connections` has those that were not moved.
    pub fn send(&self, connections: &mut Vec<PassedConnection>) -> io::Result<()> {
        while !connections.is_empty() {
            let batch = &connections[..connections.len().min(DESCRIPTORS_MAX - 1)];
            let mut file = File::from(memfd_create(FILE_NAME, MemfdFlags::CLOEXEC)?);
            file.write_all(&serde_json::to_vec(&batch.iter().map(|passed| &passed.state).collect::<Vec<_>>())?)?;
            let mut attached = vec![file.as_fd()];
            attached.extend(batch.iter().map(|passed| passed.socket.as_fd()));
            send_with(self.0.as_fd(), &[VERSION], &attached)?;
            let count = batch.len();
            connections.drain(..count);
        }
        Ok(())
    }
}

/// Empties a queue. The kernel closes the connections that exceed the open file limit.
pub fn receive(queue: &OwnedFd) -> Vec<PassedConnection> {
    let mut connections = Vec::new();
    let mut version = [0];
    while let Ok((1, attached)) = receive_with(queue.as_fd(), &mut version, RecvFlags::DONTWAIT) {
        let mut attached = attached.into_iter();
        match attached.next().map_or(Ok(Vec::new()), |file| read_states(version[0], &file.into())) {
            Ok(states) => {
                connections.extend(attached.zip(states).map(|(socket, state)| PassedConnection { socket, state }));
            }
            Err(error) => {
                tracing::error!(
                    target: LOG_TARGET, %error,
                    "cannot read the state of inherited TCP connections; closing them"
                );
            }
        }
    }
    connections
}

fn read_states(version: u8, file: &File) -> io::Result<Vec<ConnectionState>> {
    if version != VERSION {
        return Err(io::Error::other(format!("version {version} of the format is not supported")));
    }
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(serde_json::from_slice(&bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_stable() {
        let states = serde_json::json!([
            {"proxy": {"port": 601, "proxy": "192.0.2.1:9", "header": "UFJP"}},
            {"input": {"port": 601, "frames": "", "unsplit": "YQ==", "lines": {
                "sender": "192.0.2.2:9", "proxy": null, "end": "Open", "has_received": true, "left_bytes": null,
                "pending_count": 0, "pending_bytes": 0,
                "splitter": {
                    "detection": {"Decided": 0}, "skip": {"Until": 0}, "is_at_start": false, "was_counted": false,
                },
            }}},
            {"publisher": {
                "position": 7, "frames": "AA==", "responses": "", "token": null, "has_published": true,
                "wants_heartbeat": false, "wants_taken_over": false,
            }},
        ]);
        let parsed: Vec<ConnectionState> = serde_json::from_value(states.clone()).unwrap();
        assert_eq!(serde_json::to_value(parsed).unwrap(), states);
    }
}
