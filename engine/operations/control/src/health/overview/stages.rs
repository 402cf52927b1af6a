//! Computes the throughput and losses of each pipeline stage.

use eventstream_metrics::{ByReason, Report};
use serde::Serialize;

use super::Step;

/// The throughput and losses of one pipeline stage.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Stage {
    pub name: &'static str,
    /// The unit of the rate: `datagrams` or `events`.
    pub unit: &'static str,
    pub per_s: f64,
    /// Each kind of loss that has occurred at this stage, with its current rate.
    pub losses: Vec<Loss>,
}

/// Datagrams or events that left the pipeline at one stage for one reason.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Loss {
    /// The reason, as it appears in the ledger.
    pub reason: String,
    pub per_s: f64,
    pub total: u64,
    /// Whether the events are not actually lost, because they were either dead-lettered or dropped as duplicates.
    pub is_kept: bool,
}

type Count = fn(&Report) -> u64;

/// Outcomes that are assigned by dispatchers. All others are assigned by workers.
const DISPATCHER_OUTCOMES: [&str; 4] = ["link_full", "shed_dropping", "shed_emergency", "shed_over_budget"];

/// Loss reasons for datagrams whose sender is not allowed or is over its rate limit.
pub(crate) const SOURCE_REFUSED: &str = "source_refused";
pub(crate) const SOURCE_OVER_RATE: &str = "source_over_rate";

/// Loss reason for frames that the client is not authorized to publish.
pub(crate) const NOT_ALLOWED: &str = "not_allowed";

/// Loss reasons for messages and connections refused by TCP inputs.
pub(crate) const LINES_REFUSED: &str = "lines_refused";
pub(crate) const CONNECTIONS_REFUSED: &str = "connections_refused";

/// Loss reason for records that an overloaded decoder has shed.
pub(crate) const RECORDS_SHED: &str = "overload";

fn records_shed(report: &Report) -> u64 {
    report.ledger.inputs.iter().filter_map(|input| input.records.as_ref()?.dropped.get(RECORDS_SHED)).sum()
}

fn lines_refused(report: &Report) -> u64 {
    report.ledger.inputs.iter().map(|input| input.lines_refused).sum()
}

fn connections_refused(report: &Report) -> u64 {
    report.ledger.inputs.iter().filter_map(|input| input.stream).map(|stream| stream.connections_refused).sum()
}

pub(super) fn between(step: &Step<'_>) -> Vec<Stage> {
    let dead_lettered = |report: &Report| report.ledger.events.dead_lettered.clone();
    let lost = |report: &Report| report.ledger.events.lost.clone();
    let by_dispatchers = |reason: &str| DISPATCHER_OUTCOMES.contains(&reason);
    let mut stages = vec![
        Stage {
            name: "received",
            unit: "datagrams",
            per_s: step.rate(|report| report.ledger.datagrams.consumed + report.ledger.datagrams.socket_received),
            losses: counted(
                step,
                &[
                    ("rx_dropped", |report| report.ledger.datagrams.kernel.rx_dropped),
                    ("rx_ring_full", |report| report.ledger.datagrams.kernel.rx_ring_full),
                    ("redirect_failed", |report| report.ledger.datagrams.kernel.redirect_failed),
                    // Datagrams refused in a drain do not count as overload losses.
                    ("socket_dropped", |report| {
                        let datagrams = &report.ledger.datagrams;
                        datagrams.socket_dropped.saturating_sub(datagrams.socket_refused)
                    }),
                    (SOURCE_REFUSED, |report| {
                        let datagrams = &report.ledger.datagrams;
                        datagrams.source_refused + datagrams.socket_source_refused
                    }),
                    (SOURCE_OVER_RATE, |report| {
                        let datagrams = &report.ledger.datagrams;
                        datagrams.source_over_rate + datagrams.socket_source_over_rate
                    }),
                    ("filtered", |report| report.ledger.datagrams.filtered),
                    ("refused", |report| report.ledger.datagrams.refused + report.ledger.datagrams.socket_refused),
                ],
            ),
        },
        Stage {
            name: "accepted",
            unit: "events",
            per_s: step.rate(|report| report.ledger.events.accepted),
            losses: [
                reasons(step, |report| report.ledger.datagrams.malformed.clone(), false),
                reasons(step, |report| report.ledger.tcp_frames.malformed.clone(), false),
                counted(step, &[(NOT_ALLOWED, |report| report.ledger.tcp_frames.refused)]),
                counted(step, &[(RECORDS_SHED, records_shed)]),
                counted(step, &[(LINES_REFUSED, lines_refused), (CONNECTIONS_REFUSED, connections_refused)]),
            ]
            .concat(),
        },
        Stage {
            name: "dispatched",
            unit: "events",
            per_s: step.rate(|report| {
                let classes = ["dispatched_realtime", "dispatched_transactional", "dispatched_batch"];
                classes.iter().filter_map(|name| report.counters.get(*name)).sum()
            }),
            losses: Vec::new(),
        },
        Stage {
            name: "processed",
            unit: "events",
            per_s: step.rate(|report| report.ledger.events.processed.total() + report.ledger.events.discarded),
            losses: counted(step, &[("duplicate", |report| report.ledger.events.duplicate)]),
        },
    ];
    stages[3].losses.iter_mut().for_each(|loss| loss.is_kept = true);
    for loss in [reasons(step, dead_lettered, true), reasons(step, lost, false)].concat() {
        stages[if by_dispatchers(&loss.reason) { 2 } else { 3 }].losses.push(loss);
    }
    if step.now.counters.contains_key("log_records_appended") {
        let appended = step.rate(|report| report.counters.get("log_records_appended").copied().unwrap_or(0));
        stages.push(Stage { name: "logged", unit: "events", per_s: appended, losses: Vec::new() });
    }
    let subscriptions = &step.now.ledger.subscriptions;
    if subscriptions.matched + subscriptions.overflowed > 0 {
        let mut losses = reasons(step, |report| report.ledger.subscriptions.dropped.clone(), false);
        losses.extend(counted(step, &[("overflowed", |report| report.ledger.subscriptions.overflowed)]));
        let per_s = step.rate(|report| report.ledger.subscriptions.delivered);
        stages.push(Stage { name: "delivered", unit: "events", per_s, losses });
    }
    stages
}

fn counted(step: &Step<'_>, counts: &[(&str, Count)]) -> Vec<Loss> {
    let loss = |(reason, count): &(&str, Count)| Loss {
        reason: (*reason).to_owned(),
        per_s: step.rate(count),
        total: count(step.now),
        is_kept: false,
    };
    counts.iter().map(loss).filter(|loss| loss.total > 0).collect()
}

fn reasons(step: &Step<'_>, of: impl Fn(&Report) -> ByReason, is_kept: bool) -> Vec<Loss> {
    let now = of(step.now);
    let loss = |(reason, total): (&&'static str, &u64)| {
        let count = |report: &Report| of(report).get(*reason).copied().unwrap_or(0);
        Loss { reason: (*reason).to_owned(), per_s: step.rate(count), total: *total, is_kept }
    };
    now.iter().map(loss).collect()
}
