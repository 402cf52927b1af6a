//! Runs the bridges.
//!
//! ```text
//! nodes     starts one reader for the engine or cluster, or one for each node
//! reader    keeps the subscription open, and runs a writer thread per lane
//! ahead     reads beyond `max_in_flight` through a second subscription
//! cursor    tracks how far both subscriptions have read a stream
//! router    distributes events to the lanes
//! progress  reports the outcomes of events to the engine
//! report    reports the bridge's state to the engine
//! ```
//!
//! - **Ordering**: all events of a topic from one log go through the same lane, one batch at a time.
//! - **Shutdown**: the readers stop, the writers flush their events if the target accepts them, and the final acks are
//!   sent.

mod ahead;
mod cursor;
mod nodes;
mod progress;
mod reader;
mod report;
mod router;

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use tokio::sync::mpsc;

use self::nodes::Launcher;
use crate::config::Config;
use crate::status::BridgeStatus;

/// Read timeout while events are flowing. A subscription counts as idle if nothing arrives within this time.
const BUSY_POLL_TIMEOUT: Duration = Duration::from_millis(1);
/// How long an idle subscription is left unread while another one is busy.
const IDLE_PAUSE: Duration = Duration::from_millis(10);
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A one-shot shutdown signal shared by all threads.
#[derive(Default)]
pub struct Stop {
    is_requested: Mutex<bool>,
    has_changed: Condvar,
}

impl Stop {
    pub fn request(&self) {
        *self.is_requested.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.has_changed.notify_all();
    }

    fn is_requested(&self) -> bool {
        *self.is_requested.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits up to `timeout` for the signal. Returns whether shutdown was requested.
    fn wait(&self, timeout: Duration) -> bool {
        let state = self.is_requested.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.has_changed.wait_timeout_while(state, timeout, |is_requested| !*is_requested);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

/// The running bridges of a configuration.
pub struct Bridges {
    statuses: Vec<Arc<BridgeStatus>>,
    failures: mpsc::UnboundedReceiver<String>,
}

impl Bridges {
    pub fn start(config: Config, stop: &Arc<Stop>) -> Result<Self, String> {
        let (failed, failures) = mpsc::unbounded_channel();
        let mut statuses = Vec::new();
        for bridge in config.bridges {
            let status = Arc::new(BridgeStatus::new(bridge.name.clone()));
            statuses.push(status.clone());
            let (engine, stop, failed) = (config.engine.clone(), stop.clone(), failed.clone());
            let launcher = Arc::new(Launcher { config: bridge, engine, status, merger: Arc::default(), stop, failed });
            match launcher.clone().start() {
                Err(error) if launcher.config.is_in_engine_file => {
                    drop(spawn("launcher", move || start_later(&launcher, error))?)
                }
                started => started?,
            }
        }
        Ok(Self { statuses, failures })
    }

    pub fn statuses(&self) -> Vec<Arc<BridgeStatus>> {
        self.statuses.clone()
    }

    /// Waits until a bridge fails, and returns its error. Meanwhile, logs the engines that cannot be reached.
    pub async fn failure(&mut self) -> String {
        loop {
            match tokio::time::timeout(CONNECTION_CHECK_INTERVAL, self.failures.recv()).await {
                Ok(None) if self.statuses.is_empty() => std::future::pending().await,
                Ok(error) => return error.unwrap_or_else(|| "a bridge stopped unexpectedly".to_owned()),
                Err(_) => self.statuses.iter().for_each(|status| status.log_disconnected()),
            }
        }
    }

    /// Waits for all subscribed readers to stop. A reader that never subscribed holds no events.
    pub async fn finish(&self) {
        while self.statuses.iter().flat_map(|status| status.running()).any(|reader| reader.has_subscribed()) {
            tokio::time::sleep(IDLE_PAUSE).await;
        }
    }
}

/// Retries a bridge that could not start, so that the others need not wait for it.
fn start_later(launcher: &Arc<Launcher>, error: String) {
    const RETRY_DELAY: Duration = Duration::from_secs(10);
    let mut started = Err(error);
    while let Err(error) = started {
        tracing::error!(%error, "a bridge cannot start; retrying, while its events wait in the log");
        started = if launcher.stop.wait(RETRY_DELAY) { Ok(()) } else { launcher.clone().start() };
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<thread::JoinHandle<()>, String> {
    thread::Builder::new().name(name.into()).spawn(run).map_err(|error| format!("cannot start a thread: {error}"))
}
