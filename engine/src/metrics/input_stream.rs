//! The ledger's counts for a TCP input.

use serde::{Deserialize, Serialize};

/// Bytes and connections of one TCP input. Bytes are counted after decryption, and without PROXY headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputStream {
    /// Bytes read from all connections.
    pub received_bytes: u64,
    /// Bytes in the payloads of accepted events.
    pub event_bytes: u64,
    /// Bytes of delimiters, octet counts and empty lines.
    pub framing_bytes: u64,
    /// Bytes of refused messages and refused connections.
    pub refused_bytes: u64,
    /// Bytes that wait for the rest of their message, or for capacity in the pipeline.
    pub buffered_bytes: u64,
    /// Connections refused because of their address, their handshake, their framing or a limit.
    pub connections_refused: u64,
    /// Connections that their sender did not close normally. The sender may have lost messages that were in flight.
    pub connections_interrupted: u64,
}

impl InputStream {
    /// Returns the sum that must equal `received_bytes`.
    pub(crate) fn accounted_bytes(&self) -> u64 {
        self.event_bytes + self.framing_bytes + self.refused_bytes + self.buffered_bytes
    }

    pub(super) fn imbalance(&self, input: &str) -> Option<String> {
        let (left, right) = (self.received_bytes, self.accounted_bytes());
        (left != right)
            .then(|| format!("bytes of input {input} = events + framing + refused + buffered: {left} is not {right}"))
    }
}
