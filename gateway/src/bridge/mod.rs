//! Runs the bridges.
//!
//! ```text
//! supervisor  starts, replaces and stops the bridges
//! nodes       starts one reader for the engine or cluster, or one for each node or log
//! reader      keeps the subscription open, and runs a writer thread per lane
//! ahead       reads beyond `max_in_flight` through a second subscription
//! cursor      tracks how far both subscriptions have read a stream
//! selection   applies the `filter` and `where` under which an event was logged
//! router      distributes events to the lanes
//! shapers     shape the events on several threads while they wait in their lanes
//! progress    reports the outcomes of events to the engine
//! report      reports the bridge's state to the engine
//! ```
//!
//! - **Ordering**: all events of a topic from one log go through the same lane, one batch at a time.
//! - **Stopping**: the readers stop, the writers finish what they have begun to send, and the final acks are sent. All
//!   other events stay in the log.

mod ahead;
mod cursor;
mod nodes;
mod progress;
mod reader;
mod report;
mod router;
mod selection;
mod shapers;
mod supervisor;

use std::thread::{self, JoinHandle};
use std::time::Duration;

pub use self::ahead::suspend_scans;
pub use self::supervisor::Bridges;

/// Read timeout while events are flowing. A subscription counts as idle if nothing arrives within this time.
const BUSY_POLL_TIMEOUT: Duration = Duration::from_millis(1);
/// How long an idle subscription is left unread while another one is busy.
const IDLE_PAUSE: Duration = Duration::from_millis(10);
/// The warning about a bridge that has not stopped in time.
const UNACKNOWLEDGED: &str =
    "some events are still unacknowledged; the engine will redeliver them after the next start";

fn spawn<T: Send + 'static>(name: &str, run: impl FnOnce() -> T + Send + 'static) -> Result<JoinHandle<T>, String> {
    thread::Builder::new().name(name.into()).spawn(run).map_err(|error| format!("cannot start a thread: {error}"))
}
