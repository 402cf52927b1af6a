//! Reports a bridge's state to the engine, for `eventstream status`, `top` and the web page.
//!
//! - **Thread**: each reader reports through its subscription. The main thread reports whole bridges in the engine's
//!   file, also those that are not subscribed.
//! - **Overload**: only changes are sent, so an engine that does not read cannot fill the socket.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eventstream_client::Subscriber;
use serde_json::{Value, json};

use crate::config::{Bridge, Target};
use crate::status::{BridgeStatus, Status};
use crate::sync::lock;

const INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a bridge that has not subscribed is down.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without a response after which a target is failing, whatever its own timeout. A write to a file has none.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// These limits keep a report within the size of a request.
const ERROR_BYTES_MAX: usize = 400;
const FIELDS_MAX: usize = 8;

#[derive(Default)]
pub struct Reporter {
    checked_at: Option<Instant>,
    sent: Value,
    logged_fields: BTreeSet<String>,
    /// The number of sends, outcomes and failed attempts while events are held, and the time at which that last changed.
    activity: Option<(u64, Instant)>,
}

impl Reporter {
    /// Makes the next call send the state even if it is unchanged, for a new connection.
    pub fn repeat(&mut self) {
        (self.checked_at, self.sent) = (None, Value::Null);
    }

    /// Sends the state if that is due. `unseen` returns the fields in conditions that no event has had.
    pub fn report(
        &mut self,
        subscriber: &Subscriber,
        config: &Bridge,
        status: &Arc<Status>,
        unseen: impl FnOnce(Instant) -> BTreeSet<String>,
    ) {
        let now = Instant::now();
        if self.checked_at.is_some_and(|at| now < at + INTERVAL) {
            return;
        }
        self.checked_at = Some(now);
        // The upload of a Parquet file can take much longer.
        if !config.is_exclusive() {
            self.check_for_stall(status, config.hold_time(), now);
        }
        let unseen = unseen(now);
        for field in unseen.iter().filter(|field| self.logged_fields.insert((*field).clone())) {
            tracing::warn!(
                bridge = status.name,
                field,
                "a `where` tests a field that no event has had; check its name, and the input's `decode`"
            );
        }
        *lock(&status.unseen_fields) = unseen;
        let state = of_readers(config, std::slice::from_ref(status), None);
        if state != self.sent {
            status.log_report_error(subscriber.handle().report_bridge(&state));
            self.sent = state;
        }
    }

    /// Reports a target whose writers are blocked, and so cannot do that themselves.
    fn check_for_stall(&mut self, status: &Status, hold_time: Duration, now: Instant) {
        let counters = [&status.begun, &status.delivered, &status.rejected, &status.failed_attempts];
        let count = counters.iter().map(|it| it.load(Ordering::Relaxed)).sum();
        let unchanged = self.activity.filter(|(earlier, _)| *earlier == count);
        self.activity = (status.unsettled() > 0).then(|| unchanged.unwrap_or((count, now)));
        status.note_stall(self.activity.is_some_and(|(_, since)| now >= since + hold_time + STALL_TIMEOUT));
    }
}

/// Returns the state of a whole bridge.
pub fn of_bridge(config: &Bridge, status: &BridgeStatus, started_at: Option<Instant>) -> Value {
    let (readers, disconnected) = (status.running(), status.disconnected());
    let error = status.failure().or_else(|| disconnected.iter().find_map(|reader| lock(&reader.engine_error).clone()));
    let is_overdue = started_at.is_some_and(|at| at.elapsed() > START_TIMEOUT);
    let idle = match error {
        Some(_) if config.origin.plan.wait_reason.is_some() => Some(("waiting", error)),
        Some(_) => Some(("down", error)),
        None if readers.iter().any(|reader| reader.is_subscribed()) => None,
        None if status.is_standby() => Some(("standby", None)),
        None if is_overdue && !readers.iter().any(|reader| reader.has_subscribed()) => {
            Some(("down", Some("its start hangs; check the files and directories that it uses".to_owned())))
        }
        None => Some(("starting", None)),
    };
    of_readers(config, &readers, idle)
}

/// `idle` is the state and the reason of a bridge that does not read.
fn of_readers(config: &Bridge, readers: &[Arc<Status>], idle: Option<(&str, Option<String>)>) -> Value {
    let total =
        |counter: fn(&Status) -> &AtomicU64| readers.iter().map(|it| counter(it).load(Ordering::Relaxed)).sum::<u64>();
    let last_error = |reader: &Arc<Status>| lock(&reader.last_error).clone();
    let (state, error) = idle
        .or_else(|| readers.iter().find(|reader| reader.is_failing()).map(|reader| ("failing", last_error(reader))))
        .or_else(|| readers.iter().find_map(|reader| lock(&reader.omission).clone()).map(|it| ("partial", Some(it))))
        .unwrap_or_else(|| ("running", readers.iter().find_map(last_error)));
    let unseen = BTreeSet::from_iter(readers.iter().flat_map(|reader| lock(&reader.unseen_fields).clone()));
    let local = Vec::from_iter(readers.iter().filter(|it| it.source().is_some_and(|log| !log.is_replicated())));
    json!({
        "name": config.name,
        "state": state,
        "delivered": total(|it| &it.delivered).saturating_sub(total(|it| &it.discarded)),
        "skipped": total(|it| &it.discarded) + total(|it| &it.filtered),
        "rejected": total(|it| &it.rejected),
        "missed": total(|it| &it.missed),
        "emptied": total(|it| &it.emptied),
        "merges_rows": matches!(config.target, Target::Graphite(_)),
        "has_local_events": matches!(local[..], [only] if only.read.load(Ordering::Relaxed) > 0),
        "last_error": error.as_ref().map(|error| &error[..error.floor_char_boundary(ERROR_BYTES_MAX)]),
        "unseen_fields": Vec::from_iter(unseen.iter().take(FIELDS_MAX)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_failing_while_it_responds_to_nothing() {
        let status = Status::default();
        let mut reporter = Reporter::default();
        let start = Instant::now();
        // With a hold time of 5 s, the limit is 20 s.
        for (case, seconds, read, delivered, is_failing) in [
            ("idle", 0, 0, 0, false),
            ("the first events", 100, 2, 0, false),
            ("slow", 119, 3, 0, false),
            ("stalled", 120, 3, 0, true),
            ("a response", 121, 3, 1, false),
            ("idle again", 200, 3, 3, false),
        ] {
            status.read.store(read, Ordering::Relaxed);
            status.delivered.store(delivered, Ordering::Relaxed);
            reporter.check_for_stall(&status, Duration::from_secs(5), start + Duration::from_secs(seconds));
            assert_eq!(status.is_failing(), is_failing, "{case}");
        }
    }
}
