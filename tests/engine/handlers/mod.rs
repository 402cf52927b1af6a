//! Applications: handlers that emit, tick and keep state.

mod discards;
mod examples;
mod failures;
mod fields;
mod lifecycle;
mod rules;
mod streams;
mod ticks;
// Runs the examples' unit tests without further test binaries.
#[path = "../../../engine/examples/scan_detector.rs"]
#[allow(dead_code)]
mod scan_detector;
#[path = "../../../engine/examples/telemetry.rs"]
#[allow(dead_code)]
mod telemetry;

use std::time::Duration;

use eventstream_client::{Acknowledgement, Message};
use eventstream_control::engine::{Control, Engine};
use eventstream_storage::log::Trust;
use eventstream_support::wait;
use eventstream_tests::binaries;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::Setup;
use eventstream_tests::local::config;
use eventstream_worker::Handler;

/// Runs the telemetry example, with its state beside the data directory.
pub fn telemetry(setup: Setup, dir: &DataDir) -> Setup {
    let state = dir.path().with_file_name("");
    setup.binary(&binaries::example("telemetry")).environment("STATE_DIRECTORY", state.to_str().unwrap())
}

/// Returns the rest of the topic, and the payload, of each stored event whose topic starts with `prefix`.
pub fn stored(dir: &DataDir, prefix: &str) -> Vec<(String, String)> {
    let (events, _) = map_records(&dir.path().join("log/default"), Trust::Nothing, |record| {
        Some((record.event().topic().strip_prefix(prefix)?.to_owned(), text(record.event().payload())))
    });
    events.into_iter().flatten().collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into()
}

fn start<H: Handler + 'static>(yaml: &str, make: impl Fn() -> H + Send) -> Engine {
    let boxed = move |_, _| Box::new(make()) as Box<dyn Handler>;
    Engine::builder().config(config(yaml)).handlers(boxed).start().unwrap()
}

/// Returns the section for one node of a cluster that replicates `app/#`.
fn cluster(node: usize, ports: &[u16]) -> String {
    let nodes: String =
        (1..).zip(ports).map(|(id, port)| format!("{{id: {id}, address: '127.0.0.1:{port}'}},")).collect();
    format!("cluster: {{topics: ['app/#'], node: {node}, nodes: [{nodes}]}}\n")
}

/// Publishes events whose id is their payload, and waits for their acks.
fn publish(control: &Control, topic: &str, payloads: &[impl AsRef<str>]) -> Vec<Acknowledgement> {
    let publisher = control.publisher().unwrap();
    let id = |payload| format!("{payload:16}").into_bytes().try_into().unwrap();
    let send = |payload| publisher.publish(Message::new(topic, payload).id(id(payload))).unwrap();
    let receipts: Vec<_> = payloads.iter().map(AsRef::as_ref).map(send).collect();
    receipts.iter().map(|receipt| receipt.wait_for(WAIT_TIMEOUT).expect("an ack in time").unwrap()).collect()
}

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

#[track_caller]
fn eventually(is_done: impl FnMut() -> bool) {
    assert!(wait::until(WAIT_TIMEOUT, 2, is_done), "timed out");
}

fn sleep_ms(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}
