//! What is no frame comes in by its port: datagrams, lines and streams of lines, each an event of the right topic, all of them counted.

#[path = "engine_inputs/feeds.rs"]
mod feeds;
#[path = "engine_inputs/formats.rs"]
mod formats;
#[path = "engine_inputs/reload.rs"]
mod reload;
#[path = "engine_inputs/senders.rs"]
mod senders;
#[path = "engine_inputs/steered.rs"]
mod steered;

use std::net::{TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};

use eventstream_tests::engine_process::Engine;
use serde_json::Value;

/// Free ports, for UDP and TCP alike, each handed out once. They are below 32768, where the kernel's ephemeral ports begin, so that no
/// socket that binds port 0 gets one before the engine does.
fn free_ports<const N: usize>() -> [u16; N] {
    static TRIED: AtomicU16 = AtomicU16::new(0);
    // Another run of these tests on the same host most likely begins elsewhere.
    let first = 20_000 + (std::process::id() % 100) as u16 * 100;
    let is_free = |port: &u16| {
        let tcp = TcpListener::bind(("::", *port)).or_else(|_| TcpListener::bind(("0.0.0.0", *port)));
        tcp.and_then(|tcp| UdpSocket::bind(tcp.local_addr()?)).is_ok()
    };
    std::array::from_fn(|_| {
        let ports = std::iter::repeat_with(|| first + TRIED.fetch_add(1, Ordering::Relaxed));
        ports.take_while(|port| *port < 32_768).find(is_free).expect("a free port")
    })
}

/// What the ledger says of an input: datagrams received, parsed and malformed, events.
fn flow(report: &Value, name: &str) -> [u64; 4] {
    let inputs = report["ledger"]["inputs"].as_array().expect("inputs are reported");
    let input = inputs.iter().find(|input| input["name"] == name).unwrap_or_else(|| panic!("no input {name}"));
    let number = |path: &str| input.pointer(path).and_then(Value::as_u64).unwrap_or(0);
    [number("/datagrams/received"), number("/datagrams/parsed"), number("/datagrams/malformed"), number("/events")]
}

/// Waits until an input has given `count` events.
fn wait_for_events(engine: &Engine, name: &str, count: u64) {
    engine.wait_until(&format!("{count} events of {name}"), |report| flow(report, name)[3] >= count);
}
