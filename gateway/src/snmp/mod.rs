//! Polls routers for the names and speeds of their interfaces, and writes them to a lookup table for the engine.
//!
//! ```text
//! agent  reads one router's interfaces
//! table  the CSV file
//! ```
//!
//! - **Threads**: each router has a task, so that none waits for another, and one thread writes the file. They run until
//!   the process exits.
//! - **Invariant**: only a complete list of interfaces replaces a router's rows, and an error erases no cell.

#[cfg(feature = "snmp")]
mod agent;
mod table;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use eventstream_text::prometheus::Family;
use eventstream_text::throttle::Throttle;

use self::table::{Interfaces, Table};
use crate::config::{Router, Snmp};
use crate::sync::lock;

pub const METRIC: &str = "snmp_up";
pub const METRIC_HELP: &str = "1 if a router's last poll succeeded and is in the table of interfaces, 0 otherwise.";
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// Minimum time between two writes. The engine reads a file only once it has stayed the same for up to a second.
const WRITE_PAUSE: Duration = Duration::from_millis(1500);
/// Time after which an unchanged table is written again, to show the engine that the gateway is running.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(600);

type Poll = Result<Interfaces, String>;

/// The value of [`METRIC`] for each router that has been polled.
#[derive(Clone, Default)]
pub struct RouterStates(Arc<Mutex<BTreeMap<IpAddr, bool>>>);

impl RouterStates {
    pub fn metrics(&self) -> String {
        let (mut text, name) = (String::new(), format!("eventstream_gateway_{METRIC}"));
        let mut family = Family::new(&mut text, &name, "gauge", METRIC_HELP);
        for (exporter, is_up) in &*lock(&self.0) {
            family.sample([("exporter", &*exporter.to_string())], u8::from(*is_up));
        }
        text
    }
}

pub fn start(config: Snmp) -> Result<RouterStates, String> {
    let ((sender, polls), states) = (mpsc::channel(), RouterStates::default());
    let failed = |error| format!("snmp: cannot start a thread: {error}");
    for router in config.routers.clone() {
        let sender = sender.clone();
        tokio::spawn(async move {
            loop {
                let result = poll(&router, config.timeout).await;
                let delay = if result.is_ok() { config.interval } else { config.interval.min(RETRY_DELAY_MAX) };
                let Ok(()) = sender.send((router.exporter, result)) else { return };
                tokio::time::sleep(delay).await;
            }
        });
    }
    let own = states.clone();
    thread::Builder::new().name("snmp-table".into()).spawn(move || write(&config, &polls, &own)).map_err(failed)?;
    Ok(states)
}

#[cfg(feature = "snmp")]
async fn poll(router: &Router, timeout: Duration) -> Poll {
    // The library parses untrusted responses, so a task contains its panics.
    let own = router.clone();
    let result = tokio::spawn(async move { agent::interfaces(&own, timeout).await }).await;
    let result = result.unwrap_or_else(|_| Err("the response cannot be decoded".to_owned()));
    result.map_err(|error| format!("{}: {error}", router.address()))
}

#[cfg(not(feature = "snmp"))]
async fn poll(_: &Router, _: Duration) -> Poll {
    Err("this gateway was built without SNMP".to_owned())
}

/// Keeps the file up to date with the polls.
fn write(config: &Snmp, polls: &Receiver<(IpAddr, Poll)>, states: &RouterStates) {
    let mut table = Table::new(config.routers.iter().map(|router| router.exporter), &config.file);
    let (mut written_at, error_log) = (None::<Instant>, Throttle::<60>::default());
    loop {
        let first = match polls.recv_timeout(RETRY_DELAY_MAX) {
            Err(RecvTimeoutError::Disconnected) => return,
            first => first.ok(),
        };
        for (exporter, poll) in first.into_iter().chain(polls.try_iter()) {
            let outcome = poll.as_ref().map(|found| (found.all.len(), found.errors.join("; "))).map_err(String::clone);
            if !table.update(exporter, poll) {
                continue;
            }
            written_at = None;
            match outcome {
                Ok((interfaces, error)) if error.is_empty() => {
                    tracing::info!(%exporter, interfaces, "polled a router by SNMP")
                }
                Ok((_, error)) => tracing::warn!(%exporter, error, "cannot read a column; keeping its last values"),
                Err(error) => tracing::warn!(%exporter, error, "cannot poll a router; retrying, and keeping its names"),
            }
        }
        if written_at.is_none_or(|at| at.elapsed() >= RENEWAL_INTERVAL) || !config.file.exists() {
            let result = table.save(&config.file, 2 * RENEWAL_INTERVAL);
            written_at = result.is_ok().then(Instant::now);
            if let Some(error) = result.err().filter(|_| error_log.allows()) {
                let file = config.file.display();
                tracing::error!(%file, %error, "cannot write the table of interfaces; retrying. Check `snmp.file`");
            }
        }
        *lock(&states.0) =
            table.outcomes().map(|(exporter, is_ok)| (exporter, is_ok && written_at.is_some())).collect();
        thread::sleep(WRITE_PAUSE);
    }
}
