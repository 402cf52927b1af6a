//! Tests that an engine that falls behind in zero-copy mode drops only its own packets, and counts them.

use std::time::{Duration, Instant};

use eventstream_support::process::capture;
use eventstream_tests::engine_process::{Setup, count};
use eventstream_tests::held::Held;

use super::wire::{ENGINE_IP, Wire};
use super::{finish, modes};

/// 7,000 datagrams per second.
const DELAY_NS: u32 = 143_000;

/// Sends a few pings, each of which must be answered within two seconds.
fn assert_no_ping_is_lost(wire: &Wire, when: &str) {
    let pings = format!("set -e; for _ in 1 2 3 4 5; do ping -c 1 -W 2 {ENGINE_IP}; done");
    capture(&mut wire.senders(&pings)).unwrap_or_else(|error| panic!("{when}: {error}"));
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_slow_disk_loses_no_ping_and_every_datagram_is_counted() {
    let (wire, data) = (Wire::to("nic1"), tempfile::tempdir().unwrap());
    let config = format!(
        "xdp: {{frames: 2048}}\nstorage: {{directory: {}, buffer_bytes: 2097152}}\n\
         layout: {{mode: explicit, runners: [{{name: rx, agents: ['xdp-*']}}, {{name: data, agents: ['*']}}]}}\n",
        data.path().display()
    );
    let engine = Setup::default().interface("nic1").control("backlog_bytes: 2097152").config(&config).start();
    assert_eq!(modes(&engine), ["xdp-native-zerocopy"; 4]);
    let flood = wire.flood_with(engine.udp_port(), 0, DELAY_NS, "pkt_size 1400");

    let syncer = Held::thread(&engine, "sync");
    for _ in 0..6 {
        syncer.run_until(libc::SYS_fdatasync);
        let synced_at = Instant::now() + Duration::from_millis(400);
        assert_no_ping_is_lost(&wire, "during a sync");
        std::thread::sleep(synced_at.saturating_duration_since(Instant::now()));
    }
    drop(syncer);

    // A stalled dispatcher releases no frames at all.
    let dispatcher = Held::data_thread(&engine);
    let before = count(&engine.status(), "/datagrams/steered");
    engine.wait_until("more packets than frames", |report| count(report, "/datagrams/steered") > before + 5 * 2048);
    assert_no_ping_is_lost(&wire, "with full rings");
    engine.set_state("paused");
    assert_no_ping_is_lost(&wire, "while paused");
    drop(dispatcher);
    engine.set_state("running");

    let sent = flood.stop();
    let outcomes = ["consumed", "kernel/rx_ring_full"].map(|name| format!("/datagrams/{name}"));
    engine.wait_until(&format!("{sent} outcomes"), |report| {
        outcomes.iter().map(|path| count(report, path)).sum::<u64>() == sent
    });
    let ended = finish(engine);
    let (counts, drops) = (outcomes.map(|path| ended.count(&path)), &ended.report["nic_drops"][0]);
    println!("{sent} sent; consumed, and dropped at a full ring: {counts:?}; {drops}");
    assert!(!counts.contains(&0) && drops["is_loss_unknown"] == false, "{}", ended.report["ledger"]["datagrams"]);
}
