//! Conditions of pauses, shutdowns and restarts.

use eventstream_metrics::{EventData, Report, RestartReport};

use super::{Alert, Condition, Level, WARNING};

/// Number of seconds for which a restart's losses are reported.
const RECENT_RESTART_S: f64 = 900.0;

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "paused",
        unready_reason: Some("paused"),
        title: "The engine is paused",
        remedy: "Run `eventstream state set running` to resume.",
        level: Level::INFO,
        alert: Alert::AfterMinutes(15),
        detect: |all, out| {
            out.add_some(
                (all.report.state == "paused").then_some("TCP senders wait, and datagrams wait in the backlog."),
            )
        },
        ..WARNING
    },
    Condition {
        name: "draining",
        unready_reason: Some("draining"),
        title: "The engine is shutting down",
        remedy: "If this takes longer than drain.timeout_ms, check the disk. A second signal ends the wait.",
        alert: Alert::Rules(&["Unreachable"]),
        detect: |all, out| {
            out.add_some((all.report.state == "draining").then_some("Accepted events are being processed."))
        },
        ..WARNING
    },
    Condition {
        name: "reload_failed",
        title: "The last reload failed",
        remedy: "Correct the file, and reload it. Until then, the earlier settings apply, and a restart may fail.",
        detect: |all, out| {
            all.report.reload_error.iter().for_each(|error| _ = out.add("", error).reveals([EventData::Any]));
        },
        ..WARNING
    },
    Condition {
        name: "restart_lost_data",
        title: "The last restart lost data",
        remedy: "See docs/restarts.md#what-carries-over, and run `eventstream doctor`.",
        alert: Alert::Rules(&["RestartLostData"]),
        detect: |all, out| out.add_some(restart_loss(all.report)),
        ..WARNING
    },
    Condition {
        name: "stop_lost_data",
        title: "The previous run lost data when it stopped",
        remedy: "The previous run's log has the cause.",
        alert: Alert::AfterMinutes(1),
        detect: |all, out| out.add_some(recent_restart(all.report).and_then(|restart| restart.stop_losses.as_deref())),
        ..WARNING
    },
    Condition {
        name: "restart_reset_queues",
        title: "The last restart may have lost packets",
        remedy: "To avoid this, set xdp.zero_copy to false. If the driver resets the whole NIC at each restart, as \
                 bnxt_en does, set xdp.mode to generic. A change to or from native XDP resets most NICs once.",
        alert: Alert::AfterMinutes(1),
        detect: |all, out| {
            let restart = recent_restart(all.report).filter(|restart| restart.reset_queues > 0);
            out.add_some(restart.map(uncounted));
        },
        ..WARNING
    },
];

fn recent_restart(report: &Report) -> Option<&RestartReport> {
    report.restart.as_ref().filter(|_| report.seconds < RECENT_RESTART_S)
}

fn uncounted(restart: &RestartReport) -> String {
    format!("Not counted: {}.", restart.unknown_losses.join("; "))
}

fn restart_loss(report: &Report) -> Option<String> {
    let restart = recent_restart(report)?;
    match (restart.previous_run_lost_events, report.ledger.datagrams.socket_restart_dropped) {
        _ if restart.is_after_crash => Some(format!("The previous run crashed. {}", uncounted(restart))),
        (0, 0) => (restart.interrupted_connections > 0 || restart.has_unsaved_handlers || restart.has_other_directory)
            .then(|| uncounted(restart)),
        (0, dropped) => Some(format!("{dropped} datagrams were dropped between the previous run and this one.")),
        (lost, _) => Some(format!("The previous run lost {lost} events while it handed over.")),
    }
}
