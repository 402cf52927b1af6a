//! Fixtures for tests of the gateway's bridges: the gateway process, an HTTP target, and load.

pub mod carbon;
pub mod conformance;
pub mod files;
pub mod mocks;
pub mod parquet;
mod process;
pub mod relay;
pub mod siem;
mod status;
pub mod web;

use std::fs;
use std::time::Duration;

use eventstream_client::{Message, Options, Publisher};
use eventstream_support::wait;
use rustix::process::Pid;
use serde_json::Value;

pub use self::process::{Gateway, check, check_with, schema};
pub use self::status::StatusPort;
use crate::chosen;
use crate::data_directory::DataDir;
use crate::engine_process::{Engine, Setup};

pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of topics, large enough to spread events evenly over the lanes.
pub const TOPICS: u64 = 64;

/// Size of the workload in crash tests.
pub struct Load {
    pub events: u64,
    pub kills: u64,
}

impl Load {
    /// Returns a small workload, unless `BRIDGE_EVENTS` and `BRIDGE_KILLS` override it.
    pub fn chosen() -> Self {
        Self { events: chosen("BRIDGE_EVENTS", 40_000), kills: chosen("BRIDGE_KILLS", 6) }
    }

    /// Returns the maximum number of events that a target may receive twice. `events` is the number of events in one
    /// batch, multiplied by the number of lanes.
    ///
    /// Every second fault kills the gateway, which can repeat four batches per lane. Each of the other faults can
    /// repeat one batch per lane.
    pub fn repeated_max(&self, events: u64) -> u64 {
        (4 * self.kills.div_ceil(2) + self.kills / 2) * events
    }
}

pub fn engine(dir: &DataDir) -> Engine {
    Setup::default().config(&dir.storage("fsync: every")).start()
}

pub fn publish(engine: &Engine, payloads: impl Iterator<Item = String>) {
    publish_to(
        engine,
        (0..).zip(payloads).map(|(number, payload): (u64, _)| (format!("orders/{}", number % TOPICS), payload.into())),
    );
}

/// Publishes pairs of topic and payload.
pub fn publish_to(engine: &Engine, events: impl IntoIterator<Item = (String, Vec<u8>)>) {
    let options = Options { max_outstanding: 32_768, ..Options::default() };
    let publisher = Publisher::with_options(&format!("127.0.0.1:{}", engine.tcp_port()), options).unwrap();
    for (topic, payload) in events {
        publisher.publish(Message::new(&topic, &payload)).unwrap();
    }
    publisher.flush().unwrap();
}

pub fn wait_until(what: &str, is_so: impl FnMut() -> bool) {
    assert!(wait::until(WAIT_TIMEOUT, 20, is_so), "timed out after {WAIT_TIMEOUT:?} waiting for {what}");
}

/// Returns the engine's child process, which runs the bridges in its file. Fails if it has several.
pub fn child_of(engine: &Engine) -> Option<Pid> {
    let parent = format!("\nPPid:\t{}\n", engine.pid().as_raw_nonzero());
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let own = processes.filter(|it| fs::read_to_string(it.path().join("status")).is_ok_and(|it| it.contains(&parent)));
    let mut children = Vec::from_iter(own.filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?)));
    // One can have been replaced during the scan.
    children.retain(|child| rustix::process::test_kill_process(*child).is_ok());
    assert!(children.len() <= 1, "{children:?}");
    children.pop()
}

/// Returns the bridge's consumer group, as `subscriptions list` shows it.
pub fn group(engine: &Engine) -> Value {
    engine.request("subscriptions")[0].clone()
}

/// Waits for at least one dead letter and returns the listing. The wait is needed because the gateway counts a
/// rejection before it notifies the engine.
pub fn dead_letters(engine: &Engine) -> String {
    wait_until("the dead letter", || !engine.ask(&["dlq", "list"]).is_empty());
    engine.ask(&["dlq", "list"])
}
