//! Lets the bridges deliver the events that arrived before a shutdown. Any others wait in the log for the next run.
//! It does the same before a reload removes a bridge that is not merged, or changes its filter of replicated topics.

use std::time::{Duration, Instant};

use eventstream_bridging::CATCH_UP_TIMEOUT as TIMEOUT;
use eventstream_control::engine::Control;
use eventstream_subscribe::Listed;

use super::edits::Change;
use super::gateway::Gateway;

/// Time in which the engine reads and counts what is already in its sockets. It can leave them unread for 100 ms.
const READ_DELAY: Duration = Duration::from_millis(120);

/// Waits for the log's next sync, and then for the acks of the healthy bridges.
pub fn wait(gateway: &mut Gateway, control: &Control) {
    if healthy_groups(gateway, control).is_empty() {
        return;
    }
    let deadline = Instant::now() + TIMEOUT;
    std::thread::sleep(READ_DELAY);
    let counts = || {
        let events = control.ledger().events;
        (events.processed.transactional + events.processed.batch, events.in_flight)
    };
    let (synced_before, unsynced_before) = counts();
    gateway.wait(control, TIMEOUT / 2, |_| {
        let (synced, unsynced) = counts();
        unsynced == 0 || synced >= synced_before + unsynced_before
    });

    // Senders may continue, so the goal is the log's current end. A target such as Parquet acks only when it stops.
    let mut goals = healthy_groups(gateway, control);
    goals.retain(|goal| Duration::from_millis(goal.hold_ms) < TIMEOUT);
    let is_behind = |group: &Listed| {
        let end = |goal: &Listed| goal.position.offset + goal.lag.unwrap_or(0);
        group.lag > Some(0) && goals.iter().any(|goal| goal.name == group.name && group.position.offset < end(goal))
    };
    let timeout = deadline.saturating_duration_since(Instant::now());
    gateway.wait(control, timeout, |gateway| !healthy_groups(gateway, control).iter().any(is_behind));
}

/// Waits until the healthy bridges have reached the boundary, if they cannot deliver the earlier events afterwards.
pub(crate) fn reach_boundary(gateway: &mut Gateway, control: &Control, change: &Change) {
    let Change { roster, previous, boundary, .. } = change;
    let ending = Vec::from_iter(previous.bridges.iter().filter(|old| !change.is_merged(old)).filter(|old| {
        roster.find(&old.group).is_none_or(|new| new.selection != old.selection && control.cluster().is_ok())
    }));
    let is_behind = |group: &Listed| {
        ending.iter().any(|old| old.resolved_group() == group.name)
            && (group.in_flight == 0 || Duration::from_millis(group.hold_ms) < TIMEOUT)
            && boundary.as_ref().and_then(|ends| ends.get(&group.stream)) > Some(&group.position.offset)
    };
    gateway.wait(control, TIMEOUT, |it| ending.is_empty() || !healthy_groups(it, control).iter().any(is_behind));
}

fn healthy_groups(gateway: &Gateway, control: &Control) -> Vec<Listed> {
    let is_healthy = |group: &Listed| {
        let mut states = gateway.states.iter().filter(|state| state.group == group.name);
        // A bridge that has just joined its group is still reported as starting.
        group.members > 0
            && states.any(|it| matches!(it.report["state"].as_str(), Some("starting" | "running" | "partial")))
    };
    let names = control.names().filter(|_| !gateway.states.is_empty() && !gateway.is_silent());
    names.and_then(|names| names.list().ok()).into_iter().flatten().filter(is_healthy).collect()
}
