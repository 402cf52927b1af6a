//! Totals computed from an engine's JSON report, for comparison with the traffic sent.

use serde_json::Value;

/// A snapshot of the ledger's counters, summed over queues and reasons.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Totals {
    pub program_runs: u64,
    pub refused: u64,
    pub socket_received: u64,
    pub socket_dropped: u64,
    pub truncated: u64,
    /// Datagrams from sources that are not allowed or exceed their rate limit.
    pub source_refused: u64,
    pub rx_dropped: u64,
    pub rx_ring_full: u64,
    pub redirect_failed: u64,
    pub parsed: u64,
    pub malformed: u64,
    pub accepted: u64,
    pub processed: u64,
    pub duplicate: u64,
    pub dead_lettered: u64,
    pub lost: u64,
    pub in_flight: u64,
    pub bits: f64,
    /// Total run time of all runners. `busy_ns` is the part spent in duty cycles that did work.
    pub elapsed_ns: u64,
    pub busy_ns: u64,
}

/// Sums all numbers in a JSON value, such as counters by reason, class or queue.
fn sum(value: &Value) -> u64 {
    match value {
        Value::Number(number) => number.as_u64().unwrap_or(0),
        Value::Object(map) => map.values().map(sum).sum(),
        Value::Array(list) => list.iter().map(sum).sum(),
        _ => 0,
    }
}

impl Totals {
    pub fn of(report: &Value) -> Self {
        let ledger = &report["ledger"];
        let datagrams = &ledger["datagrams"];
        let kernel = &datagrams["kernel"];
        let events = &ledger["events"];
        let runners = |key: &str| {
            let runners = report["runners"].as_array();
            runners.map_or(0, |runners| runners.iter().map(|runner| sum(&runner[key])).sum())
        };
        Totals {
            program_runs: sum(&datagrams["program_runs"]),
            refused: sum(&datagrams["refused"]),
            socket_received: sum(&datagrams["socket_received"]),
            socket_dropped: sum(&datagrams["socket_dropped"]),
            truncated: sum(&datagrams["truncated"]),
            source_refused: ["source_refused", "source_over_rate", "socket_source_refused", "socket_source_over_rate"]
                .iter()
                .map(|key| sum(&datagrams[*key]))
                .sum(),
            rx_dropped: sum(&kernel["rx_dropped"]),
            rx_ring_full: sum(&kernel["rx_ring_full"]),
            redirect_failed: sum(&kernel["redirect_failed"]),
            parsed: sum(&datagrams["parsed"]),
            malformed: sum(&datagrams["malformed"]),
            accepted: sum(&events["accepted"]),
            processed: sum(&events["processed"]),
            duplicate: sum(&events["duplicate"]),
            dead_lettered: sum(&events["dead_lettered"]),
            lost: sum(&events["lost"]),
            in_flight: sum(&events["in_flight"]),
            // The engine reports rates as averages since startup.
            bits: report["rates"]["bits_per_s"].as_f64().unwrap_or(0.0) * report["seconds"].as_f64().unwrap_or(0.0),
            elapsed_ns: runners("elapsed_ns"),
            busy_ns: runners("busy_ns"),
        }
    }

    pub fn since(&self, earlier: &Totals) -> Totals {
        let less = |now: u64, before: u64| now.saturating_sub(before);
        Totals {
            program_runs: less(self.program_runs, earlier.program_runs),
            refused: less(self.refused, earlier.refused),
            socket_received: less(self.socket_received, earlier.socket_received),
            socket_dropped: less(self.socket_dropped, earlier.socket_dropped),
            truncated: less(self.truncated, earlier.truncated),
            source_refused: less(self.source_refused, earlier.source_refused),
            rx_dropped: less(self.rx_dropped, earlier.rx_dropped),
            rx_ring_full: less(self.rx_ring_full, earlier.rx_ring_full),
            redirect_failed: less(self.redirect_failed, earlier.redirect_failed),
            parsed: less(self.parsed, earlier.parsed),
            malformed: less(self.malformed, earlier.malformed),
            accepted: less(self.accepted, earlier.accepted),
            processed: less(self.processed, earlier.processed),
            duplicate: less(self.duplicate, earlier.duplicate),
            dead_lettered: less(self.dead_lettered, earlier.dead_lettered),
            lost: less(self.lost, earlier.lost),
            // This is a gauge, so keep the current value.
            in_flight: self.in_flight,
            bits: (self.bits - earlier.bits).max(0.0),
            elapsed_ns: less(self.elapsed_ns, earlier.elapsed_ns),
            busy_ns: less(self.busy_ns, earlier.busy_ns),
        }
    }

    /// Returns whether the counters are equal. Ignores run times and rates, which change even when the engine is idle.
    pub fn counts_as(&self, other: &Totals) -> bool {
        let counts = |totals: &Totals| Totals { bits: 0.0, elapsed_ns: 0, busy_ns: 0, ..*totals };
        counts(self) == counts(other)
    }

    /// Returns the fraction of time that the runners were busy.
    pub fn busy_share(&self) -> f64 {
        self.busy_ns as f64 / self.elapsed_ns.max(1) as f64
    }

    /// Returns the busy time per accepted event, in nanoseconds.
    pub fn busy_ns_per_event(&self) -> f64 {
        self.busy_ns as f64 / self.accepted.max(1) as f64
    }

    /// Returns the number of datagrams that the XDP program failed to redirect to a socket.
    pub fn redirects_failed(&self) -> u64 {
        self.rx_dropped + self.rx_ring_full + self.redirect_failed
    }

    /// Returns the numbers of datagrams that were neither parsed nor counted as malformed, by cause.
    pub fn lost_datagrams(&self) -> [(&'static str, u64); 7] {
        [
            ("rx_dropped", self.rx_dropped),
            ("rx_ring_full", self.rx_ring_full),
            ("redirect_failed", self.redirect_failed),
            ("refused", self.refused),
            ("socket_dropped", self.socket_dropped),
            ("truncated", self.truncated),
            ("source_refused", self.source_refused),
        ]
    }
}

pub fn is_balanced(report: &Value) -> bool {
    report["ledger"]["balanced"] == Value::Bool(true)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ledger(parsed: u64, accepted: u64, rx_dropped: u64, bits_per_s: f64, seconds: f64) -> Value {
        json!({
            "seconds": seconds,
            "rates": {"bits_per_s": bits_per_s},
            "runners": [{"elapsed_ns": parsed * 10, "busy_ns": parsed * 4}, {"elapsed_ns": parsed * 10, "busy_ns": parsed}],
            "ledger": {
                "balanced": true,
                "datagrams": {
                    "program_runs": parsed + rx_dropped, "parsed": parsed, "malformed": {"trailing": 1, "empty": 2},
                    "kernel": {"rx_dropped": rx_dropped, "fill_ring_empty": rx_dropped},
                },
                "events": {
                    "accepted": accepted, "processed": {"realtime": 2, "transactional": 3, "batch": 5},
                    "dead_lettered": {"link_full": 4}, "lost": {}, "duplicate": 6, "in_flight": 0,
                },
            },
        })
    }

    #[test]
    fn counters_by_reason_and_class_are_summed_and_explanations_left_out() {
        let totals = Totals::of(&ledger(100, 20, 7, 1000.0, 2.0));
        assert_eq!((totals.malformed, totals.processed, totals.dead_lettered), (3, 10, 4));
        assert_eq!(totals.lost_datagrams().iter().map(|(_, count)| count).sum::<u64>(), 7);
        assert_eq!(totals.bits, 2000.0);
        assert_eq!(Totals::of(&Value::Null), Totals::default());
    }

    #[test]
    fn a_phase_is_the_difference_of_two_moments() {
        let before = Totals::of(&ledger(100, 20, 7, 1000.0, 2.0));
        let after = Totals::of(&ledger(350, 90, 9, 2000.0, 4.0));
        let phase = after.since(&before);
        assert_eq!((phase.parsed, phase.accepted, phase.rx_dropped, phase.processed), (250, 70, 2, 0));
        assert_eq!(phase.bits, 6000.0);
        assert_eq!((phase.elapsed_ns, phase.busy_ns), (5000, 1250));
        assert_eq!((phase.busy_share(), phase.busy_ns_per_event()), (0.25, 1250.0 / 70.0));
    }

    #[test]
    fn run_time_is_ignored_when_comparing_counts() {
        let totals = Totals { parsed: 5, elapsed_ns: 100, busy_ns: 10, bits: 8.0, ..Totals::default() };
        assert!(totals.counts_as(&Totals { elapsed_ns: 200, busy_ns: 11, bits: 8.1, ..totals }));
        assert!(!totals.counts_as(&Totals { parsed: 6, ..totals }));
    }
}
