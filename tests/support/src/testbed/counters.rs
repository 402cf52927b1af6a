//! Counts packets that the link dropped between the senders and the engine's XDP program.
//!
//! The sending veth counts drops in two places. XDP frames (in-kernel generators, redirects) go to
//! `tx_queue_*_xdp_xmit_errors`, and socket buffers (sockets, AF_XDP TX in copy mode) go to `tx_dropped`. The kernel
//! includes the first counter in the second when it reports statistics, so they must not be summed. Redirecting 50
//! frames larger than the receiver's MTU raised both by 50.
//!
//! The receiving veth counts buffers that it cannot convert to frames, but the same counter includes failed redirects
//! to a socket. In a run of 7 million frames, it matched the 6,205,111 drops at the full socket. The engine's ledger
//! already counts those, so they must be subtracted.

use std::collections::BTreeMap;

use serde_json::Value;

/// A snapshot of the counters at both ends of the link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkCounters {
    pub peer_tx_packets: u64,
    pub peer_tx_bytes: u64,
    /// Packets dropped at the senders' end, including `peer_xdp_xmit_errors`.
    pub peer_tx_dropped: u64,
    pub peer_xdp_xmit_errors: u64,
    /// Packets dropped at the engine's end, either before the XDP program ran or because a redirect failed.
    pub engine_rx_drops: u64,
}

impl LinkCounters {
    /// Returns the number of packets dropped before the XDP program since `earlier`. `redirects_failed` is the number
    /// of failed redirects in that period: the socket's `rx_dropped` and `rx_ring_full`, plus the failures that the
    /// program counted.
    pub fn dropped_since(&self, earlier: &LinkCounters, redirects_failed: u64) -> u64 {
        let engine = self.engine_rx_drops.saturating_sub(earlier.engine_rx_drops);
        self.peer_tx_dropped.saturating_sub(earlier.peer_tx_dropped) + engine.saturating_sub(redirects_failed)
    }
}

/// Parses the counters from the output of `ip -json -statistics link` and `ethtool -S`.
pub fn read(peer_link: &Value, peer_ethtool: &str, engine_ethtool: &str) -> LinkCounters {
    let tx = &peer_link[0]["stats64"]["tx"];
    let peer = statistics(peer_ethtool);
    let engine = statistics(engine_ethtool);
    LinkCounters {
        peer_tx_packets: tx["packets"].as_u64().unwrap_or(0),
        peer_tx_bytes: tx["bytes"].as_u64().unwrap_or(0),
        peer_tx_dropped: tx["dropped"].as_u64().unwrap_or(0),
        peer_xdp_xmit_errors: sum(&peer, "tx_queue_", "_xdp_xmit_errors"),
        engine_rx_drops: sum(&engine, "rx_queue_", "_drops"),
    }
}

/// Parses `ethtool -S` lines such as `rx_queue_0_drops: 5`.
pub fn statistics(text: &str) -> BTreeMap<String, u64> {
    let pair = |line: &str| {
        let (name, value) = line.trim().rsplit_once(':')?;
        Some((name.trim().to_owned(), value.trim().parse().ok()?))
    };
    text.lines().filter_map(pair).collect()
}

/// Sums the per-queue counters whose names are exactly `prefix`, a queue number and `suffix`.
fn sum(statistics: &BTreeMap<String, u64>, prefix: &str, suffix: &str) -> u64 {
    let of_queue = |name: &str| {
        let number = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
        number.is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()))
    };
    statistics.iter().filter(|(name, _)| of_queue(name)).map(|(_, value)| value).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const PEER: &str = "NIC statistics:\n     peer_ifindex: 3\n     tx_queue_0_xdp_xmit: 90\n     \
        tx_queue_0_xdp_xmit_errors: 7\n     tx_queue_1_xdp_xmit_errors: 2\n";
    const ENGINE: &str = "NIC statistics:\n     rx_queue_0_drops: 1\n     rx_queue_0_xdp_drops: 50\n     \
        rx_queue_1_drops: 3\n";

    #[test]
    fn queues_are_summed_and_other_counters_left_out() {
        let link = json!([{"stats64": {"tx": {"packets": 100, "bytes": 6400, "dropped": 12}}}]);
        let read = read(&link, PEER, ENGINE);
        assert_eq!(read.peer_xdp_xmit_errors, 9);
        assert_eq!(read.engine_rx_drops, 4);
        assert_eq!(read.peer_tx_dropped, 12);
        assert_eq!(read.dropped_since(&LinkCounters::default(), 0), 16);
        assert_eq!(read.dropped_since(&LinkCounters::default(), 3), 13);
        assert_eq!(read.dropped_since(&read, 0), 0);
    }

    #[test]
    fn a_device_without_statistics_has_lost_nothing() {
        assert_eq!(read(&Value::Null, "no stats available\n", ""), LinkCounters::default());
    }
}
