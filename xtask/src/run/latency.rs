//! The latency of the events between two of the engine's reports.

use serde_json::Value;

/// The point at which a latency starts. It ends at the handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    Xdp,
    Socket,
    /// The engine's read, because the packets had no timestamps.
    Read,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latency {
    pub start: Start,
    pub p50_ns: u64,
    pub p99_ns: u64,
    pub p999_ns: u64,
}

impl Latency {
    /// Measures the path that most datagrams took. Returns `None` if there are no samples.
    pub fn between(before: &Value, after: &Value) -> Option<Self> {
        let added = |key: &str| {
            let [before, after] =
                [before, after].map(|report| report["ledger"]["datagrams"][key].as_u64().unwrap_or(0));
            after.saturating_sub(before)
        };
        if added("socket_received") > added("consumed") {
            return Self::of(Start::Socket, &before["socket_latency_histogram"], &after["socket_latency_histogram"]);
        }
        let origin = &after["latency_ns"]["rx_is"];
        // The first XDP timestamp starts a new histogram.
        let before = if before["latency_ns"]["rx_is"] == *origin { before } else { &Value::Null };
        let start = if origin == "xdp_program" { Start::Xdp } else { Start::Read };
        Self::of(start, &before["latency_histogram"], &after["latency_histogram"])
    }

    fn of(start: Start, before: &Value, after: &Value) -> Option<Self> {
        let added = |(top_ns, count): (&String, &Value)| {
            let earlier = before[top_ns].as_u64().unwrap_or(0);
            Some((top_ns.parse().ok()?, count.as_u64()?.checked_sub(earlier).filter(|count| *count > 0)?))
        };
        let mut counts: Vec<(u64, u64)> = after.as_object()?.iter().filter_map(added).collect();
        counts.sort_unstable();
        let total: u64 = counts.iter().map(|(_, count)| count).sum();
        let percentile = |per_mille: u64| {
            let mut seen = 0;
            counts.iter().find_map(|(top_ns, count)| {
                seen += count;
                (1000 * seen >= per_mille * total).then_some(*top_ns)
            })
        };
        Some(Self { start, p50_ns: percentile(500)?, p99_ns: percentile(990)?, p999_ns: percentile(999)? })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_latency_leaves_out_earlier_phases_and_other_paths() {
        let p99 = |before, after: &Value| Latency::between(before, after).map(|found| (found.start, found.p99_ns));
        let before = json!({"latency_histogram": {"1000000": 500}});
        let mut after = json!({"latency_histogram": {"900": 98, "10000": 1, "1000000": 501}});
        after["socket_latency_histogram"] = json!({"580000": 6});
        assert_eq!([p99(&before, &after), p99(&before, &before)], [Some((Start::Read, 10_000)), None]);
        after["ledger"] = json!({"datagrams": {"socket_received": 100}});
        assert_eq!(p99(&before, &after), Some((Start::Socket, 580_000)));
    }
}
