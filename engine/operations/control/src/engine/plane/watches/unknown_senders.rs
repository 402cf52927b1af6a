//! Logs senders whose datagrams are not valid frames, with the likely format and an input configuration that would
//! accept it.

use std::net::IpAddr;

use eventstream_ingest::inputs::UnknownDatagram;
use eventstream_text::throttle::KeyedThrottle;

const LOG_TARGET: &str = "eventstream::engine::unknown_senders";

/// Logs the unknown datagrams that the agents have sampled. Owned by the control thread.
#[derive(Default)]
pub(crate) struct UnknownSenders(KeyedThrottle<IpAddr>);

impl UnknownSenders {
    /// Logs the senders that have not been logged recently.
    pub fn log_new(&mut self, samples: Vec<UnknownDatagram>, port: u16) {
        for datagram in samples {
            let sender = datagram.peer.socket_address().ip();
            if self.0.allows(sender) {
                let (likely, input) = guess(&datagram);
                tracing::warn!(
                    target: LOG_TARGET,
                    %sender, port, likely,
                    "the native frame port received datagrams that are not frames; send such datagrams to a \
                     separate port, configured with `inputs: [{input}]`"
                );
            }
        }
    }
}

/// Guesses a datagram's format. Returns the format's name and a suggested input configuration.
fn guess(datagram: &UnknownDatagram) -> (&'static str, &'static str) {
    let start = datagram.start();
    let version = start.first_chunk().map(|version| u16::from_be_bytes(*version));
    let is_text = !start.is_empty() && start.iter().all(|byte| (b' '..0x7f).contains(byte) || b"\r\n\t".contains(byte));
    let is_sflow = start.starts_with(&[0, 0, 0, 5, 0, 0, 0]);
    let after_priority =
        start.strip_prefix(b"<").map(|rest| rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
    match version {
        _ if after_priority.is_some_and(|digits| (1..=3).contains(&digits) && start.get(digits + 1) == Some(&b'>')) => {
            ("syslog", "{udp_port: 514, format: datagram, topic: 'syslog/{source}'}")
        }
        _ if is_sflow => ("sFlow", "{udp_port: 6343, format: datagram, topic: sflow}"),
        Some(5 | 9) if datagram.length >= 20 => ("NetFlow", "{udp_port: 2055, format: datagram, topic: netflow}"),
        Some(10) if datagram.length >= 16 => ("IPFIX", "{udp_port: 4739, format: datagram, topic: ipfix}"),
        _ if is_text && start.contains(&b':') && start.contains(&b'|') => {
            ("statsd metrics", "{udp_port: 8125, format: lines, topic: statsd}")
        }
        _ if start.starts_with(b"{") => ("JSON", "{udp_port: 9000, format: datagram, topic: json}"),
        _ if is_text => ("lines of text", "{udp_port: 9000, format: lines, topic: text}"),
        Some(version) if version >> 14 == 2 && datagram.length >= 12 => {
            ("RTP", "{udp_port: 5004, format: datagram, topic: 'rtp/{source}'}")
        }
        _ => ("binary data", "{udp_port: 9000, format: datagram, topic: data}"),
    }
}

#[cfg(test)]
mod tests {
    use eventstream_config::Config;
    use eventstream_core::memory::Peer;

    use super::*;

    #[test]
    fn common_formats_are_recognised_and_the_advice_is_a_configuration() {
        let netflow = [&[0, 5, 0, 1][..], &[0; 60]].concat();
        let sflow = [&[0, 0, 0, 5, 0, 0, 0, 1][..], &[9; 60]].concat();
        let rtp = [&[0x80, 0x60][..], &[1; 60]].concat();
        for (bytes, likely) in [
            (&b"<34>Oct 11 22:14:15 host su: failed"[..], "syslog"),
            (&netflow, "NetFlow"),
            (&sflow, "sFlow"),
            (&rtp, "RTP"),
            (b"api.requests:1|c", "statsd metrics"),
            (b"{\"a\": 1}", "JSON"),
            (b"hello", "lines of text"),
            (b"<x", "lines of text"),
            (&[0xff; 9], "binary data"),
            (b"", "binary data"),
        ] {
            let (found, input) = guess(&UnknownDatagram::new(Peer::NONE, bytes));
            assert_eq!(found, likely, "{bytes:?}");
            assert_eq!(Config::parse(&format!("inputs: [{input}]"), "test").unwrap().inputs.len(), 1);
        }
    }
}
