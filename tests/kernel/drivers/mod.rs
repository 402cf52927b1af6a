//! Tests the engine on real NIC drivers, with zero-copy, four queues, two NUMA nodes and pktgen.
//!
//! These tests run in the VM of `cargo xtask vm`, whose NICs `nic0` and `nic1` are connected to each other. The engine
//! listens on `nic1`, and `nic0` sends from a separate network namespace. The VM is slow, so the loads are small and
//! every packet must arrive.

mod backpressure;
mod bond;
mod changes;
mod devices;
mod features;
mod host;
mod measurement;
mod models;
mod pktgen;
mod wire;

use std::collections::BTreeSet;

use eventstream_tests::engine_process::{Engine, Exited, Setup, count};

use wire::Wire;

fn modes(engine: &Engine) -> Vec<String> {
    engine.modes().into_iter().map(|(mode, _)| mode).collect()
}

/// The log lines of the findings `xdp_not_running` and `xdp_packets_cut`.
const XDP_FAULTS: [&str; 2] = ["does not run the XDP program", "packets arrive incomplete"];

/// Drains the engine, and checks that its ledger balances and that it has never suspected the driver.
fn finish(engine: Engine) -> Exited {
    let ended = engine.drain();
    ended.assert_balanced();
    assert!(!XDP_FAULTS.iter().any(|fault| ended.log.concat().contains(fault)), "{:#?}", ended.log);
    ended
}

/// Drains the engine, and checks that it received exactly `datagrams` datagrams, through AF_XDP.
fn assert_all_steered(engine: Engine, datagrams: u64) {
    let ended_at = |report: &serde_json::Value| {
        count(report, "/datagrams/consumed") + count(report, "/datagrams/socket_received") >= datagrams
    };
    engine.wait_until("all datagrams", ended_at);
    let ended = finish(engine);
    let ledger = &ended.report["ledger"]["datagrams"];
    let unserved = ended.count("/datagrams/passed_reasons/passed_no_socket");
    assert_eq!(unserved, 0, "datagrams arrived on a queue without a socket: {ledger:#}");
    // One correct checksum in 65,536 looks like a partial one. Generic XDP leaves that datagram to the kernel's socket.
    let ambiguous = ended.count("/datagrams/passed_reasons/passed_wrong_checksum");
    assert!(ambiguous <= 3, "{ledger:#}");
    let counts = ["steered", "consumed"].map(|name| ended.count(&format!("/datagrams/{name}")));
    assert_eq!(counts, [datagrams - ambiguous; 2], "{ledger:#}");
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn every_kernel_steers() {
    let wire = Wire::to("nic1");
    // The second configuration enables the remaining BPF features: the prefix map, the source table and atomic adds.
    for config in ["", "udp: {allow: [0.0.0.0/0], rate_per_source: 1000000}\n"] {
        let engine = Setup::default().interface("nic1").config(config).start();
        let modes = engine.modes();
        assert!(modes.len() == 4 && modes.iter().all(|(mode, _)| mode.starts_with("xdp-")), "{modes:?}");
        wire.send(&engine, 2_000);
        assert_all_steered(engine, 2_000);
    }
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn the_kernels_generator_floods_four_zero_copy_queues() {
    let wire = Wire::to("nic1");
    // The rx rings hold a whole run, however slow the emulator is.
    let engine = Setup::default().interface("nic1").config("xdp: {frames: 16384}\n").start();
    assert_eq!(modes(&engine), ["xdp-native-zerocopy"; 4]);
    let mut sent = 0;
    for copies in ["clone_skb 0", "clone_skb 4"] {
        sent += wire.flood_with(engine.udp_port(), 20_000, 50_000, copies).finish();
        engine.wait_until("all events", |report| count(report, "/events/accepted") >= sent);
    }
    wire.send_pktgen(&engine, 2_000);
    engine.wait_until("the load generator's events", |report| count(report, "/events/accepted") >= sent + 2_000);
    assert_eq!(sent, 40_000);
    // The NIC's node has two cores.
    let status = engine.status();
    let workers = status["workers"].as_array().unwrap().iter().filter(|worker| worker["busy_ns"] != 0);
    let shards = BTreeSet::from_iter(workers.filter_map(|worker| worker["agent"].as_str()?.rsplit('-').next()));
    assert_eq!(shards, BTreeSet::from(["0", "1"]), "{status:#}");
    assert_all_steered(engine, sent + 2_000);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn without_zero_copy_native_and_generic_xdp_steer_four_queues() {
    let wire = Wire::to("nic1");
    for (config, mode) in [("{zero_copy: false}", "xdp-native-copy"), ("{mode: generic}", "xdp-generic-copy")] {
        let engine = Setup::default().interface("nic1").config(&format!("xdp: {config}\n")).start();
        assert_eq!(modes(&engine), [mode; 4]);
        wire.send(&engine, 1_000);
        assert_all_steered(engine, 1_000);
    }
}
