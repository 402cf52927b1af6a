//! Tests a bond, whose packets arrive on the queues of its members.

use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup, count};

use super::devices::Device;
use super::wire::{ENGINE_MAC, Wire, ip};
use super::{finish, modes};

fn empty_bond() -> Device {
    Device::add("bond9", &format!("name bond9 address {ENGINE_MAC} type bond mode active-backup miimon 100"))
}

fn enslave(member: &str) {
    ip(&format!("link set {member} down"));
    ip(&format!("link set {member} master bond9"));
}

/// Adds a veth member. The senders' switch floods every packet to both members, but none between them.
fn add_second_member() {
    ip("link add member2 numrxqueues 1 numtxqueues 1 type veth peer port2 numrxqueues 1 numtxqueues 1 netns senders");
    for command in [
        "link add switch address 52:54:00:00:00:01 type bridge",
        "link set nic0 master switch",
        "link set port2 master switch up",
        "link set nic0 type bridge_slave learning off isolated on",
        "link set port2 type bridge_slave learning off isolated on",
        "link set switch up",
        "address flush dev nic0",
        "address add 198.18.50.2/24 dev switch",
    ] {
        ip(&format!("-netns senders {command}"));
    }
    enslave("member2");
}

/// Waits until the second member's queue has this mode, or is no longer listed.
fn wait_for_member(engine: &Engine, mode: Option<&str>) {
    engine.wait_until(&format!("{mode:?}"), |report| {
        let queue = report["queues"].as_array().unwrap().iter().find(|queue| queue["iface"] == "member2");
        queue.and_then(|queue| queue["mode"].as_str()) == mode
    });
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_bond_is_served_from_its_active_member_across_failovers() {
    const ROUND: u64 = 200;
    let _bond = empty_bond();
    enslave("nic1");
    let wire = Wire::to("bond9");
    add_second_member();
    let engine = Setup::default().interface("bond9").start();
    assert_eq!(modes(&engine), [&["xdp-native-zerocopy"; 4][..], &["xdp-native-copy"]].concat());
    let mut sent = 0;
    let mut send = |when: &str| {
        assert!(wire.responds_to_ping(), "{when}");
        wire.send(&engine, ROUND as u32);
        sent += ROUND;
        engine.wait_until(when, |report| count(report, "/datagrams/consumed") == sent);
    };
    send("on the first member");
    ip("link set bond9 type bond active_slave member2");
    assert!(engine.wait_for_log("active=member2", WAIT_TIMEOUT).is_some());
    send("after a switch");
    ip("-netns senders link set port2 down");
    assert!(engine.wait_for_log("active=nic1", WAIT_TIMEOUT).is_some());
    send("after a link failure");

    ip("link set member2 nomaster");
    wait_for_member(&engine, None);
    ip("-netns senders link set port2 up");
    enslave("member2");
    ip("link set nic1 nomaster");
    wait_for_member(&engine, Some("xdp-native-copy"));
    assert!(engine.wait_for_log("AF_XDP is active on the interface again", WAIT_TIMEOUT).is_some());
    send("on a member that has come back");

    let ended = finish(engine);
    assert_eq!([ended.count("/events/accepted"), ended.count("/datagrams/socket_received")], [4 * ROUND, 0]);
    let copies = ended.count("/datagrams/passed_reasons/passed_standby_member");
    assert!(copies >= 2 * ROUND, "{}", ended.report["ledger"]["datagrams"]);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_bond_whose_packets_reach_no_socket_is_left_to_the_kernel() {
    let _bond = empty_bond();
    ip("link set bond9 up");
    // Native XDP sees the packets on the member's queues, and the sockets are bound to the bond's.
    let engine = Setup::default().interface("bond9").config("xdp: {mode: native, frames: 64}\n").start();
    enslave("nic1");
    let wire = Wire::to("bond9");
    wire.send(&engine, 500);
    assert!(engine.wait_for_log("steered packets do not reach their sockets", WAIT_TIMEOUT).is_some());
    assert!(modes(&engine).iter().all(|mode| mode == "socket"));
    wire.send(&engine, 500);
    engine.wait_until("the second half", |report| count(report, "/datagrams/socket_received") >= 500);
    let ended = finish(engine);
    let lost = ended.count("/datagrams/kernel/redirect_failed");
    assert!(lost > 0 && lost + ended.count("/datagrams/socket_received") == 1_000, "{:#}", ended.report["ledger"]);
}
