//! Alerts on summaries: one event when a condition starts to hold for a key, and one when that has ended.
//!
//! ```text
//!   `summaries` thread ─ matching rows ─► tracker ─ events ─► journal ─► outbox ─► event log
//!                                                              │  ▲                    │
//!                                                 state file ◄─┘  └──── confirms ──────┘
//! ```
//!
//! - **Threads**: the `summaries` thread updates the [`Tracker`], and never waits for the disk. The `alerts` thread
//!   runs the [journal].
//! - **Overload**: no alert starts beyond its `max_active`, or while too many events are waiting for the log.
//! - **Invariant**: the log gets exactly one start event for each activation, and later exactly one end event.

mod journal;
mod runs;
mod tracker;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_metrics::{AlertReport, filled};
use eventstream_record::{AlertRows, AlertSpec, Column, Report, Window};

pub use self::journal::AlertStore;
use self::journal::Journal;
pub use self::tracker::ActiveAlert;
use self::tracker::{Reason, Tracker};
use super::{DecodingHub, InputDecoder, lock, unix_now_ns};

const LOG_TARGET: &str = "eventstream::engine::decoding";
/// Time for which an alert must be missing to count as removed. A reload replaces one input at a time, so an alert
/// that moves to another input is briefly in none.
const REMOVED_AFTER: Duration = Duration::from_millis(500);

/// The state that the two threads and the admin interface share.
#[derive(Default)]
pub struct Alerts {
    tracker: Mutex<Tracker>,
    save_error: Mutex<Option<String>>,
    pub published_count: AtomicU64,
}

impl Alerts {
    /// Returns the active alerts, newest first.
    pub fn active(&self) -> Vec<ActiveAlert> {
        let mut active = lock(&self.tracker).active();
        active.sort_by_key(|alert| std::cmp::Reverse(alert.start_ms));
        active
    }

    /// Returns the counts, or `None` if this run has had no alerts.
    pub fn report(&self) -> Option<AlertReport> {
        let tracker = lock(&self.tracker);
        let waited = |created_ns: i64| (unix_now_ns() - created_ns).max(0) as f64 / 1e9;
        tracker.is_used().then(|| {
            filled!(AlertReport {
                rules: tracker.counts(),
                published_events: self.published_count.load(Ordering::Relaxed),
                unstored_events: tracker.unstored.len() as u64,
                unstored_seconds: tracker.unstored.first().map_or(0.0, |event| waited(event.created_ns)),
                save_error: lock(&self.save_error).clone(),
            })
        })
    }
}

/// Tracks alerts without an engine, for `eventstream decode`.
#[derive(Default)]
pub struct OfflineAlerts(Tracker);

impl OfflineAlerts {
    /// Accounts for one window. Returns the topic and payload of each event that it causes.
    pub fn observe(
        &mut self,
        spec: &AlertSpec,
        (window, is_edge): (Window, bool),
        columns: &[Column],
        found: AlertRows,
    ) -> Vec<(String, String)> {
        self.0.observe(spec, window, is_edge, columns, found);
        self.0.unstored.drain(..).map(|event| (event.topic, event.payload)).collect()
    }
}

/// The `summaries` thread's part.
pub(super) struct Alerting {
    hub: Arc<DecodingHub>,
    journal: Journal,
    /// The Unix time until which each alert's summary has been accounted for, while its input has had no message.
    silent_until_ns: BTreeMap<String, i64>,
    missing_since: BTreeMap<String, Instant>,
}

impl Alerting {
    /// Restores the state of the previous run. `store` is `None` without a data directory.
    pub fn new(hub: Arc<DecodingHub>, store: Option<AlertStore>) -> Self {
        let journal = Journal::restore(hub.clone(), store);
        Self { hub, journal, silent_until_ns: BTreeMap::new(), missing_since: BTreeMap::new() }
    }

    /// Evaluates the alerts of the summary at `index`, and takes their rows from the report.
    pub fn observe(&mut self, input: &InputDecoder, index: usize, report: &mut Report) {
        let Some(summary) = input.plan.spec().summaries.get(index) else { return };
        // A decoder's last window is too short to judge, but those that `spread` has held can contain a whole flood.
        let is_retired = input.is_retired(&self.hub);
        if is_retired && summary.spread.is_none() {
            return;
        }
        let is_edge = summary.spread.is_some() && (is_retired || report.window.start_ns < input.created_ns);
        let columns = input.plan.aggregations()[index].alert_columns();
        for (spec, found) in summary.alerts.iter().zip(std::mem::take(&mut report.alerts)) {
            for warning in &found.warnings {
                tracing::warn!(target: LOG_TARGET, alert = %spec.name, "{warning}");
            }
            lock(&self.hub.alerts.tracker).observe(spec, report.window, is_edge, columns, found);
        }
    }

    /// Follows reloads and silent inputs, and passes new events on. `has_windows` returns whether a decoder has
    /// received a message; until then, no window closes.
    pub fn tick(&mut self, has_windows: impl Fn(&Arc<InputDecoder>) -> bool) {
        let (hub, now_ns) = (&self.hub, unix_now_ns());
        let decoders: Vec<_> = lock(&hub.inputs).iter().filter_map(|state| lock(&state.decoder).upgrade()).collect();
        let started_ns = hub.started_ns.get().copied().unwrap_or(i64::MAX);
        let reading_ns = started_ns.max(hub.accepting_since_ns());
        let (mut tracker, mut configured) = (lock(&hub.alerts.tracker), Vec::new());
        for input in decoders.iter().filter(|input| !input.is_retired.load(Ordering::Relaxed)) {
            for (summary, aggregation) in input.plan.spec().summaries.iter().zip(input.plan.aggregations()) {
                for (index, spec) in summary.alerts.iter().enumerate() {
                    configured.push(spec.name.as_str());
                    tracker.declare(&spec.name);
                    // With `spread`, the records of a window are expected that much later.
                    let spread_ns = summary.spread.unwrap_or_default().as_nanos() as i64;
                    let up_ns = input.created_ns.max(input.state.late_start_ns.load(Ordering::Relaxed));
                    let first_ns = reading_ns.max(up_ns).saturating_add(spread_ns);
                    let start_ns =
                        self.silent_until_ns.get(&spec.name).map_or(first_ns, |until_ns| first_ns.max(*until_ns));
                    if !has_windows(input) && now_ns.saturating_sub(start_ns) >= summary.every.as_nanos() as i64 {
                        let window = Window { start_ns, end_ns: now_ns, is_partial: false };
                        let found = aggregation.silence(window).swap_remove(index);
                        tracker.observe(spec, window, false, aggregation.alert_columns(), found);
                        self.silent_until_ns.insert(spec.name.clone(), now_ns);
                    }
                }
            }
        }
        self.missing_since.retain(|name, _| !configured.contains(&name.as_str()));
        for name in tracker.names().into_iter().filter(|name| !configured.contains(&name.as_str())) {
            if self.missing_since.entry(name.clone()).or_insert_with(Instant::now).elapsed() >= REMOVED_AFTER {
                tracker.remove(&name, now_ns);
            }
        }
        let has_work = tracker.is_changed || !tracker.unstored.is_empty();
        drop(tracker);
        if has_work {
            self.journal.wake();
        }
    }

    /// Saves the state and queues the last events, at shutdown. Without a data directory, the next run could not end
    /// the active alerts, so they end now.
    pub fn close(&mut self) {
        if !self.journal.is_persistent {
            let mut tracker = lock(&self.hub.alerts.tracker);
            tracker.names().iter().for_each(|name| tracker.end_all(name, unix_now_ns(), Reason::Stopped));
        }
        self.journal.close();
    }
}
