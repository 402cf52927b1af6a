//! Tells the operator about senders whose datagrams are dropped by `udp.allow` and `udp.rate_per_source`.
//!
//! - **Thread**: control. **Overload**: a sender is named once a minute, and ten a minute in all; the ledger counts every datagram.

use std::net::IpAddr;

use super::unknown_senders::Named;
use crate::nic::SourceRefusal;

const LOG_TARGET: &str = "eventstream::engine::refused_senders";

#[derive(Default)]
pub(crate) struct RefusedSenders(Named<(SourceRefusal, IpAddr)>);

impl RefusedSenders {
    /// Logs those that have not been named of late.
    pub fn tell(&mut self, refused: impl IntoIterator<Item = (SourceRefusal, IpAddr)>) {
        for (why, sender) in refused {
            if !self.0.is_due((why, sender)) {
                continue;
            }
            match why {
                SourceRefusal::Network => tracing::warn!(
                    target: LOG_TARGET,
                    %sender,
                    "datagrams are dropped, because their sender's network may not send to the port; if it may, add it to `allow`"
                ),
                SourceRefusal::Rate => tracing::warn!(
                    target: LOG_TARGET,
                    %sender,
                    "datagrams are dropped, because their sender sends more than udp.rate_per_source allows"
                ),
            }
        }
    }
}
