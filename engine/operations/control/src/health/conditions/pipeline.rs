//! Conditions of the data threads, the backlog and the handlers.

use eventstream_metrics::{DedupLevels, EventData, HIDDEN};

use super::{Alert, Condition, Evidence, Level, PROBLEM, WARNING};
use crate::health::overview::short;

/// Age from which a backlog is reported. A younger one is an ordinary burst.
const BACKLOG_AGE_NS: u64 = 1_000_000_000;
/// Number of senders that a finding names.
const NAMED_SENDERS: usize = 5;
/// Queue fill level, in percent, that indicates a slow worker rather than a burst.
const FULL_LINK: f64 = 50.0;

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "thread_hung",
        unready_reason: Some("thread_hung"),
        title: "A data thread hangs",
        remedy: "Look for a handler that blocks, and restart the engine.",
        level: Level::ERROR,
        recovery: Some("a hung data thread has resumed"),
        alert: Alert::Rules(&["ThreadHung"]),
        detect: |all, out| {
            for name in &all.report.hung_threads {
                out.add(name, format!("The data thread {name} makes no progress."));
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "shedding",
        is_loss: true,
        title: "Overload: shedding the heaviest senders",
        remedy: "Check what these hosts are sending. To store more, use a faster disk or handler, or raise \
                 udp.sockets if a thread is saturated and other cores are idle.",
        detect: |all, out| {
            let backlog = &all.report.backlog;
            if backlog.shed_events_per_s > 0.0 {
                let finding = out.add("", format!("Losing events: {}.", backlog.describe_senders(NAMED_SENDERS)));
                let named = backlog.shed_senders.iter().take(NAMED_SENDERS);
                let redaction = finding.reveals(named.map(|sender| EventData::Sender(sender.name.clone())));
                redaction.detail = format!("Losing {:.0} events/s. {HIDDEN}", backlog.shed_events_per_s);
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "shedding_by_state",
        is_loss: true,
        title: "Overload: shedding low-priority events",
        remedy: "An operator or a threshold under `control` has set this state. The log shows which.",
        detect: |all, out| {
            let state = all.report.state.as_str();
            if matches!(state, "dropping" | "emergency") && all.report.backlog.shed_events_per_s == 0.0 {
                let effect = "Shed events are stored as dead letters, up to the limit in dlq.shed_bytes_per_s.";
                out.add("", format!("The state is {state}. {effect}"));
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "backlog_old",
        title: "Events are waiting in memory",
        remedy: "Check the disk, the handler and the cluster. A crash would lose these events.",
        alert: Alert::Rules(&["BacklogOld"]),
        detect: |all, out| {
            let backlog = &all.report.backlog;
            if backlog.age_ns >= BACKLOG_AGE_NS {
                let (events, age) = (short(backlog.events as f64), backlog.age_ns / 1_000_000_000);
                let level = backlog.bytes * 100 / backlog.capacity_bytes.max(1);
                out.add("", format!("{events} events are waiting, for up to {age} s. The backlog is {level} % full."));
            }
        },
        ..WARNING
    },
    Condition {
        name: "dedup_inexact",
        title: "Deduplication may be inexact",
        remedy: "Check the events from the time of the stall. A longer window protects repeats from longer stalls.",
        alert: Alert::Rules(&["DedupInexact"]),
        detect: |all, out| {
            let detail =
                "Events waited for over half of dedup.window_ms, so an id may be stored twice or dropped wrongly.";
            out.add_some(all.report.backlog.distorts_dedup.then_some(detail));
        },
        ..WARNING
    },
    Condition {
        name: "dedup_window_short",
        title: "The deduplication table is too small for its window",
        remedy: "Remove dedup.capacity, add memory, shorten dedup.window_ms, or let the ids count for each producer.",
        detect: |all, out| {
            let rate = all.step.rate(|report| report.dedup.map_or(0, |table| table.evicted_early + table.unremembered));
            let is_short = |table: &DedupLevels| table.evicted_early > 0 && table.effective_window_ns < table.window_ns;
            let Some(table) = all.report.dedup.filter(|table| rate > 0.0 || is_short(table)) else { return };
            let [kept_s, window_s] = [table.effective_window_ns, table.window_ns].map(|ns| ns as f64 / 1e9);
            out.add("", format!("Ids are kept for {kept_s:.1} s of {window_s:.1} s. A later copy is processed again."));
        },
        ..WARNING
    },
    Condition {
        name: "handler_slow",
        title: "A handler is too slow",
        remedy: "The handler cannot keep up with incoming events. Speed it up, or add workers for its class.",
        detect: |all, out| out.add_some(slow_handler(all)),
        ..PROBLEM
    },
    Condition {
        name: "handler_failing",
        title: "The handler is failing",
        remedy: "Inspect the dead letters with `eventstream dlq list`, and retry them with `dlq replay`.",
        alert: Alert::Rules(&["DeadLettersGrow"]),
        detect: |all, out| {
            let reasons = ["rejected", "retries_exhausted", "handler_panic", "retry_overflow"];
            let reasons = &reasons[usize::from(all.step.rejects_only_samples())..];
            let loss = all.loss("processed", |reason| reasons.contains(&reason));
            out.add_some(loss.map(|(rate, why)| format!("{rate} events/s are being dead-lettered: {why}.")));
        },
        ..PROBLEM
    },
    Condition {
        name: "handler_tick_failing",
        title: "A handler's tick is failing",
        remedy: "The log shows any panic. Fix the handler, and restart the engine.",
        alert: Alert::Rules(&["HandlerTickFailing"]),
        detect: |all, out| {
            let failing = all.report.workers.iter().filter(|worker| worker.is_tick_failing);
            let names = Vec::from_iter(failing.map(|worker| worker.agent.as_str())).join(", ");
            let rises = |counter| all.step.rate(|report| report.counters.get(counter).copied().unwrap_or(0)) > 0.0;
            if !names.is_empty() {
                out.add("", format!("The latest tick of {names} panicked, and lost its output or its interval."));
            } else if rises("handler_tick_panics") {
                out.add("", "Some ticks panic, so their output is lost.");
            } else if rises("handler_tick_emits_failed") {
                out.add("", "Ticks fail to emit events, because their topics are invalid or they are too large.");
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "emitted_not_stored",
        title: "Emitted events are not stored",
        remedy: "Give the handler's input the class transactional or batch, or its output the class realtime.",
        alert: Alert::Rules(&["EmittedNotStored"]),
        detect: |all, out| {
            let mut workers = all.report.workers.iter();
            let emitting = workers.find_map(|worker| Some((&worker.agent, worker.unstored_topic.as_ref()?)));
            let Some((worker, topic)) = emitting else { return };
            let cause = format!("Worker {worker} emits to the logged topic {topic}");
            let finding = out.add("", format!("{cause}, but a realtime worker reaches only live subscribers."));
            finding.reveals([EventData::Topics(topic.clone())]);
        },
        ..PROBLEM
    },
];

/// Describes the symptom: a full queue if the worker has its own thread, or starved agents if it shares a thread.
fn slow_handler(all: &Evidence<'_>) -> Option<String> {
    // Workers that wait for the disk are not slow.
    if [all.report, all.step.now].iter().any(|report| report.is_log_stalled || !report.disk_troubles.is_empty()) {
        return None;
    }
    let saturated = all.overview.threads.iter().find(|thread| thread.busy_percent > 95.0 && thread.work_percent > 60.0);
    if let Some((name, share)) = saturated.map(|thread| (&thread.name, thread.work_percent)) {
        return Some(format!("Thread {name} is saturated and spends {share:.0} % of its time in handlers."));
    }
    // The worker for replicated topics has neither a listed thread nor a limit on its queue.
    for (index, worker) in all.step.now.workers.iter().enumerate() {
        let share = all.step.rate(|report| report.workers.get(index).map_or(0, |worker| worker.busy_ns)) / 1e7;
        if share > 90.0 {
            return Some(format!(
                "Worker {} spends {:.0} % of its time in its handler.",
                worker.agent,
                share.min(100.0)
            ));
        }
    }
    let is_worker = |name: &str| !name.starts_with("ingest") && !name.ends_with("dead-letter");
    let to_workers = all.overview.links.iter().filter(|link| is_worker(&link.name));
    let fullest = to_workers.max_by(|one, other| one.percent.total_cmp(&other.percent))?;
    let worker = fullest.name.split(" -> ").last().unwrap_or_default();
    let detail = format!("The queue to {worker} is {:.0} % full.", fullest.percent);
    match all.loss("dispatched", |reason| reason == "link_full") {
        Some((rate, _)) => Some(format!("{detail} {rate} events/s are being dead-lettered.")),
        None => (fullest.percent >= FULL_LINK).then_some(detail),
    }
}
