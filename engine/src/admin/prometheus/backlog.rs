//! The metrics of the backlog.

use super::table::{Metric, counter, gauge};

pub(super) const METRICS: &[Metric] = &[
    gauge("backlog_events", &[], "Datagram events that are waiting in memory for their workers.", |all, out| {
        out.add(&[], all.report.backlog.events);
    }),
    gauge("backlog_bytes", &[], "Memory that the waiting events use.", |all, out| {
        out.add(&[], all.report.backlog.bytes);
    }),
    gauge("backlog_capacity_bytes", &[], "Memory that the backlog may use.", |all, out| {
        out.add(&[], all.report.backlog.capacity_bytes);
    }),
    gauge("backlog_age_seconds", &[], "Time for which the oldest event in the backlog has waited.", |all, out| {
        out.add(&[], all.report.backlog.age_ns as f64 / 1e9);
    }),
    counter(
        "uncertain_duplicates",
        &[],
        "Duplicates that followed a backlog older than `dedup.window_ms`, and so may have been reused ids.",
        |all, out| out.add(&[], all.report.backlog.uncertain_duplicates),
    ),
];
