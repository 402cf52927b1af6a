//! Reports a bridge's state to the engine, for `eventstream status`, `top` and the web page.
//!
//! - **Thread**: the reader thread.
//! - **Overload**: only changes are sent, so an engine that does not read cannot fill the socket.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use eventstream_client::Subscriber;
use serde_json::{Value, json};

use crate::status::{Status, lock};

const INTERVAL: Duration = Duration::from_millis(250);
/// These limits keep a report within the size of a request.
const ERROR_BYTES_MAX: usize = 400;
const FIELDS_MAX: usize = 8;

#[derive(Default)]
pub struct Reporter {
    checked_at: Option<Instant>,
    sent: Value,
    omission: Option<String>,
    logged_fields: BTreeSet<String>,
}

impl Reporter {
    /// Makes the next call send the state even if it is unchanged, for a new connection that omits `left_out` streams.
    pub fn repeat(&mut self, left_out: &[String]) {
        self.omission = (!left_out.is_empty()).then(|| {
            format!("it omits its topics in the streams {}; use one bridge with `stream` for each", left_out.join(", "))
        });
        (self.checked_at, self.sent) = (None, Value::Null);
    }

    /// Sends the state if that is due. `unseen` returns the fields in conditions that no event has had.
    pub fn report(
        &mut self,
        subscriber: &Subscriber,
        status: &Status,
        unseen: impl FnOnce(Instant) -> BTreeSet<String>,
    ) {
        let now = Instant::now();
        if self.checked_at.is_some_and(|at| now < at + INTERVAL) {
            return;
        }
        self.checked_at = Some(now);
        let unseen = unseen(now);
        for field in unseen.iter().filter(|field| self.logged_fields.insert((*field).clone())) {
            tracing::warn!(
                bridge = status.name,
                field,
                "a `where` tests a field that no event has had; check its name, and the input's `decode`"
            );
        }
        let [delivered, discarded, filtered, rejected] =
            [&status.delivered, &status.discarded, &status.filtered, &status.rejected]
                .map(|it| it.load(Ordering::Relaxed));
        let (is_failing, error) = (status.is_failing(), lock(&status.last_error).clone());
        let (state, error) = match &self.omission {
            _ if is_failing => ("failing", error),
            Some(omission) => ("partial", Some(omission.clone())),
            None => ("running", error),
        };
        let state = json!({
            "name": status.name,
            "state": state,
            "delivered": delivered.saturating_sub(discarded),
            "skipped": discarded + filtered,
            "rejected": rejected,
            "last_error": error.as_ref().map(|error| &error[..error.floor_char_boundary(ERROR_BYTES_MAX)]),
            "unseen_fields": Vec::from_iter(unseen.iter().take(FIELDS_MAX)),
        });
        if state != self.sent {
            status.log_report_error(subscriber.handle().report_bridge(&state));
            self.sent = state;
        }
    }
}
