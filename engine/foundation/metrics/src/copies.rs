//! The ledger's counts of datagram copies.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The reason why a copy was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CopyDrop {
    /// The queue to the thread that sends copies was full.
    QueueFull,
    /// The socket's send buffer was full.
    Congested,
    /// The receiver was unreachable.
    Unreachable,
    /// Sending failed for another reason.
    SendFailed,
    /// The sender's address cannot be kept in the receiver's address family.
    AddressFamily,
    /// No socket could be opened for the receiver.
    NoSocket,
    /// The datagram has been copied in a loop.
    Loop,
}

impl CopyDrop {
    /// All reasons, in the order of their declaration.
    pub const ALL: [Self; 7] = [
        Self::QueueFull,
        Self::Congested,
        Self::Unreachable,
        Self::SendFailed,
        Self::AddressFamily,
        Self::NoSocket,
        Self::Loop,
    ];

    /// Returns the label in reports and metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The copies of an input's datagrams for one receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct InputCopies {
    /// Address and port of the receiver.
    pub name: String,
    /// Datagrams of the input whose sender is in the receiver's `from`.
    pub offered: u64,
    /// Copies that the kernel has accepted. UDP does not confirm that they arrive.
    pub sent: u64,
    /// Copies that were not sent, by reason.
    pub dropped: BTreeMap<String, u64>,
    /// Copies that are queued.
    pub waiting: u64,
    /// ICMP errors in response to sent copies. This is a lower bound, and is not part of any total.
    pub bounced: u64,
    /// The last error of the receiver's socket, even if it has recovered since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

impl InputCopies {
    /// Returns a description of the imbalance if the counts do not add up, or if copies are still waiting.
    pub(super) fn imbalance(&self, input: &str) -> Option<String> {
        let Self { name, offered, waiting, .. } = self;
        let outcomes = self.sent + self.dropped.values().sum::<u64>() + waiting;
        if *offered != outcomes {
            return Some(format!(
                "copies of input {input} to {name} = sent + dropped + waiting: {offered} is not {outcomes}"
            ));
        }
        (*waiting > 0).then(|| format!("{waiting} copies of input {input} to {name} are still waiting"))
    }
}
