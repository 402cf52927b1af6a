//! Keeps a restart from cutting short the work that waits for an application's handlers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use eventstream_core::runtime::clock::Nanos;
use eventstream_worker::QueueGauge;

use super::super::ControlPlane;
use crate::engine::wait_until;

/// Maximum time for which the handlers are observed. Beyond it, their speed is extrapolated.
const OBSERVATION_MAX: Duration = Duration::from_secs(5);

/// Returns the part of the drain's timeout that the handlers may use. The drain waits as long for a cluster's leader.
pub(super) fn allowance(drain_timeout: Duration) -> Duration {
    drain_timeout / 3
}

fn deadline_ns(plane: &ControlPlane, drain_timeout: Duration) -> Nanos {
    plane.run.clock.now() + allowance(drain_timeout).as_nanos() as Nanos
}

/// Returns the reason why a drain would not finish the waiting events, if there is one. May block for 10 s.
pub(super) fn takeover_obstacle(plane: &ControlPlane) -> Option<String> {
    let (gauges, timeout) = (&plane.observers.handlers, plane.lock().config.drain.timeout);
    let observation = allowance(timeout).min(OBSERVATION_MAX);
    let share = observation.div_duration_f64(allowance(timeout));
    let goal = |queue: &QueueGauge| queue.completed() + ((queue.waiting)() as f64 * share).ceil() as u64;
    let mut slow: Vec<_> = plane.observers.forwarding.iter().map(|it| (it, goal(it))).collect();
    // The successor gets the waiting events of unreplicated topics, so their handlers only have to return.
    let is_replicated =
        |queue: &QueueGauge| plane.observers.replicated_worker.is_some_and(|it| queue.name.ends_with(it));
    slow.extend(gauges.queues.iter().map(|it| (it, if is_replicated(it) { goal(it) } else { it.completed() + 1 })));
    // The time that a window takes is known only once it has been handled.
    for times in &gauges.retries {
        times.closes_windows.store(times.has_windows.load(Ordering::Relaxed), Ordering::Relaxed);
    }
    plane.lock().pipeline.runners.wake();
    let mut holding: Vec<_> = gauges.retries.iter().map(|it| (it, None::<u64>)).collect();
    wait_until(observation, || {
        holding.retain_mut(|(it, goal)| {
            if it.closes_windows.load(Ordering::Acquire) {
                return true;
            }
            let rounds = it.rounds.load(Ordering::Relaxed);
            it.holds_back.load(Ordering::Relaxed) && rounds < *goal.get_or_insert(rounds + 2)
        });
        slow.retain(|(queue, goal)| queue.completed() < *goal && (queue.waiting)() > 0);
        slow.is_empty() && holding.is_empty()
    });
    holding.iter().for_each(|(times, _)| times.closes_windows.store(false, Ordering::Relaxed));
    let retries_fit =
        || gauges.retries.iter().all(|times| times.last_due_ns.load(Ordering::Relaxed) <= deadline_ns(plane, timeout));
    let work = match slow.first() {
        Some((queue, _)) => format!("the {} events that wait for {}", (queue.waiting)(), queue.name),
        None if !holding.is_empty() => "the events in windows or behind a retry".to_owned(),
        None if wait_until(observation, retries_fit) => return None,
        None => "its handler's retries".to_owned(),
    };
    Some(format!(
        "the running engine cannot finish {work} within a third of drain.timeout_ms; try again when the handler has \
         caught up, or stop the engine"
    ))
}

/// Makes the drain that follows wait between retries.
pub(super) fn keep_backoff(plane: &ControlPlane, drain_timeout: Duration) {
    for times in &plane.observers.handlers.retries {
        times.deadline_ns.store(deadline_ns(plane, drain_timeout), Ordering::Relaxed);
    }
}
