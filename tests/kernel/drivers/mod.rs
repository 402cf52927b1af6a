//! The engine on the drivers of real NICs: zero-copy, four queues, two NUMA nodes, the kernel's own packet generator.
//!
//! These run in the emulated machine of `cargo xtask vm`, whose NICs `nic0` and `nic1` are joined by a wire: the engine serves
//! `nic1`, and `nic0` sends from a network namespace of its own. It is slow, so loads are small and every packet must arrive.

mod changes;
mod devices;
mod host;
mod wire;

use eventstream_tests::engine_process::{Engine, Setup, count};

use wire::Wire;

fn modes(engine: &Engine) -> Vec<String> {
    engine.modes().into_iter().map(|(mode, _)| mode).collect()
}

/// Every datagram was taken in by AF_XDP, and nothing else was.
fn assert_all_steered(engine: Engine, datagrams: u64) {
    let ended_at = |report: &serde_json::Value| {
        count(report, "/datagrams/consumed") + count(report, "/datagrams/socket_received") >= datagrams
    };
    engine.wait_until("all datagrams", ended_at);
    let ended = engine.drain();
    ended.assert_balanced();
    let ledger = &ended.report["ledger"]["datagrams"];
    let unserved = ended.count("/datagrams/passed_reasons/passed_no_socket");
    assert_eq!(unserved, 0, "datagrams came on a queue without a socket: {ledger:#}");
    let counts = ["steered", "consumed"].map(|name| ended.count(&format!("/datagrams/{name}")));
    assert_eq!(counts, [datagrams; 2], "{ledger:#}");
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn every_kernel_steers() {
    let wire = Wire::to("nic1");
    // The second program has all that the first leaves out: prefixes, a table of sources, atomic additions.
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
    let engine = Setup::default().interface("nic1").start();
    assert_eq!(modes(&engine), ["xdp-native-zerocopy"; 4]);
    let mut sent = 0;
    for copies in [0, 4] {
        sent += wire.flood_with(engine.udp_port(), 20_000, 50_000, copies).finish();
        engine.wait_until("all events", |report| count(report, "/events/accepted") >= sent);
    }
    wire.send_pktgen(&engine, 2_000);
    engine.wait_until("those of the load generator", |report| count(report, "/events/accepted") >= sent + 2_000);
    assert_eq!(sent, 40_000);
    assert_all_steered(engine, sent + 2_000);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn without_zero_copy_and_without_the_driver_four_queues_are_steered() {
    let wire = Wire::to("nic1");
    for (config, mode) in [("{zero_copy: false}", "xdp-native-copy"), ("{mode: generic}", "xdp-generic-copy")] {
        let engine = Setup::default().interface("nic1").config(&format!("xdp: {config}\n")).start();
        assert_eq!(modes(&engine), [mode; 4]);
        wire.send(&engine, 1_000);
        assert_all_steered(engine, 1_000);
    }
}
