//! Counts the packets that reach no decoder.

use std::collections::BTreeMap;

use serde::Serialize;

/// The reason for skipping a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Skip {
    Duplicate,
    /// A fragment of a datagram that could not be reassembled.
    IpFragment,
    NotUdp,
    OtherPort,
    Truncated,
    UnknownLinkType,
}

#[derive(Default, Serialize)]
pub(crate) struct Skipped(pub BTreeMap<Skip, u64>);

impl Skipped {
    pub fn add(&mut self, reason: Skip, packet_count: u64) {
        *self.0.entry(reason).or_default() += packet_count;
    }

    /// Explains the counts that make the result differ from that of a running engine.
    pub fn warnings(&self) -> Vec<String> {
        let warnings = self.0.iter().filter_map(|(reason, count)| match reason {
            Skip::IpFragment => Some(format!(
                "{count} IP fragments could not be reassembled; a capture filter on a port matches only a datagram's \
                 first fragment, so filter by host"
            )),
            Skip::Truncated => {
                Some(format!("{count} packets are truncated; capture without a snap length, as with `tcpdump -s 0`"))
            }
            _ => None,
        });
        warnings.collect()
    }
}
