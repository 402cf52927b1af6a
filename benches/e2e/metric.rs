//! The outcome of one measurement, and the metrics that are computed from it.

use eventstream_harness::row::Better;
use eventstream_support::{Error, Result};
use serde_json::Value;

use super::meter::Usage;

const MIB: f64 = (1 << 20) as f64;

/// Latency percentiles, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Latency {
    pub p50: f64,
    pub p99: f64,
}

impl Latency {
    /// Parses a JSON object of percentiles given in nanoseconds.
    pub fn of_json(value: &Value) -> Option<Self> {
        let micros = |key: &str| Some(value[key].as_f64()? / 1e3);
        Some(Latency { p50: micros("p50")?, p99: micros("p99")? })
    }
}

/// A receiver's counts.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Received {
    pub datagrams: u64,
    /// Events that were fully processed. If the receiver stores them, the number that can be read back.
    pub events: u64,
    /// Time spent in non-idle loop iterations. Only this project's receivers report it.
    pub busy_seconds: Option<f64>,
    pub latency: Option<Latency>,
}

/// The events of a load that were not delivered, by location.
#[derive(Clone, Copy, Debug, Default)]
pub struct Losses {
    /// Events that were due, but not sent. They do not count against the receiver.
    pub sender: u64,
    /// Events that found the veth's queue full.
    pub link: u64,
    /// Events that the kernel dropped at the receiver's socket or ring.
    pub socket: u64,
    pub shed: u64,
}

/// The outcome of one measurement.
#[derive(Clone, Copy, Debug, Default)]
pub struct Round {
    /// Duration of the load. For a flood, it includes the time to process what was queued.
    pub seconds: f64,
    pub is_paced: bool,
    /// Number of datagrams sent. Zero for a TCP load.
    pub sent_datagrams: u64,
    /// Number of events in those datagrams.
    pub sent_events: u64,
    pub received: Received,
    pub usage: Option<Usage>,
    pub losses: Option<Losses>,
    /// The numbers of events sent and stored of a flood that competed with the load.
    pub flood: Option<(u64, u64)>,
    /// For raw frames, the time per datagram of the generator with a receiver that only drops packets.
    pub floor_ns: Option<f64>,
}

impl Round {
    /// Fails if the counts are inconsistent or there is nothing to measure.
    pub fn checked(self) -> Result<Self> {
        let (sent, Received { datagrams, events, .. }) = (self.sent_datagrams, self.received);
        // A flood may displace all events of the load, which is a result and not an error.
        if (events == 0 && self.flood.is_none()) || self.seconds <= 0.0 {
            return Err(Error::failed(format!("no event was received in {:.3} s", self.seconds)));
        }
        if sent > 0 && events > self.sent_events {
            return Err(Error::failed(format!(
                "{events} events were counted, but only {} were sent",
                self.sent_events
            )));
        }
        if datagrams > sent {
            return Err(Error::failed(format!("{datagrams} datagrams were received, but only {sent} were sent")));
        }
        if self.usage.is_some_and(|usage| usage.kernel_seconds == Some(0.0)) {
            return Err(Error::failed("the NAPI thread did not run, so the kernel's receive work was not measured"));
        }
        Ok(self)
    }

    pub fn ns_per_datagram(&self) -> f64 {
        1e9 * self.seconds / self.sent_datagrams as f64
    }

    fn ns_per_event(&self, seconds: f64) -> f64 {
        1e9 * seconds / self.received.events as f64
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Metric {
    pub name: &'static str,
    pub unit: &'static str,
    pub better: Better,
    /// Computes the value, or returns `None` if the metric does not apply.
    pub of: fn(&Round) -> Option<f64>,
}

const fn cost(name: &'static str, unit: &'static str, of: fn(&Round) -> Option<f64>) -> Metric {
    Metric { name, unit, better: Better::Less, of }
}

pub const THROUGHPUT: Metric = Metric {
    name: "throughput",
    unit: "M events/s",
    better: Better::More,
    of: |round| (!round.is_paced).then(|| round.received.events as f64 / round.seconds / 1e6),
};
pub const ACK_RATE: Metric = Metric {
    name: "ack rate",
    unit: "acks/s",
    better: Better::More,
    of: |round| Some(round.received.events as f64 / round.seconds),
};
pub const DELIVERED: Metric = Metric {
    name: "delivered",
    unit: "%",
    better: Better::More,
    of: |round| Some(100.0 * round.received.events as f64 / round.sent_events as f64),
};
pub const STORED: Metric = Metric { name: "stored", ..DELIVERED };
pub const LOST: Metric = cost("lost", "events", |round| Some((round.sent_events - round.received.events) as f64));
/// The locations of loss. A case has a row for each location at which any candidate lost events.
pub const LOSSES: &[Metric] = &[
    cost("not sent", "events", |round| Some(round.losses?.sender as f64)),
    cost("lost in the veth", "events", |round| Some(round.losses?.link as f64)),
    cost("lost at the socket", "events", |round| Some(round.losses?.socket as f64)),
    cost("shed", "events", |round| Some(round.losses?.shed as f64)),
    cost("unaccounted", "events", |round| {
        let Losses { link, socket, shed, .. } = round.losses?;
        Some(round.sent_events.abs_diff(round.received.events + link + socket + shed) as f64)
    }),
];
pub const OFFERED_RATE: Metric =
    Metric { name: "offered rate", of: |round| Some(round.sent_events as f64 / round.seconds / 1e6), ..THROUGHPUT };
pub const STORED_RATE: Metric =
    Metric { name: "stored rate", of: |round| Some(round.received.events as f64 / round.seconds / 1e6), ..THROUGHPUT };
pub const FLOOD_RATE: Metric =
    Metric { name: "flood offered", of: |round| Some(round.flood?.0 as f64 / round.seconds / 1e6), ..THROUGHPUT };
pub const FLOOD_STORED: Metric = Metric {
    name: "flood stored",
    of: |round| round.flood.map(|(sent, stored)| 100.0 * stored as f64 / sent as f64),
    ..DELIVERED
};
pub const CPU: Metric = cost("CPU", "ns/event", |round| Some(round.ns_per_event(round.usage?.seconds())));
pub const RECEIVE_COST: Metric =
    cost("receive cost", "ns/datagram", |round| Some(round.ns_per_datagram() - round.floor_ns?));
/// The same measure, for a receiver that also decodes and stores.
pub const JOB_COST: Metric = Metric { name: "job cost", ..RECEIVE_COST };
pub const KERNEL: Metric =
    cost("kernel receive", "ns/event", |round| Some(round.ns_per_event(round.usage?.kernel_seconds?)));
pub const PROCESS_CPU: Metric =
    cost("process CPU", "% of a core", |round| Some(100.0 * round.usage?.process_seconds / round.seconds));
pub const PROCESS_TIME: Metric =
    cost("process time", "ns/event", |round| Some(round.ns_per_event(round.usage?.process_seconds)));
pub const IDLE_MEMORY: Metric = cost("idle memory", "MiB", |round| Some(round.usage?.idle_bytes as f64 / MIB));
pub const MEMORY: Metric = cost("memory", "MiB", |round| Some(round.usage?.peak_bytes as f64 / MIB));
pub const BUSY: Metric = cost("busy time", "ns/event", |round| Some(round.ns_per_event(round.received.busy_seconds?)));
pub const P50: Metric = cost("p50", "µs", |round| Some(round.received.latency?.p50));
pub const P99: Metric = cost("p99", "µs", |round| Some(round.received.latency?.p99));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_includes_the_process_and_the_kernel() {
        let usage = Usage {
            process_seconds: 1.0,
            kernel_seconds: Some(0.5),
            idle_bytes: 1 << 20,
            peak_bytes: 3 << 20,
            drain_seconds: 0.0,
        };
        let received = Received { datagrams: 1_000, events: 4_000_000, busy_seconds: Some(0.25), latency: None };
        let round = Round {
            seconds: 2.0,
            sent_datagrams: 2_000,
            sent_events: 16_000_000,
            received,
            usage: Some(usage),
            ..Round::default()
        };
        let metrics = [THROUGHPUT, DELIVERED, CPU, KERNEL, PROCESS_CPU, IDLE_MEMORY, MEMORY, BUSY];
        let round = round.checked().unwrap();
        assert_eq!(
            metrics.map(|metric| (metric.of)(&round)),
            [2.0, 25.0, 375.0, 125.0, 50.0, 1.0, 3.0, 62.5].map(Some)
        );
        assert_eq!((THROUGHPUT.of)(&Round { is_paced: true, ..round }), None);
        assert!(Round { received: Received::default(), ..round }.checked().is_err());
        assert!(Round { sent_events: 3_999_999, ..round }.checked().is_err());
        assert!(Round { sent_datagrams: 999, ..round }.checked().is_err());
        assert!(Round { usage: Some(Usage { kernel_seconds: Some(0.0), ..usage }), ..round }.checked().is_err());
    }
}
