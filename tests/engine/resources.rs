//! Tests that the engine's memory use and wakeup rate scale with its load.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;

/// Reads a number from the `status` file of the engine's data thread.
fn data_thread_status(engine: &Engine, key: &str) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", engine.pid().as_raw_nonzero())).unwrap();
    let mut statuses = threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
    let status = statuses.find(|status| status.starts_with("Name:\tdata\n")).expect("a data thread");
    let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn unused_buffers_are_resident_only_if_a_thread_spins() {
    let [sleeping, spinning] = ["backoff", "busy_spin"].map(|idle| {
        let directory = DataDir::new();
        let config = format!("{}\nlayout: {{mode: shared, idle: {idle}}}\n", directory.storage(""));
        let engine = Setup::default().config(&config).start();
        let resident_mib = data_thread_status(&engine, "RssAnon") / 1024;
        engine.drain().assert_balanced();
        resident_mib
    });
    // The deduplication table alone has 52 MiB.
    assert!(sleeping + 100 < spinning, "{sleeping} MiB with backoff, {spinning} MiB with busy_spin");
}

#[test]
fn steady_datagrams_share_wakeups_and_all_reach_the_log() {
    const COUNT: u64 = 2_000;
    let ([port], directory) = (free_ports(), DataDir::new());
    let input = format!("inputs: [{{udp_port: {port}, format: datagram, topic: syslog}}]");
    let config = format!("{}\n{input}\nlayout: {{mode: shared, coalesce_us: 10000}}\n", directory.storage(""));
    let engine = Setup::default().config(&config).start();
    let before = data_thread_status(&engine, "voluntary_ctxt_switches");
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for _ in 0..COUNT {
        socket.send_to(b"<13>a message", (Ipv4Addr::LOCALHOST, port)).unwrap();
        std::thread::sleep(Duration::from_micros(100));
    }
    let wakeups = data_thread_status(&engine, "voluntary_ctxt_switches") - before;
    // The last datagrams are still waiting for the timer when the shutdown starts.
    let exited = engine.drain();
    exited.assert_balanced();
    // A logged event counts as processed only once it has been synced.
    assert_eq!(exited.processed(), COUNT);
    assert!(wakeups < COUNT * 3 / 4, "{wakeups} wakeups for {COUNT} datagrams");
}
