//! Records the latency of received datagrams.

use std::time::Duration;

use hdrhistogram::Histogram;

use super::Latency;
use super::walk::sent_time;

/// Upper bound of the histogram. One minute is longer than any measurement.
const LATENCY_MAX_NS: u64 = 60_000_000_000;
/// Histogram precision, in significant digits.
const DIGITS: u8 = 3;

/// Histogram of the time from a datagram's send timestamp to its arrival.
#[derive(Debug)]
pub struct LatencyHistogram(Histogram<u64>);

impl LatencyHistogram {
    pub fn new() -> Result<Self, String> {
        Histogram::new_with_max(LATENCY_MAX_NS, DIGITS).map(Self).map_err(|error| error.to_string())
    }

    /// Records the latency of a datagram received at `now`, as returned by
    /// [`unix_now`](eventstream_core::clock::unix_now). Ignores timestamps in the future.
    #[inline]
    pub fn record(&mut self, datagram: &[u8], now: u64) {
        if let Some(waited) = sent_time(datagram).and_then(|sent| now.checked_sub(sent)) {
            self.0.saturating_record(waited);
        }
    }

    /// Records a duration.
    pub fn note(&mut self, took: Duration) {
        self.0.saturating_record(took.as_nanos() as u64);
    }

    pub fn latency(&self) -> Latency {
        let at = |share| self.0.value_at_quantile(share);
        Latency { count: self.0.len(), p50: at(0.5), p99: at(0.99), p999: at(0.999), max: self.0.max() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_those_of_the_recorded_values() {
        let mut latencies = LatencyHistogram::new().unwrap();
        (1..=1_000).for_each(|value| latencies.0.saturating_record(value * 1_000));
        let latency = latencies.latency();
        assert_eq!(latency.count, 1_000);
        for (found, expected) in [(latency.p50, 500_000), (latency.p99, 990_000), (latency.max, 1_000_000)] {
            assert!(found.abs_diff(expected) <= expected / 500, "{latency:?}");
        }
    }
}
