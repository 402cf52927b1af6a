//! Judges one run of pktgen from the engine's reports before, during and after it.
//!
//! A run is lossless only if pktgen's sequence numbers prove it. Its rate counts the events that were handled, by the
//! engine's clock, so neither a queue nor a sender that misses its rate can inflate it.

use std::fmt;

use eventstream_support::totals::Totals;
use serde_json::Value;

use super::{list, number};
use crate::run::latency::{Latency, Start};
use crate::run::report::grouped;

/// Minimum time over which a rate is measured. The script sends for 10 s, so a shorter run may have broken the link.
const SECONDS_MIN: f64 = 9.0;
/// The engine is behind if this much traffic is queued for half of a run. In 10 s, an excess of 1 % causes that.
const QUEUED_SECONDS_MAX: f64 = 0.05;
/// gve updates this counter every 20 s, so its growth may belong to an earlier run. Sequence gaps show that loss.
const LATE_COUNTER: &str = "rx_no_buffers_posted";

/// The engine's progress at one moment.
#[derive(Clone, Copy)]
pub struct Sample {
    pub seconds: f64,
    processed: u64,
    /// Packets in the AF_XDP rings and in the pipeline.
    queued: u64,
}

impl Sample {
    pub fn of(status: &Value) -> Self {
        let (totals, datagrams) = (Totals::of(status), &status["ledger"]["datagrams"]);
        let removed = number(&datagrams["consumed"]) + totals.redirects_failed();
        Self {
            seconds: status["seconds"].as_f64().unwrap_or(0.0),
            processed: totals.processed,
            queued: number(&datagrams["steered"]).saturating_sub(removed) + totals.in_flight,
        }
    }
}

#[derive(Debug, PartialEq)]
pub enum Outcome {
    Lossless,
    /// The number of packets lost at each location.
    Lost(Vec<(String, u64)>),
    /// Nothing was lost, but only because queues held the excess.
    Queued,
    /// No loss was counted, but the run proves nothing, for the given reason.
    Unknown(String),
}

#[derive(Debug)]
pub struct Trial {
    pub received: u64,
    /// The sender's rate, as far as the arrivals and the known losses show it.
    pub offered_per_s: Option<u64>,
    pub handled_per_s: Option<u64>,
    pub outcome: Outcome,
    /// The percentiles, and the span that they cover.
    pub latency: String,
    /// The size of the packets, and the agents that received them.
    pub traffic: String,
    /// The busiest thread, and any limit of a cloud instance that the run exceeded.
    pub limits: String,
}

impl Trial {
    /// `is_settled` is false if the run, or the engine's work on it, was still in progress at `after`.
    pub fn between(before: &Value, after: &Value, samples: &[Sample], is_settled: bool) -> Self {
        let (start, end) = (Totals::of(before), Totals::of(after));
        let totals = end.since(&start);
        // The intervals in which the run starts and stops are partly idle.
        let is_inside = |sample: &&Sample| start.processed < sample.processed && sample.processed < end.processed;
        let inside: Vec<&Sample> = samples.iter().filter(is_inside).collect();
        let rate = inside.first().zip(inside.last()).and_then(|(first, last)| {
            let seconds = last.seconds - first.seconds;
            // Working off an initial queue is faster than the sender was.
            let count = last.processed.saturating_sub(first.processed + first.queued.saturating_sub(last.queued));
            (seconds >= SECONDS_MIN).then(|| count as f64 / seconds)
        });
        let is_behind = |rate: f64| {
            2 * inside.iter().filter(|sample| sample.queued as f64 > rate * QUEUED_SECONDS_MAX).count() > inside.len()
        };
        let (losses, run) = (losses(before, after, &totals, is_settled), &after["pktgen"]);
        let sent =
            totals.accepted + losses.iter().map(|(_, count)| count).sum::<u64>() - totals.dead_lettered - totals.lost;
        let is_alone = !is_settled || run["received"] == totals.accepted;
        // A flood can delay the samples, so the engine times the run itself.
        let seconds = Some(number(&run["duration_ns"]) as f64 / 1e9).filter(|seconds| is_alone && *seconds >= 1.0);
        let unknown = |reason: &str| Outcome::Unknown(reason.to_owned());
        let outcome = match rate {
            _ if !losses.is_empty() => Outcome::Lost(losses),
            _ if !is_settled => unknown("the run was still in progress; stop pktgen first"),
            _ if !is_alone => unknown("other traffic arrived, or pktgen restarted without a pause of 5 s"),
            _ if run["missing"] != 0 => unknown(run["unknown_reason"].as_str().unwrap_or("packets are missing")),
            None => {
                unknown("the run was too short: the link failed, the engine reported too rarely, or it was under 10 s")
            }
            Some(rate) if is_behind(rate) => Outcome::Queued,
            Some(_) => Outcome::Lossless,
        };
        Self {
            received: totals.accepted,
            offered_per_s: seconds.map(|seconds| three_digits(sent as f64 / seconds)),
            handled_per_s: rate.filter(|_| is_alone).map(three_digits),
            outcome,
            latency: latency(before, after),
            traffic: traffic(before, after, &totals),
            limits: limits(before, after, seconds),
        }
    }

    pub fn is_lossless(&self) -> bool {
        self.outcome == Outcome::Lossless
    }
}

fn limits(before: &Value, after: &Value, seconds: Option<f64>) -> String {
    let busiest = || {
        let threads = list(&after["runners"]).enumerate().map(|(index, runner)| {
            let busy_ns = number(&runner["busy_ns"]).saturating_sub(number(&before["runners"][index]["busy_ns"]));
            (busy_ns, runner["name"].as_str())
        });
        let (busy_ns, name) = threads.max()?;
        // A saturated thread also works after the run's last packet.
        Some(format!("{} at {:.0} %", name?, (busy_ns as f64 / 1e7 / seconds?).min(100.0)))
    };
    let mut text = format!("busiest thread {}", busiest().unwrap_or("unknown".into()));
    for name in ["pps_allowance_exceeded", "bw_in_allowance_exceeded", "conntrack_allowance_exceeded"] {
        let count =
            |status: &Value| list(&status["nic_drops"]).map(|drops| number(&drops["counters"][name])).sum::<u64>();
        if let added @ 1.. = count(after).saturating_sub(count(before)) {
            text += &format!("; EC2 delayed or dropped {} ({name})", grouped(added as i64));
        }
    }
    text
}

/// Rounds a rate to the precision that sampling supports.
fn three_digits(rate: f64) -> u64 {
    let unit = 10_u64.pow((rate as u64).max(100).ilog10() - 2);
    (rate / unit as f64).round() as u64 * unit
}

fn losses(before: &Value, after: &Value, totals: &Totals, is_settled: bool) -> Vec<(String, u64)> {
    let added = |count: &dyn Fn(&Value) -> u64| count(after).saturating_sub(count(before));
    let in_nic = |key: &str| added(&|status| list(&status["nic_drops"]).map(|drops| number(&drops[key])).sum());
    let is_late = list(&after["nic_drops"]).any(|drops| drops["counters"].get(LATE_COUNTER).is_some());
    let missed = if is_late { 0 } else { in_nic("missed") };
    let mut losses = vec![("in the NIC (of all its traffic)".to_owned(), missed)];
    losses.extend(totals.lost_datagrams().map(|(counter, count)| (format!("on receipt ({counter})"), count)));
    let counted = losses.iter().map(|(_, count)| count).sum();
    let uncounted = added(&|status| number(&status["pktgen"]["missing_total"])).saturating_sub(counted);
    let location = match in_nic("fill_ring_empty") {
        _ if !is_settled => "at an unknown location (the run was still in progress)",
        0 => "in the sender, network or NIC (sequence gaps)",
        _ => "in the sender, network or NIC (sequence gaps; the fill ring ran empty)",
    };
    losses.insert(0, (location.to_owned(), uncounted));
    losses.push(("in the pipeline (shed or dead-lettered)".to_owned(), totals.dead_lettered + totals.lost));
    losses.retain(|(_, count)| *count > 0);
    losses
}

fn latency(before: &Value, after: &Value) -> String {
    let Some(Latency { start, p50_ns, p99_ns, p999_ns }) = Latency::between(before, after) else {
        return "no samples".into();
    };
    let span = match start {
        Start::Xdp => "from XDP",
        Start::Socket => "from the socket's timestamp",
        Start::Read => "without the wait in the rx ring",
    };
    let has_copies = number(&after["frames"]["copied_out"]) > number(&before["frames"]["copied_out"]);
    let omitted = if has_copies && start != Start::Read { ", without events that overflowed a queue" } else { "" };
    let [p50, p99, p999] = [p50_ns, p99_ns, p999_ns].map(|ns| ns as f64 / 1e3);
    format!("p50 {p50:.1} µs, p99 {p99:.1} µs, p99.9 {p999:.1} µs {span}{omitted}")
}

fn traffic(before: &Value, after: &Value, totals: &Totals) -> String {
    let agents = list(&after["ingest"]).enumerate().filter_map(|(index, agent)| {
        let count = number(&agent["datagrams"]).saturating_sub(number(&before["ingest"][index]["datagrams"]));
        let percent = 100.0 * count as f64 / totals.accepted as f64;
        agent["agent"].as_str().filter(|_| count > 0).map(|name| format!("{name} {percent:.0} %"))
    });
    let bytes = totals.bits / 8.0 / totals.accepted as f64;
    format!("{bytes:.0} bytes of UDP payload; {}", Vec::from_iter(agents).join(", "))
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lossless => write!(f, "no loss"),
            Self::Lost(losses) => {
                let parts = losses.iter().map(|(location, count)| format!("{} {location}", grouped(*count as i64)));
                write!(f, "lost {}", Vec::from_iter(parts).join(", "))
            }
            Self::Queued => write!(f, "not sustained: queues held the excess"),
            Self::Unknown(reason) => write!(f, "inconclusive: {reason}"),
        }
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = self.handled_per_s.map(|rate| format!(", handled {}/s", grouped(rate as i64)));
        self.offered_per_s.iter().try_for_each(|rate| write!(f, "offered {}/s, ", grouped(*rate as i64)))?;
        write!(f, "received {}{}, {}", grouped(self.received as i64), rate.unwrap_or_default(), self.outcome)
    }
}
