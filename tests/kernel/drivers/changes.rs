//! Tests disruptions under load: changes to the link, queues and driver, and killing, pausing or draining the engine.

use std::fs;
use std::process::Command;
use std::time::Duration;

use eventstream_support::process::capture;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup, count, sum};
use eventstream_tests::held::Held;
use serde_json::Value;

use super::wire::{ENGINE_MAC, Wire, ip};
use super::{assert_all_steered, finish, modes};

/// Delay between the datagrams of a flood, in nanoseconds. The guest can sustain this rate.
const PACE: u32 = 200_000;
/// A small UMEM of 512 frames per queue, so that a queue that leaks frames soon runs out.
const FEW_FRAMES: &str = "xdp: {frames: 512, rx_ring: 512}\n";
const ALL_FRAMES: u64 = 4 * 512;
const ONE_DATA_THREAD: &str = "layout: {mode: shared, cpus: [3]}\n";

fn consumed(report: &Value) -> u64 {
    count(report, "/datagrams/consumed")
}

/// Waits until the engine has consumed more datagrams than it has frames, which shows that frames are reused.
fn wait_for_every_frame(engine: &Engine, when: &str) {
    let before = consumed(&engine.status());
    engine.wait_until(&format!("datagrams in every frame {when}"), |report| consumed(report) > before + ALL_FRAMES);
}

/// Returns the number of steered packets that the engine has not read yet.
fn in_the_rings(report: &Value) -> u64 {
    // A packet that found no free frame is not counted as steered.
    let lost = sum(report, "/datagrams/kernel") - count(report, "/datagrams/kernel/fill_ring_empty");
    let taken = consumed(report) + lost;
    count(report, "/datagrams/steered").saturating_sub(taken)
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_link_that_goes_down_under_load_recovers() {
    let wire = Wire::to("nic1");
    let engine = Setup::default().interface("nic1").config(FEW_FRAMES).start();
    let flood = wire.flood(engine.udp_port(), 0, PACE);
    for _ in 0..2 {
        wait_for_every_frame(&engine, "while the link is up");
        ip("link set nic1 down");
        assert!(engine.wait_for_log("the interface is down", WAIT_TIMEOUT).is_some());
        ip("link set nic1 up");
    }
    wait_for_every_frame(&engine, "after the link was down");
    assert!(wire.responds_to_ping());
    assert_eq!(modes(&engine), ["xdp-native-zerocopy"; 4]);
    let sent = flood.stop();
    let ended = finish(engine);
    assert!(ended.count("/datagrams/consumed") <= sent);
    // So few frames cannot fill the hardware ring, and virtio has no drop counter.
    assert_eq!(ended.report["nic_drops"][0]["is_loss_unknown"], true);
}

/// Guard that restores the NIC's four queues when the test finishes or fails.
struct Queues;

impl Queues {
    fn set(count: u32) {
        capture(Command::new("ethtool").args(["-L", "nic1", "combined", &count.to_string()])).unwrap();
    }
}

impl Drop for Queues {
    fn drop(&mut self) {
        let _ = Command::new("ethtool").args(["-L", "nic1", "combined", "4"]).status();
    }
}

/// Uses generic XDP, because the driver cannot change its queues while a native program is attached.
#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn queues_that_come_and_go_under_load_are_served_or_left_to_the_kernel() {
    let wire = Wire::to("nic1");
    let _queues = Queues;
    Queues::set(2);
    let engine = Setup::default().interface("nic1").config("xdp: {mode: generic}\n").start();
    assert_eq!(modes(&engine), ["xdp-generic-copy"; 2]);
    let flood = wire.flood(engine.udp_port(), 0, PACE);
    engine.wait_until("load", |report| consumed(report) > 1_000);
    Queues::set(4);
    assert!(engine.wait_for_log("new receive queues", WAIT_TIMEOUT).is_some());
    assert_eq!(modes(&engine), ["xdp-generic-copy", "xdp-generic-copy", "socket", "socket"]);
    engine.wait_until("datagrams on the new queues", |report| count(report, "/datagrams/socket_received") > 1_000);
    Queues::set(2);
    let before = consumed(&engine.status());
    engine.wait_until("datagrams on the first queues", |report| consumed(report) > before + 1_000);
    let sent = flood.stop();
    let ended = finish(engine);
    assert!(ended.count("/datagrams/consumed") + ended.count("/datagrams/socket_received") <= sent);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn after_a_kill_under_load_the_same_command_has_zero_copy_again() {
    let wire = Wire::to("nic1");
    let setup = Setup::default().interface("nic1").config(FEW_FRAMES);
    let killed = setup.start();
    let flood = wire.flood(killed.udp_port(), 0, PACE);
    wait_for_every_frame(&killed, "before the kill");
    killed.kill();
    let engine = setup.start();
    assert_eq!(modes(&engine), ["xdp-native-zerocopy"; 4], "{:?}", engine.modes());
    wait_for_every_frame(&engine, "after the kill");
    drop(flood);
    finish(engine);
}

/// Binding a zero-copy socket resets its queue, which drops packets before any counter sees them. Prints that loss.
#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_takeover_keeps_zero_copy_and_loses_only_what_the_driver_resets() {
    const TAKEOVERS: u64 = 3;
    /// The packets that arrive in a tenth of a second. Resetting the queues takes far less.
    const RESET_PACKETS_MAX: u64 = 200;
    let (wire, dir) = (Wire::to("nic1"), tempfile::tempdir().unwrap());
    let setup = Setup::default().interface("nic1").taking_over(&dir.path().join("control.sock"));
    let setup = setup.config("udp: {receive_buffer_bytes: 67108864}\n");
    let (mut engine, mut reports) = (setup.start(), Vec::new());
    let flood = wire.flood(engine.udp_port(), 0, 500_000);
    for _ in 0..TAKEOVERS {
        engine.wait_until("datagrams through AF_XDP", |report| count(report, "/datagrams/consumed") > 1000);
        let replaced = std::mem::replace(&mut engine, setup.start()).exited();
        replaced.assert_balanced();
        reports.push(replaced.report);
        assert_eq!(modes(&engine), ["xdp-native-zerocopy"; 4], "{:?}", engine.modes());
    }
    let sent = flood.stop();
    // The reply shows that the NIC has delivered the earlier packets.
    assert!(wire.responds_to_ping());
    let last = finish(engine);
    reports.push(last.report);
    let paths = ["consumed", "socket_received", "socket_dropped", "kernel/rx_dropped", "kernel/rx_ring_full"];
    let counts = paths.map(|path| eventstream_tests::numbered::total(&reports, &format!("/datagrams/{path}")));
    let uncounted = sent - counts.iter().sum::<u64>();
    println!("{TAKEOVERS} takeovers: {sent} sent, {uncounted} lost in the driver; {paths:?} = {counts:?}");
    assert!(uncounted <= TAKEOVERS * RESET_PACKETS_MAX);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn packets_in_the_rings_outlast_a_pause_and_a_drain() {
    let wire = Wire::to("nic1");
    let engine = Setup::default().interface("nic1").config(&[ONE_DATA_THREAD, FEW_FRAMES].concat()).start();
    let flood = wire.flood(engine.udp_port(), 0, PACE);
    let wait_for_packets = || engine.wait_until("packets in the rings", |report| in_the_rings(report) > 100);
    wait_for_every_frame(&engine, "before the pause");
    let held = Held::data_thread(&engine);
    wait_for_packets();
    engine.set_state("paused");
    drop(held);
    engine.wait_until("a backlog while paused", |report| count(report, "/stages/backlog") > 100);
    engine.set_state("running");
    wait_for_every_frame(&engine, "after the pause");

    let held = Held::data_thread(&engine);
    let waiting = in_the_rings(&wait_for_packets());
    rustix::process::kill_process(engine.pid(), rustix::process::Signal::TERM).unwrap();
    // Give the engine time to stop steering, which it does before it waits for the packets in the rings.
    std::thread::sleep(Duration::from_millis(200));
    drop(held);
    let ended = finish(engine);
    let ledger = &ended.report["ledger"];
    assert_eq!(in_the_rings(&ended.report), 0, "{waiting} packets were in the rings: {ledger:#}");
    drop(flood);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_data_thread_that_stalls_does_not_block_host_traffic() {
    let wire = Wire::to("nic1");
    let engine = Setup::default().interface("nic1").config(&[ONE_DATA_THREAD, FEW_FRAMES].concat()).start();
    assert_eq!(modes(&engine), ["xdp-native-zerocopy"; 4]);
    let flood = wire.flood(engine.udp_port(), 0, PACE);
    engine.wait_until("load", |report| consumed(report) > 1_000);
    let held = Held::data_thread(&engine);
    assert!(engine.wait_for_log("a data thread has stalled", WAIT_TIMEOUT).is_some());
    let wait_for_mode = |mode: &str| {
        engine.wait_until(mode, |report| report["queues"].as_array().unwrap().iter().all(|queue| queue["mode"] == mode))
    };
    wait_for_mode("socket");
    // By now the flood has sent more packets than there are frames.
    assert!((0..3).all(|_| wire.responds_to_ping()), "the interface is offline");
    drop(held);
    wait_for_mode("xdp-native-zerocopy");
    drop(flood);
    let ended = finish(engine);
    assert!(ended.count("/datagrams/consumed") > 1_000);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_driver_that_comes_back_is_served_again() {
    let wire = Wire::to("nic1");
    let engine = Setup::default().interface("nic1").start();
    wire.send(&engine, 1_000);
    let device = fs::read_link("/sys/class/net/nic1/device").unwrap();
    let device = device.file_name().unwrap().to_str().unwrap();
    fs::write("/sys/bus/virtio/drivers/virtio_net/unbind", device).unwrap();
    assert!(engine.wait_for_log("the interface has disappeared", WAIT_TIMEOUT).is_some());
    fs::write("/sys/bus/virtio/drivers/virtio_net/bind", device).unwrap();
    let has_address =
        |path: &std::path::Path| fs::read_to_string(path.join("address")).is_ok_and(|text| text.trim() == ENGINE_MAC);
    let new =
        fs::read_dir("/sys/class/net").unwrap().flatten().map(|entry| entry.path()).find(|path| has_address(path));
    let new = new.expect("the interface has reappeared under another name");
    ip(&format!("link set {} name nic1", new.file_name().unwrap().to_str().unwrap()));
    ip("address add 198.18.50.1/24 dev nic1");
    ip("link set nic1 up");
    assert!(engine.wait_for_log("AF_XDP is active on the interface again", WAIT_TIMEOUT).is_some());
    wire.send(&engine, 1_000);
    assert_all_steered(engine, 2_000);
}
