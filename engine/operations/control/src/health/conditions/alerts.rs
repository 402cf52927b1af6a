//! Conditions that keep the alerts on summaries from being reported. An active alert is no fault of the engine.

use super::{Condition, PROBLEM, WARNING};

/// Time after which an alert's event should be in the log.
const STORED_WITHIN_S: f64 = 10.0;

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "alert_limit_reached",
        title: "Alert {} cannot start for further keys",
        remedy: "Raise the alert's max_active or its summary's max_keys, or narrow its condition.",
        detect: |all, out| {
            for alert in all.report.alerts.iter().flat_map(|alerts| &alerts.rules) {
                let detail = match (alert.suppressed, alert.may_lack_keys) {
                    (0, false) => continue,
                    (0, true) => "Its summary has exceeded max_keys, and leaves out keys that may match. Until that \
                                  stops, the alert cannot end for them."
                        .to_owned(),
                    (waiting, _) => format!("It is active for {} keys, and {waiting} are waiting.", alert.active),
                };
                out.add(&alert.name, detail);
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "alert_events_delayed",
        title: "The events of alerts are not being stored",
        remedy: "Check the other findings for a fault of the disk or the cluster. The engine retries automatically.",
        detect: |all, out| {
            let late = all.report.alerts.as_ref().filter(|alerts| alerts.unstored_seconds > STORED_WITHIN_S);
            out.add_some(
                late.map(|late| format!("{} have waited up to {:.0} s.", late.unstored_events, late.unstored_seconds)),
            );
        },
        ..PROBLEM
    },
    Condition {
        name: "alerts_unsaved",
        title: "The state of alerts cannot be saved",
        remedy: "Repair the data disk, or free some space. The engine retries automatically.",
        detect: |all, out| {
            let error = all.report.alerts.as_ref().and_then(|alerts| alerts.save_error.as_ref());
            out.add_some(error.map(|error| format!("A restart could repeat or omit their events: {error}.")));
        },
        ..WARNING
    },
];
