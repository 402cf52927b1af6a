//! Durable subscriptions and consumer groups. No accepted event is missed when the engine or a client is killed, and
//! acknowledged deliveries are not repeated.

mod groups;
mod hung;
mod kills;
mod many;
mod move_model;
mod moves;
mod names;
pub mod redelivery;
mod streams;
mod taking_over;

use std::io::Write as _;

use eventstream_core::frame::Priority;
use eventstream_tests::acks::{Reader, frame_with_ack};
use eventstream_tests::client::connect;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};

/// A frame size limit low enough to allow the minimum segment size. A segment must hold two maximum-size frames.
const LIMITS: &str = "limits: {frame_bytes: 262144}\n";

fn start(dir: &DataDir, more: &str) -> Engine {
    let storage = dir.storage("segment_bytes: 1048576, retention_bytes: 1073741824");
    Setup::default().config(&(storage + LIMITS + more)).start()
}

/// Publishes one event for each payload, and waits until all are durable.
pub fn publish(engine: &Engine, topic: &str, payloads: &[&[u8]]) {
    publish_as(engine, None, topic, payloads);
}

/// Like `publish`, with an optional event ID.
fn publish_as(engine: &Engine, id: Option<u64>, topic: &str, payloads: &[&[u8]]) {
    let mut stream = connect(engine.tcp_port());
    let mut reader = Reader::new(&stream);
    for payload in payloads {
        stream.write_all(&frame_with_ack(Priority::Medium, id, topic, payload)).expect("the write succeeds");
    }
    reader.read(payloads.len());
}
