//! Findings about the backlog and about shedding.

use super::Step;
use super::findings::{Finding, problem, warning};
use crate::admin::display::short;

/// Age from which a backlog is reported. A younger one is an ordinary burst.
const BACKLOG_AGE_NS: u64 = 1_000_000_000;
/// Number of senders that a finding names.
const NAMED_SENDERS: usize = 3;

pub(super) fn findings(step: &Step<'_>) -> Vec<Finding> {
    let (state, backlog, mut found) = (step.now.state.as_str(), &step.now.backlog, Vec::new());
    if backlog.shed_events_per_s > 0.0 {
        found.push(problem(
            "Overload: shedding the heaviest senders".into(),
            format!("Losing events: {}.", backlog.describe_senders(NAMED_SENDERS)),
            "Check what these hosts are sending. To store more, use a faster disk or handler, or add CPUs.",
        ));
    } else if matches!(state, "dropping" | "emergency") {
        found.push(problem(
            "Overload: shedding low-priority events".into(),
            format!(
                "The state is {state}. Shed events are stored as dead letters, up to the limit in \
                 dlq.shed_bytes_per_s."
            ),
            "An operator or a threshold under `control` has set this state. The log shows which.",
        ));
    }
    if backlog.age_ns >= BACKLOG_AGE_NS {
        let detail = format!(
            "{} events are waiting, for up to {} s. The backlog is {} % full, and a crash would lose it.",
            short(backlog.events as f64),
            backlog.age_ns / 1_000_000_000,
            backlog.bytes * 100 / backlog.capacity_bytes.max(1)
        );
        found.push(warning(
            "Events are waiting in memory".into(),
            detail,
            "Check the disk, the handler and the cluster.",
        ));
    }
    if backlog.distorts_dedup {
        found.push(warning(
            "Deduplication may be inexact".into(),
            "Events waited for over half of dedup.window_ms, so an id may be stored twice or dropped wrongly.".into(),
            "Check the events from the time of the stall. A longer window protects repeats from longer stalls.",
        ));
    }
    found
}
