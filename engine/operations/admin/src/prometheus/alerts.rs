//! The metrics of the alerts on summaries.

use eventstream_metrics::AlertCounts;

use super::summaries::valid_names;
use super::table::{Metric, counter, gauge};
use super::{Readings, Samples};

/// The labels that this page, Prometheus or the shipped rule set. A key field with such a name is renamed.
const RESERVED_LABELS: [&str; 7] = ["alert", "alert_id", "alertname", "alertstate", "instance", "job", "severity"];

pub(super) const METRICS: &[Metric] = &[
    gauge("alerts_active", "Keys for which an alert on a summary is active.")
        .samples(&["alert"], |all, out| each(all, out, |alert| alert.active)),
    gauge("alert_firing", "1 for each active alert. Its key fields are further labels.")
        .samples(&["alert", "alert_id"], firing),
    gauge("alerts_suppressed", "Keys for which an alert cannot start, because of a limit.")
        .samples(&["alert"], |all, out| each(all, out, |alert| alert.suppressed)),
    counter("alerts_started", "Times that an alert has started for a key.")
        .samples(&["alert"], |all, out| each(all, out, |alert| alert.started)),
    counter("alerts_ended", "Times that an alert has ended for a key.")
        .samples(&["alert"], |all, out| each(all, out, |alert| alert.ended)),
    gauge("alert_events_unstored", "Events of alerts that are not in the event log yet.")
        .optional(|report| Some(report.alerts.as_ref()?.unstored_events)),
];

fn firing(all: &Readings<'_>, out: &mut Samples<'_>) {
    for alert in &all.alerts {
        let names = valid_names(alert.key.iter().map(|(name, _)| &**name), &RESERVED_LABELS);
        let keys = names.iter().zip(&alert.key).filter_map(|(name, (_, text))| Some((&**name, text.as_deref()?)));
        out.family.sample([("alert", &*alert.name), ("alert_id", &*alert.id)].into_iter().chain(keys), 1);
    }
}

fn each(all: &Readings<'_>, out: &mut Samples<'_>, count: fn(&AlertCounts) -> u64) {
    all.report.alerts.iter().flat_map(|alerts| &alerts.rules).for_each(|alert| out.add(&[&alert.name], count(alert)));
}
