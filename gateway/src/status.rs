//! The status endpoint for bridges: Prometheus metrics and readiness.

pub mod port;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use eventstream_client::{Error, Handle, LogIds};
use eventstream_text::prometheus::Family;
use eventstream_text::throttle::Throttle;

use crate::item::Item;
use crate::lane::BridgeLane;
use crate::sync::lock;

/// The state of a bridge, which has one reader or, for unreplicated topics in a cluster, one for each node.
#[derive(Default)]
pub struct BridgeStatus {
    name: String,
    /// Readers that have stopped stay in the list, so that no counter decreases.
    readers: Mutex<Vec<Arc<Status>>>,
    connection_log: Throttle<60>,
    /// The reason why the bridge has not started, or has stopped.
    pub failure: Mutex<Option<String>>,
    /// Whether the bridge is no longer in the file, and runs only up to its boundary.
    pub is_removed: AtomicBool,
    /// Possible duplicates that only a stopping bridge knows of. It shares this count with its successors.
    pub repeated_after_stop: Arc<AtomicU64>,
}

impl BridgeStatus {
    pub fn new(name: String) -> Self {
        Self { name, ..Self::default() }
    }

    pub fn fail(&self, error: &str) {
        tracing::error!(bridge = self.name, error, "a bridge is not running; its events wait in the log");
        *lock(&self.failure) = Some(error.to_owned());
    }

    pub fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }

    pub fn add_reader(
        &self,
        node: Option<String>,
        replicated: Option<bool>,
        lanes: Vec<Arc<BridgeLane>>,
    ) -> Arc<Status> {
        let status = Arc::new(Status { name: self.name.clone(), node, replicated, lanes, ..Status::default() });
        lock(&self.readers).push(status.clone());
        status
    }

    pub fn running(&self) -> Vec<Arc<Status>> {
        lock(&self.readers).iter().filter(|reader| !reader.has_stopped.load(Ordering::Relaxed)).cloned().collect()
    }

    /// Records a reader's subscription, unless another reader is subscribed to the same engine. Returns that reader.
    pub fn register(&self, reader: &Status, handle: Handle, ids: Arc<LogIds>) -> Option<Arc<Status>> {
        let readers = lock(&self.readers);
        let mut others = readers.iter().filter(|other| !std::ptr::eq(&***other, reader));
        let twin = others.find(|other| other.source().is_some_and(|source| source.has_same_source(&ids)));
        if twin.is_none() {
            *lock(&reader.subscription) = Some((handle, ids));
        }
        twin.cloned()
    }

    fn total(&self, counter: fn(&Status) -> &AtomicU64) -> u64 {
        lock(&self.readers).iter().map(|reader| counter(reader).load(Ordering::Relaxed)).sum()
    }

    /// Returns the number of events that have an outcome, plus those that the target has begun to send.
    pub fn progress_count(&self) -> u64 {
        let settled_count =
            self.total(|it| &it.delivered) + self.total(|it| &it.rejected) + self.total(|it| &it.filtered);
        settled_count + self.total(|it| &it.begun)
    }

    /// Returns the readers that should be subscribed, but are not. Only one node serves a replicated stream.
    pub fn disconnected(&self) -> Vec<Arc<Status>> {
        let mut readers = self.running();
        let reads = |wanted| readers.iter().filter_map(|it| it.source()).any(|source| source.is_replicated() == wanted);
        let (is_replicated, is_local) = (reads(true), reads(false));
        let is_needed =
            |it: &Status| !is_replicated || (it.replicated == Some(false) && (is_local || it.node.is_none()));
        readers.retain(|it| is_needed(it) && !it.is_subscribed() && !it.is_standby.load(Ordering::Relaxed));
        readers
    }

    /// Returns the reasons why the bridge does not read all of its events.
    fn engine_problems(&self) -> Vec<String> {
        if let Some(reason) = self.failure().or_else(|| self.running().is_empty().then(|| "not running".to_owned())) {
            return vec![reason];
        }
        let describe = |reader: &Arc<Status>| match &reader.node {
            Some(node) => {
                format!("no connection to the engine at {node}, whose unreplicated events are not being read")
            }
            None => "no connection to the engine".to_owned(),
        };
        self.disconnected().iter().map(describe).collect()
    }

    pub fn log_disconnected(&self) {
        let problems = self.engine_problems();
        if !problems.is_empty() && self.connection_log.allows() {
            problems.iter().for_each(|problem| tracing::warn!(bridge = self.name, "{problem}; retrying"));
        }
    }

    pub fn is_standby(&self) -> bool {
        let readers = self.running();
        !readers.is_empty() && readers.iter().all(|reader| reader.is_standby.load(Ordering::Relaxed))
    }

    pub fn target_error(&self) -> Option<String> {
        self.running().iter().find_map(|reader| lock(&reader.lane_errors).values().next().cloned())
    }

    /// Returns the reasons why the bridge is not ready.
    fn problems(&self) -> Vec<String> {
        let engine = self.engine_problems().into_iter();
        let target = self.target_error().map(|reason| format!("the target is failing: {reason}"));
        let moved = self.running().iter().find_map(|reader| reader.pinning_problem());
        engine.chain(target).chain(moved).map(|problem| format!("bridge {}: {problem}\n", self.name)).collect()
    }
}

/// A reader's counters. Every event that has been read is either delivered, rejected or still held.
#[derive(Default)]
pub struct Status {
    pub name: String,
    /// The reader's only address, if the bridge has a reader for each node.
    pub node: Option<String>,
    /// Whether it reads the replicated log or the node's own, if the bridge has a reader for each.
    pub replicated: Option<bool>,
    /// The reason why it cannot subscribe.
    pub engine_error: Mutex<Option<String>>,
    /// A description of the matching streams that it does not read.
    pub omission: Mutex<Option<String>>,
    pub unseen_fields: Mutex<BTreeSet<String>>,
    pub read: AtomicU64,
    /// Number of events that a target without acknowledgements has begun to send.
    pub begun: AtomicU64,
    pub delivered: AtomicU64,
    pub rejected: AtomicU64,
    /// Number of events that a file target's rules have discarded. They also count as delivered.
    pub discarded: AtomicU64,
    /// Number of events that the gateway has acked because of `where`. They do not count as read.
    pub filtered: AtomicU64,
    /// Whether the subscription lacks the bridge's `where`, which the gateway then evaluates.
    pub filters_in_gateway: AtomicBool,
    pub last_error: Mutex<Option<String>>,
    /// Number of delivered events whose content the table or one of its views lacks.
    pub incomplete: AtomicU64,
    /// Total payload size of the events that are neither delivered nor rejected.
    pub held_bytes: AtomicU64,
    /// Number of batches that had to be retried.
    pub failed_attempts: AtomicU64,
    /// Number of events that were deleted from the engine's log before they were read. It includes topics
    /// outside the filter, because the topic of a deleted event is unknown.
    pub missed: AtomicU64,
    /// Number of events whose field values were replaced in names, because of `max_field_values`.
    pub over_value_limit: AtomicU64,
    /// Number of events of whose payload the shape has left nothing.
    pub emptied: AtomicU64,
    /// Number of events that the target may have received twice.
    pub possible_duplicates: AtomicU64,
    /// Number of reverse DNS lookups that failed or took too long.
    pub dns_failures: AtomicU64,
    /// Whether another gateway or reader holds the subscription.
    pub is_standby: AtomicBool,
    pub has_stopped: AtomicBool,
    /// The only stream that the reader reads, once it has left a replicated stream to the first address.
    pub pinned_stream: OnceLock<String>,
    pub lanes: Vec<Arc<BridgeLane>>,
    /// The subscription's handle and log, set once the engine has accepted it.
    subscription: Mutex<Option<(Handle, Arc<LogIds>)>>,
    /// The current target error of each failing lane, by lane index.
    lane_errors: Mutex<BTreeMap<usize, String>>,
    error_log: Throttle<10>,
    rejection_log: Throttle<10>,
}

impl Status {
    /// Returns the number of events that have been read but neither acked nor rejected.
    pub fn unsettled(&self) -> u64 {
        let settled = [&self.delivered, &self.rejected].map(|count| count.load(Ordering::Relaxed));
        self.read.load(Ordering::Relaxed).saturating_sub(settled.iter().sum())
    }

    /// Counts a dead letter and logs it. The log messages are rate-limited.
    pub fn note_rejected(&self, item: &Item<'_>, reason: &str) {
        let total = self.rejected.fetch_add(1, Ordering::Relaxed) + 1;
        if self.rejection_log.allows() {
            // The reason can quote the event, which not every reader of the status may see.
            *lock(&self.last_error) = Some("the target rejected an event; see `eventstream dlq list`".to_owned());
            let (topic, offset) = (item.event.topic, item.offset());
            tracing::warn!(
                bridge = self.name,
                topic,
                offset,
                reason,
                total,
                "the target rejected an event; the event was dead-lettered"
            );
        }
    }

    /// Records or clears a lane's target error. Logs the first failure and the recovery. Messages about further
    /// failures are rate-limited.
    pub fn note(&self, lane: usize, error: Option<&str>) {
        let mut lane_errors = lock(&self.lane_errors);
        match error {
            Some(reason) => {
                if self.error_log.allows() || lane_errors.is_empty() {
                    tracing::warn!(
                        bridge = self.name,
                        reason,
                        "the target is not accepting events; they are held and will be retried"
                    );
                }
                *lock(&self.last_error) = Some(reason.to_owned());
                lane_errors.insert(lane, reason.to_owned());
            }
            None => {
                if lane_errors.remove(&lane).is_some() && lane_errors.is_empty() {
                    tracing::info!(bridge = self.name, "the target is accepting events again");
                }
            }
        }
    }

    /// Records or clears a stall, unless a lane has a more specific error.
    pub fn note_stall(&self, is_stalled: bool) {
        const NO_LANE: usize = usize::MAX;
        let is_unexplained = is_stalled && lock(&self.lane_errors).keys().all(|lane| *lane == NO_LANE);
        self.note(NO_LANE, is_unexplained.then_some("the target has stopped reading or responding"));
    }

    /// Logs a failure to report an outcome. The engine will redeliver the event.
    pub fn log_report_error(&self, result: Result<(), Error>) {
        if let Err(error) = result {
            tracing::warn!(bridge = self.name, %error, "cannot report an event's outcome to the engine");
        }
    }

    /// Returns why the reader no longer follows its topics to other streams.
    pub fn pinning_problem(&self) -> Option<String> {
        let (node, stream) = self.node.as_ref().zip(self.pinned_stream.get())?;
        Some(format!(
            "some of its topics have become replicated. To avoid duplicates, only the first address is read for them, \
             and {node} only for the stream `{stream}`: set `stream: {stream}`, and add a bridge for each other stream"
        ))
    }

    pub fn has_subscribed(&self) -> bool {
        lock(&self.subscription).is_some()
    }

    /// Returns the log that the reader is currently subscribed to.
    pub fn source(&self) -> Option<Arc<LogIds>> {
        let subscription = lock(&self.subscription).clone();
        subscription.filter(|(handle, _)| handle.is_subscribed()).map(|(_, ids)| ids)
    }

    pub fn is_subscribed(&self) -> bool {
        self.source().is_some()
    }

    pub fn is_failing(&self) -> bool {
        !lock(&self.lane_errors).is_empty()
    }
}

/// Fails with one line for each reason why a bridge is not ready.
pub fn readiness(statuses: &[Arc<BridgeStatus>]) -> Result<(), String> {
    let problems: String = statuses.iter().flat_map(|status| status.problems()).collect();
    problems.is_empty().ok_or(problems)
}

/// The name, type, help text and reader of a metric.
type Metric = (&'static str, &'static str, &'static str, fn(&BridgeStatus) -> u64);

pub fn families() -> [Metric; 16] {
    [
        ("events_read_total", "counter", "Events received from the engine.", |s| s.total(|reader| &reader.read)),
        ("events_delivered_total", "counter", "Events that the target has confirmed.", |s| {
            s.total(|reader| &reader.delivered)
        }),
        ("events_discarded_total", "counter", "Delivered events that the rules of a file target discarded.", |s| {
            s.total(|reader| &reader.discarded)
        }),
        (
            "events_filtered_total",
            "counter",
            "Events that `where` left out in the gateway; not counted as read.",
            |s| s.total(|reader| &reader.filtered),
        ),
        (
            "events_incomplete_total",
            "counter",
            "Delivered events that a table, view or series stored only in part.",
            |s| s.total(|reader| &reader.incomplete),
        ),
        ("events_rejected_total", "counter", "Events rejected by the target and dead-lettered in the engine.", |s| {
            s.total(|reader| &reader.rejected)
        }),
        (
            "events_missed_total",
            "counter",
            "Upper bound on the events deleted from the engine's log before they were read; includes other topics.",
            |s| s.total(|reader| &reader.missed),
        ),
        ("failed_attempts_total", "counter", "Batches that had to be retried.", |s| {
            s.total(|reader| &reader.failed_attempts)
        }),
        ("held_events", "gauge", "Events that have been read but not yet delivered or rejected.", |s| {
            s.running().iter().map(|reader| reader.unsettled()).sum()
        }),
        ("target_up", "gauge", "1 if the target is accepting events, 0 if the last attempt on any lane failed.", |s| {
            u64::from(s.target_error().is_none())
        }),
        ("engine_up", "gauge", "1 if the bridge is subscribed to every node that it needs, or is a standby.", |s| {
            u64::from(s.engine_problems().is_empty())
        }),
        ("standby", "gauge", "1 if another gateway is running this bridge, 0 otherwise.", |s| {
            u64::from(s.is_standby())
        }),
        ("events_over_value_limit_total", "counter", "Events named `other` because of max_field_values.", |s| {
            s.total(|reader| &reader.over_value_limit)
        }),
        ("events_emptied_total", "counter", "Events whose whole payload the shape removed.", |s| {
            s.total(|reader| &reader.emptied)
        }),
        (
            "possible_duplicates_total",
            "counter",
            "Events resent to syslog, Kafka, ClickHouse or a file, or also sent by another gateway.",
            |s| s.total(|reader| &reader.possible_duplicates) + s.repeated_after_stop.load(Ordering::Relaxed),
        ),
        ("dns_failures_total", "counter", "Reverse DNS lookups that failed or took too long.", |s| {
            s.total(|reader| &reader.dns_failures)
        }),
    ]
}

pub fn metrics(statuses: &[Arc<BridgeStatus>]) -> String {
    let mut text = String::new();
    for (name, kind, help, read) in families() {
        let name = format!("eventstream_gateway_{name}");
        let mut family = Family::new(&mut text, &name, kind, help);
        statuses.iter().for_each(|status| family.sample([("bridge", &*status.name)], read(status)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_family_has_help_and_a_value_for_each_bridge() {
        let statuses = ["a", "b\"c"].map(|name| Arc::new(BridgeStatus::new(name.to_owned())));
        let readers = [0, 0, 1].map(|bridge| statuses[bridge].add_reader(None, None, Vec::new()));
        readers[0].read.store(1, Ordering::Relaxed);
        readers[1].read.store(2, Ordering::Relaxed);
        readers[2].note(0, Some("down"));
        let text = metrics(&statuses);
        assert!(text.contains("\neventstream_gateway_events_read_total{bridge=\"a\"} 3\n"), "{text}");
        assert!(text.contains("\neventstream_gateway_target_up{bridge=\"b\\\"c\"} 0\n"), "{text}");
        assert_eq!((text.matches("# HELP").count(), text.lines().count()), (16, 16 * 4));
        assert_eq!(statuses[1].problems().len(), 2, "both the engine and the target should be reported");
        readers[2].note(0, None);
        assert_eq!(statuses[1].problems().len(), 1);
    }
}
