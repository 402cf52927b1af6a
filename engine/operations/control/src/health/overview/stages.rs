//! Computes the throughput and losses of each pipeline stage.

use eventstream_metrics::{ByReason, Datagrams, Ledger, Report};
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

type Count<T> = fn(&T) -> u64;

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

/// The reasons why the engine does not read a datagram.
const UNREAD: &[(&str, Count<Datagrams>)] = &[
    ("rx_dropped", |datagrams| datagrams.kernel.rx_dropped),
    ("rx_ring_full", |datagrams| datagrams.kernel.rx_ring_full),
    ("redirect_failed", |datagrams| datagrams.kernel.redirect_failed),
    // Datagrams refused in a drain do not count as overload losses.
    ("socket_dropped", |datagrams| datagrams.socket_dropped.saturating_sub(datagrams.socket_refused)),
    (SOURCE_REFUSED, |datagrams| datagrams.source_refused + datagrams.socket_source_refused),
    (SOURCE_OVER_RATE, |datagrams| datagrams.source_over_rate + datagrams.socket_source_over_rate),
    ("filtered", |datagrams| datagrams.filtered),
    ("refused", |datagrams| datagrams.refused + datagrams.socket_refused),
];

/// The reasons why the engine does not accept valid data that it has read.
const REFUSED: &[(&str, Count<Ledger>)] = &[
    (NOT_ALLOWED, |ledger| ledger.tcp_frames.refused),
    (RECORDS_SHED, |ledger| ledger.inputs.iter().filter_map(|it| it.records.as_ref()?.dropped.get(RECORDS_SHED)).sum()),
    (LINES_REFUSED, |ledger| ledger.inputs.iter().map(|it| it.lines_refused).sum()),
    (CONNECTIONS_REFUSED, |ledger| ledger.inputs.iter().filter_map(|it| Some(it.stream?.connections_refused)).sum()),
];

fn dispatched(report: &Report) -> u64 {
    let classes = ["dispatched_realtime", "dispatched_transactional", "dispatched_batch"];
    classes.iter().filter_map(|name| report.counters.get(*name)).sum()
}

pub(super) fn between(step: &Step<'_>) -> Vec<Stage> {
    let stage = |name, count: Count<Report>, losses| Stage { name, unit: "events", per_s: step.rate(count), losses };
    let unread = UNREAD.iter().filter_map(|(reason, count)| loss(step, reason, |ledger| count(&ledger.datagrams)));
    let per_s = step.rate(|report| report.ledger.datagrams.consumed + report.ledger.datagrams.socket_received);
    let received = Stage { name: "received", unit: "datagrams", per_s, losses: unread.collect() };

    let mut refused = reasons(step, |ledger| &ledger.datagrams.malformed, false);
    refused.extend(reasons(step, |ledger| &ledger.tcp_frames.malformed, false));
    refused.extend(REFUSED.iter().filter_map(|(reason, count)| loss(step, reason, count)));

    let duplicates = loss(step, "duplicate", |ledger| ledger.events.duplicate);
    let mut outcomes = Vec::from_iter(duplicates.map(|loss| Loss { is_kept: true, ..loss }));
    outcomes.extend(reasons(step, |ledger| &ledger.events.dead_lettered, true));
    outcomes.extend(reasons(step, |ledger| &ledger.events.lost, false));
    let (of_dispatchers, of_workers) =
        outcomes.into_iter().partition(|loss| DISPATCHER_OUTCOMES.contains(&loss.reason.as_str()));

    let processed = |report: &Report| report.ledger.events.processed.total() + report.ledger.events.discarded;
    let mut stages = vec![
        received,
        stage("accepted", |report| report.ledger.events.accepted, refused),
        stage("dispatched", dispatched, of_dispatchers),
        stage("processed", processed, of_workers),
    ];
    if step.now.counters.contains_key("log_records_appended") {
        let appended = |report: &Report| report.counters.get("log_records_appended").copied().unwrap_or(0);
        stages.push(stage("logged", appended, Vec::new()));
    }
    let subscriptions = &step.now.ledger.subscriptions;
    if subscriptions.matched + subscriptions.overflowed > 0 {
        let mut losses = reasons(step, |ledger| &ledger.subscriptions.dropped, false);
        losses.extend(loss(step, "overflowed", |ledger| ledger.subscriptions.overflowed));
        stages.push(stage("delivered", |report| report.ledger.subscriptions.delivered, losses));
    }
    stages
}

/// Returns the loss with this `count`, if it has ever occurred.
fn loss(step: &Step<'_>, reason: &str, count: impl Fn(&Ledger) -> u64) -> Option<Loss> {
    let count = |report: &Report| count(&report.ledger);
    let total = count(step.now);
    (total > 0).then(|| Loss { reason: reason.to_owned(), per_s: step.rate(count), total, is_kept: false })
}

fn reasons(step: &Step<'_>, of: fn(&Ledger) -> &ByReason, is_kept: bool) -> Vec<Loss> {
    let loss = |(reason, total): (&&'static str, &u64)| {
        let count = |report: &Report| of(&report.ledger).get(*reason).copied().unwrap_or(0);
        Loss { reason: (*reason).to_owned(), per_s: step.rate(count), total: *total, is_kept }
    };
    of(&step.now.ledger).iter().map(loss).collect()
}
