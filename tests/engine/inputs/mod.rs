//! Raw inputs: datagrams, lines and streams of lines arrive by port, get the right topic, and are all counted.

mod alerts;
mod bursts;
mod captures;
mod copies;
pub mod decoding;
mod extract;
mod feeds;
mod flow_sets;
mod formats;
mod late_rows;
mod lookups;
mod messages;
mod model;
mod reload;
mod senders;
mod steered;
mod streams;
mod summary_metrics;
mod templates;

use eventstream_tests::engine_process::Engine;
use serde_json::Value;

/// Returns an input's ledger counts: datagrams received, parsed and malformed, and events.
fn flow(report: &Value, name: &str) -> [u64; 4] {
    let inputs = report["ledger"]["inputs"].as_array().expect("inputs are reported");
    let input = inputs.iter().find(|input| input["name"] == name).unwrap_or_else(|| panic!("no input {name}"));
    let number = |path: &str| input.pointer(path).and_then(Value::as_u64).unwrap_or(0);
    [number("/datagrams/received"), number("/datagrams/parsed"), number("/datagrams/malformed"), number("/events")]
}

/// Waits until an input has produced `count` events.
fn wait_for_events(engine: &Engine, name: &str, count: u64) {
    engine.wait_until(&format!("{count} events of {name}"), |report| flow(report, name)[3] >= count);
}
