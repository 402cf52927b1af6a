//! Logs the senders whose datagrams are dropped because of an allow list or `udp.rate_per_source`.
//!
//! - **Thread**: the control thread.
//! - **Overload**: logs each sender at most once per minute, and at most ten senders per minute. The ledger still
//!   counts every datagram.

use std::net::IpAddr;

use eventstream_nic::SourceRefusal;
use eventstream_text::throttle::KeyedThrottle;

const LOG_TARGET: &str = "eventstream::engine::refused_senders";

#[derive(Default)]
pub(crate) struct RefusedSenders(KeyedThrottle<(SourceRefusal, IpAddr)>);

impl RefusedSenders {
    /// Logs the refused senders that have not been logged recently.
    pub fn log_new(&mut self, refused: impl IntoIterator<Item = (SourceRefusal, IpAddr)>) {
        for (why, sender) in refused {
            if !self.0.allows((why, sender)) {
                continue;
            }
            match why {
                SourceRefusal::Network => tracing::warn!(
                    target: LOG_TARGET,
                    %sender,
                    "dropping datagrams because the sender's network is not allowed on this port; to accept them, \
                     add the network to the input's `allow`, or to udp.allow if they are for listen.udp_port"
                ),
                SourceRefusal::Rate => tracing::warn!(
                    target: LOG_TARGET,
                    %sender,
                    "dropping datagrams because the sender exceeds its rate limit (udp.rate_per_source)"
                ),
            }
        }
    }
}
