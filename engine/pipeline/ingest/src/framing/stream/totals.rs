//! Counters of a TCP input, and its warnings about refused messages and connections.
//!
//! **Invariant**: bytes received = in events + framing + refused + buffered.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_core::memory::{Peer, off_data_path};
use eventstream_metrics::InputStream;
use eventstream_text::throttle::Throttle;

use super::{LINE_BYTES_MAX, Refusal};

const LOG_TARGET: &str = "eventstream::ingest::tcp::line_ports";

/// Totals over all connections of one input.
#[derive(Debug, Default)]
pub struct StreamTotals {
    pub(super) received_bytes: AtomicU64,
    pub(super) event_bytes: AtomicU64,
    pub(super) framing_bytes: AtomicU64,
    pub(super) refused_bytes: AtomicU64,
    pub(super) buffered_bytes: AtomicU64,
    pub connections_refused: AtomicU64,
    pub(super) connections_interrupted: AtomicU64,
    /// Limits the warnings for each [`Refusal`].
    warnings: [Throttle<60>; Refusal::TooManyConnections as usize + 1],
}

impl StreamTotals {
    pub(crate) fn read(&self) -> InputStream {
        InputStream {
            received_bytes: self.received_bytes.load(Relaxed),
            event_bytes: self.event_bytes.load(Relaxed),
            framing_bytes: self.framing_bytes.load(Relaxed),
            refused_bytes: self.refused_bytes.load(Relaxed),
            buffered_bytes: self.buffered_bytes.load(Relaxed),
            connections_refused: self.connections_refused.load(Relaxed),
            connections_interrupted: self.connections_interrupted.load(Relaxed),
        }
    }

    /// Logs a refusal, at most once a minute for each reason.
    #[cold]
    pub(crate) fn warn(&self, input: &str, sender: Peer, refusal: Refusal) {
        if self.warnings[refusal as usize].allows() {
            let sender = sender.socket_address();
            off_data_path(|| tracing::warn!(target: LOG_TARGET, input, %sender, "{}", explanation(refusal)));
        }
    }
}

fn explanation(refusal: Refusal) -> String {
    let reason = match refusal {
        Refusal::TooLong => {
            return format!(
                "a message has more than {LINE_BYTES_MAX} bytes, so only its start is kept, as a truncated record or a dead \
                 letter; if the sender's messages are shorter, check the input's `framing`"
            );
        }
        Refusal::Truncated => {
            return "refused a truncated message: the connection closed before the message was complete".to_owned();
        }
        Refusal::NoOctetCount => "a message does not start with a length prefix, which `framing: octet_count` requires",
        Refusal::UnexpectedTls => {
            "the sender started a TLS handshake; add `tls` to the input, or turn TLS off in the sender"
        }
        Refusal::UnexpectedProxy => {
            "the sender sent a PROXY protocol header; add the proxy to the input's `proxies` list"
        }
        Refusal::NotAllowed => "the sender's address is not in the input's `allow` list",
        Refusal::InvalidProxyHeader => {
            "the peer's address is in the input's `proxies` list, but the peer did not send a valid PROXY \
             protocol header"
        }
        Refusal::TooManyConnections => {
            "the connection limit (tcp.max_connections) or the open file limit has been reached"
        }
    };
    format!("refused a connection: {reason}")
}
