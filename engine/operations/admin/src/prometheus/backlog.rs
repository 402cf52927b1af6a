//! The metrics of the backlog.

use super::table::{Metric, gauge};

pub(super) const METRICS: &[Metric] = &[
    gauge("backlog_events", "Datagram events that are waiting in memory for their workers.")
        .value(|report| report.backlog.events),
    gauge("backlog_bytes", "Memory that the waiting events use.").value(|report| report.backlog.bytes),
    gauge("backlog_capacity_bytes", "Memory that the backlog may use.").value(|report| report.backlog.capacity_bytes),
    gauge("backlog_age_seconds", "Time for which the oldest event in the backlog has waited.")
        .samples(&[], |all, out| out.add(&[], all.report.backlog.age_ns as f64 / 1e9)),
    gauge(
        "backlog_distorts_dedup",
        "1 if events have recently waited for over half of `dedup.window_ms`, which makes deduplication inexact.",
    )
    .value(|report| u64::from(report.backlog.distorts_dedup)),
];
