//! Conditions of subscribers, durable subscriptions, consumer groups and bridges.

use std::collections::BTreeMap;

use eventstream_metrics::{BridgeReport, EventData, Subscriptions};

use super::{Alert, Condition, Evidence, PROBLEM, WARNING, at_least_one};
use crate::health::bridges::is_failing;
use crate::health::overview::Consumer;

/// Number of seconds without progress, beyond its `hold_ms`, after which a consumer with events in flight is stalled.
const STALLED_S: f64 = 5.0;
/// The same for a bridge, also after a failure. It waits 5 seconds for a broker before it reports the actual cause.
const BRIDGE_STALLED_S: f64 = 8.0;

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "moved_topics_unread",
        title: "A consumer misses moved topics: {}",
        remedy: "Subscribe without `stream`. If another consumer reads those streams, delete and recreate this one.",
        alert: Alert::Rules(&["MovedTopicsUnread"]),
        detect: |all, out| {
            for (consumer, name, lag) in lagging(all).filter(|(one, ..)| !one.unread_streams.is_empty()) {
                let streams = consumer.unread_streams.join(", ");
                out.add(&name, format!("It does not read the streams {streams}; {lag} events are waiting."));
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "broadcast_file_missing",
        title: "A broadcast buffer has no file",
        remedy: "Make sure that its file system has space, and that nothing deletes its files. Then restart the engine.",
        detect: |all, out| {
            for path in &all.report.missing_broadcast_files {
                out.add(path, format!("{path} was deleted or could not be created, so no reader can open it."));
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "consumer_absent",
        title: "No consumer is connected: {}",
        remedy: "Start the consumer, or remove the subscription with `eventstream subscriptions delete`.",
        alert: Alert::Rules(&["ConsumerLags"]),
        detect: |all, out| {
            let is_bridge = |one: &Consumer| {
                all.report.bridges.iter().any(|bridge| bridge.name == one.name || bridge.groups.contains(&one.name))
            };
            for (_, name, lag) in
                lagging(all).filter(|(one, ..)| one.members == 0 && !is_bridge(one) && one.unread_streams.is_empty())
            {
                out.add(&name, format!("{lag} events are waiting."));
            }
        },
        ..WARNING
    },
    Condition {
        name: "consumer_stalled",
        title: "A consumer is stalled: {}",
        remedy: "Check the client: it has received events but is not acknowledging them.",
        detect: |all, out| {
            for (consumer, name, lag) in lagging(all) {
                let &Consumer { members, late_members, in_flight, stands_for_s, hold_s, .. } = consumer;
                let bridges = || all.report.bridges.iter().filter(|bridge| bridge.groups.contains(&consumer.name));
                let is_bridge = bridges().next().is_some();
                let limit_s = hold_s + if is_bridge { BRIDGE_STALLED_S } else { STALLED_S };
                let is_stalled = members > 0 && (late_members > 0 || (in_flight > 0 && stands_for_s >= limit_s));
                let has_failed = consumer.since_bridge_failure_s.is_some_and(|since_s| since_s < BRIDGE_STALLED_S);
                if is_stalled && !has_failed && !bridges().any(is_failing) {
                    let late = format!("{} of {members} clients are not acknowledging events", late_members.max(1));
                    out.add(&name, format!("{late}; {lag} events are waiting, and {in_flight} are in flight."));
                }
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "bridge_failing",
        title: "A bridge is not delivering: {}",
        remedy: "Correct the error, which the gateway also logs. Events wait for as long as retention allows.",
        detect: |all, out| {
            for bridge in all.report.bridges.iter().filter(|bridge| is_failing(bridge)) {
                match &bridge.last_error {
                    Some(error) => _ = out.add(&bridge.name, error).reveals([EventData::Any]),
                    None => _ = out.add(&bridge.name, "It is not connected; see the gateway's log."),
                }
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "bridge_events_expired",
        title: "Events expired before a bridge delivered them: {}",
        remedy: "Increase the stream's retention, so that it outlasts the target's outages.",
        alert: Alert::AfterMinutes(1),
        detect: |all, out| {
            for (name, BridgeReport { recently_missed, .. }) in bridges(all, |it| it.recently_missed > 0) {
                out.add(name, format!("It has missed up to {recently_missed} events; that includes other topics."));
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "bridge_events_excluded",
        title: "A bridge's new filter skipped undelivered events: {}",
        remedy: "If the target lacks them, pass the logged stream, old filter and offset to `eventstream log export`.",
        alert: Alert::AfterMinutes(1),
        detect: |all, out| {
            for (name, BridgeReport { recently_excluded, .. }) in bridges(all, |it| it.recently_excluded > 0) {
                let count = format!(
                    "{recently_excluded} waiting events matched only the old filter, which its user may not read"
                );
                out.add(name, count + ", counted before `where`. They stay in the log.");
            }
        },
        ..WARNING
    },
    Condition {
        name: "bridge_events_emptied",
        title: "A bridge's shape leaves nothing of some events: {}",
        remedy: "The gateway's log names one. Keep a field that it has, add `{message|payload}`, or exclude such \
                 events with `where`. The originals stay in the event log.",
        detect: |all, out| {
            for (name, BridgeReport { recently_emptied, .. }) in bridges(all, |it| it.recently_emptied > 0) {
                out.add(name, format!("{recently_emptied} recent events had none of the fields that the shape uses."));
            }
        },
        ..WARNING
    },
    Condition {
        name: "gateway_displaced",
        title: "A separate gateway also has this bridge: {}",
        remedy: "Stop that gateway, or give its bridge another `group`.",
        detect: |all, out| {
            for name in bridges(all, |it| it.has_rival).keys() {
                out.add(name, "The bridge in the engine's file gets all events, and the separate gateway none.");
            }
        },
        ..WARNING
    },
    Condition {
        name: "bridge_points_overwritten",
        title: "Several gateways may overwrite each other's points: {}",
        remedy: "Run the bridge in one gateway. In a cluster, replicate its topics, or use a separate gateway.",
        detect: |all, out| {
            for name in bridges(all, |it| it.may_overwrite).keys() {
                out.add(name, "Each gateway adds up only its own rows, and Graphite keeps the last total.");
            }
        },
        ..WARNING
    },
    Condition {
        name: "field_never_seen",
        title: "A condition tests a field that no event has had: {}",
        remedy: "Check the name and the input's `decode`. `eventstream decode` shows the fields of a message.",
        detect: |all, out| {
            let mut add = |kind: &str, name: &str, fields: &[String], data| {
                let detail = format!("Every test of `{}` has been false.", fields.join("`, `"));
                out.add(&format!("{kind} {name}"), detail).reveals([data]);
            };
            for one in all.report.bridges.iter().filter(|one| !one.unseen_fields.is_empty()) {
                add("bridge", &one.name, &one.unseen_fields, EventData::Any);
            }
            for one in all.overview.consumers.iter().filter(|one| !one.unseen_fields.is_empty()) {
                add(one.kind, &one.name, &one.unseen_fields, EventData::Topics(one.filter.clone()));
            }
        },
        ..WARNING
    },
    Condition {
        name: "filters_out_of_time",
        title: "Subscription filters are out of time",
        remedy: "Simplify the clients' `where` filters, narrow their topic filters, or log these events.",
        alert: Alert::Rules(&["FiltersOutOfTime"]),
        detect: |all, out| out.add_some(missed(all, |counts| counts.dropped.get("filter_time").copied().unwrap_or(0))),
        ..PROBLEM
    },
    Condition {
        name: "delivery_overloaded",
        title: "The thread that serves subscribers is overloaded",
        remedy: "Reduce the number of subscribers or replays, or add a CPU that has no data thread.",
        alert: Alert::AfterMinutes(1),
        detect: |all, out| out.add_some(missed(all, |counts| counts.overflowed)),
        ..PROBLEM
    },
];

/// Returns the bridges that match, once for each name.
fn bridges<'a>(all: &Evidence<'a>, matches: fn(&&BridgeReport) -> bool) -> BTreeMap<&'a str, &'a BridgeReport> {
    all.report.bridges.iter().filter(matches).map(|bridge| (&*bridge.name, bridge)).collect()
}

/// Returns each consumer that is behind, with its display name and its lag.
fn lagging<'a>(all: &Evidence<'a>) -> impl Iterator<Item = (&'a Consumer, String, u64)> {
    all.overview.consumers.iter().filter_map(|consumer| {
        // Events that a stalled member never acknowledges are dead-lettered, so the lag can drop to zero.
        let lag = consumer.lag.filter(|lag| *lag > 0 || consumer.late_members > 0)?;
        Some((consumer, format!("{} {}", consumer.kind, consumer.name), lag))
    })
}

/// Describes the live events that subscribers missed although they were reading.
fn missed(all: &Evidence<'_>, count: fn(&Subscriptions) -> u64) -> Option<String> {
    let per_s = all.step.rate(|report| count(&report.ledger.subscriptions));
    (per_s > 0.0).then(|| format!("{} live events/s are not reaching subscribers.", at_least_one(per_s)))
}
