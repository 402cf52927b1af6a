//! The metrics of restarts and takeovers.

use super::table::{Metric, counter, gauge};

pub(super) const METRICS: &[Metric] = &[
    gauge("restart_gap_seconds", "Time for which no engine read the inherited sockets.").samples(&[], |all, out| {
        let gap = all.report.restart.as_ref().and_then(|restart| restart.gap_seconds);
        gap.into_iter().for_each(|seconds| out.add(&[], format_args!("{seconds:.6}")));
    }),
    gauge("restart_interrupted_connections", "TCP senders without acks that the restart cut off.")
        .value(|report| report.restart.as_ref().map_or(0, |restart| restart.interrupted_connections)),
    gauge("restart_reset_queues", "NIC queues that the restart reset, with an unknown loss.")
        .value(|report| report.restart.as_ref().map_or(0, |restart| restart.reset_queues)),
    gauge("restart_after_crash", "1 if the previous run crashed, so that its losses are unknown.")
        .value(|report| u64::from(report.restart.as_ref().is_some_and(|restart| restart.is_after_crash))),
    gauge("restart_lost_events", "Events that the previous run lost while it handed over.")
        .value(|report| report.restart.as_ref().map_or(0, |restart| restart.previous_run_lost_events)),
    gauge("restart_unsaved_handlers", "1 if a previous handler did not save its state in time.")
        .value(|report| u64::from(report.restart.as_ref().is_some_and(|restart| restart.has_unsaved_handlers))),
    counter(
        "datagrams_socket_restart_dropped",
        "Datagrams lost between the previous run and this one. Included in `datagrams_socket_dropped`.",
    )
    .value(|report| report.ledger.datagrams.socket_restart_dropped),
    counter("takeovers_failed", "Takeovers in which the successor failed, and this process continued.")
        .value(|report| report.failed_takeovers),
];
