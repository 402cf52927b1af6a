//! Per-input counts in the ledger.

use serde::{Deserialize, Serialize};

use super::{InputCopies, InputRecords};

/// Counts for one input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputFlow {
    /// Name of the input, such as `udp-514`.
    pub name: String,
    /// Format of the input: `datagram` or `lines`.
    pub format: String,
    /// Topic pattern of the input, with its placeholders unexpanded.
    pub topic: String,
    /// Datagram counts. Absent for TCP inputs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub datagrams: Option<InputDatagrams>,
    /// Events accepted from the input.
    pub events: u64,
    /// Sequence gaps and resets. Absent unless the input's id is tracked as a sequence number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<InputSequence>,
    /// Messages that a TCP input refused because they were too long or truncated.
    pub lines_refused: u64,
    /// The part of `lines_refused` that was too long, and whose start became a dead letter.
    pub lines_dead_lettered: u64,
    /// Bytes and connections of a TCP input. Absent for UDP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<InputStream>,
    /// Outcomes of the decoded records. Absent unless the input has a decoder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub records: Option<InputRecords>,
    /// Copies of the input's datagrams, for each receiver that it has had.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<InputCopies>,
}

impl InputFlow {
    /// Returns a description of the imbalance if the input's counts do not add up.
    pub(super) fn imbalance(&self) -> Option<String> {
        let (unit, terms, left, right) = match (self.datagrams, self.stream) {
            (Some(counts), _) => ("datagrams", "parsed + malformed", counts.received, counts.parsed + counts.malformed),
            (None, Some(counts)) => {
                ("bytes", "events + framing + refused + buffered", counts.received_bytes, counts.accounted_bytes())
            }
            (None, None) => return None,
        };
        (left != right).then(|| format!("{unit} of input {} = {terms}: {left} is not {right}", self.name))
    }
}

/// Sequence gaps and resets in an input's feed. All inputs of a feed report the same gaps and resets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputSequence {
    /// Runs of missing sequence numbers.
    pub gaps: u64,
    /// Sequence numbers that were skipped, and that no input of the feed delivered within one second.
    pub missing: u64,
    /// Number of times that a sender restarted its sequence.
    pub resets: u64,
    /// Messages and gaps that could not be tracked. If this is not zero, `missing` is a lower bound.
    pub untracked: u64,
}

impl std::ops::AddAssign for InputSequence {
    fn add_assign(&mut self, more: Self) {
        self.gaps += more.gaps;
        self.missing += more.missing;
        self.resets += more.resets;
        self.untracked += more.untracked;
    }
}

/// Datagram counts for one input. They are included in [`Datagrams`](super::Datagrams).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputDatagrams {
    /// Datagrams received for the input, through XDP or a kernel socket.
    pub received: u64,
    /// Datagrams that were valid.
    pub parsed: u64,
    /// Datagrams rejected as invalid.
    pub malformed: u64,
}

/// Byte and connection counts for one TCP input. Bytes are counted after decryption, and exclude PROXY headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputStream {
    /// Bytes read from all connections.
    pub received_bytes: u64,
    /// Bytes in the payloads of accepted events, or in the messages that a decoder has read.
    pub event_bytes: u64,
    /// Bytes of delimiters, octet counts and empty lines.
    pub framing_bytes: u64,
    /// Bytes of refused messages and refused connections.
    pub refused_bytes: u64,
    /// Bytes waiting for the rest of their message, or for capacity in the pipeline.
    pub buffered_bytes: u64,
    /// Connections refused because of their address, their handshake, their framing or a limit.
    pub connections_refused: u64,
    /// Connections that the sender did not close cleanly. Messages that were in flight may have been lost.
    pub connections_interrupted: u64,
}

impl InputStream {
    /// Returns the total number of bytes accounted for, which must equal `received_bytes`.
    pub fn accounted_bytes(&self) -> u64 {
        self.event_bytes + self.framing_bytes + self.refused_bytes + self.buffered_bytes
    }
}
