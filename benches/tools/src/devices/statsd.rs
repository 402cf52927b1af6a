//! statsd from applications. Of every 20 series, 10 are counters, 5 timers, 4 gauges and 1 is a set.

use super::{DATAGRAM_BYTES_MAX, Random, Totals, decimal};

/// Settings of the statsd traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Statsd {
    /// Number of different names.
    pub series: u32,
    /// Number of lines in a datagram. It is reduced to the number that always fits, which is 37 by default.
    pub lines: u32,
    /// Whether lines have DogStatsD tags. They follow from the name, so they do not add series.
    pub has_tags: bool,
}

impl Default for Statsd {
    fn default() -> Self {
        Self { series: 10_000, lines: 1, has_tags: false }
    }
}

const SERVICES: [&str; 7] = ["checkout", "catalog", "search", "payments", "accounts", "images", "shipping"];
const TAGS: [&str; 2] = ["|#env:prod,zone:fra1", "|#env:prod,zone:ams2"];
#[rustfmt::skip]
const METRICS: [(&str, &str); 20] = [
    ("http.requests", "c"), ("http.latency", "ms"), ("cache.hits", "c"), ("queue.depth", "g"), ("db.queries", "c"),
    ("db.latency", "ms"), ("cache.misses", "c"), ("pool.active", "g"), ("jobs.done", "c"), ("jobs.duration", "ms"),
    ("http.errors", "c"), ("users.active", "s"), ("rpc.calls", "c"), ("rpc.latency", "ms"), ("rpc.retries", "c"),
    ("heap.used_mb", "g"), ("logins", "c"), ("gc.pause", "ms"), ("mail.sent", "c"), ("threads", "g"),
];

impl Statsd {
    pub(super) fn values_per_datagram(&self) -> usize {
        let pod_digits = (self.series as usize / (METRICS.len() * SERVICES.len())).max(10).ilog10() as usize + 1;
        let longest = "checkout.pod.jobs.duration:999.99|ms\n".len() + pod_digits;
        let tag_bytes = if self.has_tags { TAGS[0].len() } else { 0 };
        (self.lines as usize).clamp(1, DATAGRAM_BYTES_MAX / (longest + tag_bytes))
    }

    pub(super) fn write(&self, out: &mut Vec<u8>, random: &mut Random) -> Totals {
        let mut totals = Totals::default();
        for _ in 0..self.values_per_datagram() {
            let series = random.skewed(self.series) as usize;
            let ((metric, kind), process) = (METRICS[series % METRICS.len()], series / METRICS.len());
            out.extend(SERVICES[process % SERVICES.len()].as_bytes());
            out.extend(b".pod");
            decimal(out, (process / SERVICES.len()) as u64, 2);
            out.push(b'.');
            out.extend(metric.as_bytes());
            out.push(b':');
            let value = u64::from(match kind {
                "c" => 1 + random.zipf(8),
                "ms" => 2 + random.below(20) + random.zipf(500),
                "g" => 100 + random.below(400),
                _ => random.skewed(5_000),
            });
            decimal(out, value, 1);
            if kind == "ms" {
                out.push(b'.');
                decimal(out, random.below(100).into(), 2);
            }
            out.push(b'|');
            out.extend(kind.as_bytes());
            if self.has_tags {
                out.extend(TAGS[process % TAGS.len()].as_bytes());
            }
            out.push(b'\n');
            totals.records += 1;
            totals.counter_sum += if kind == "c" { value } else { 0 };
        }
        out.pop();
        totals
    }
}
