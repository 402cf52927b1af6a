//! The tests that run on each of the other NIC models: igb with zero-copy, vmxnet3 with native XDP, and e1000e with
//! generic XDP. The sender is always an igb.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, thread};

use eventstream_nic::Interface;
use eventstream_support::process::{Process, capture, own_group};
use eventstream_support::wait;
use eventstream_tests::binaries;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup, count, finding};
use rustix::process::{Signal, kill_process_group};
use serde_json::Value;

use super::wire::{ENGINE_IP, Wire, ip};
use super::{XDP_FAULTS, finish, modes};
use crate::link::ethtool;

/// The port of the input that the tests count on, and of the one that shows when the engine receives again.
const PORT: u16 = 2055;
const PROBE_PORT: u16 = 2056;
const HOST_PORT: u16 = 9000;
/// Size of the IPv4 and UDP headers.
const HEADER_BYTES: usize = 28;
/// The pause after each datagram, which lets the emulated receiver keep up.
const PACE: Duration = Duration::from_millis(1);

/// The connected NICs. Dropping it restores the MTU.
struct Bench {
    wire: Wire,
    driver: String,
    sender: UdpSocket,
}

impl Bench {
    fn new() -> Self {
        ip("link set nic0 mtu 9000");
        // The emulated igb does not complete the checksums of large frames.
        ethtool("-K nic0 tx off");
        let wire = Wire::to("nic1");
        let sender = wire.at_senders(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        Self { wire, driver: Interface::named("nic1").unwrap().driver, sender }
    }

    /// Returns the mode that the driver has with the default settings.
    fn best_mode(&self) -> &'static str {
        match self.driver.as_str() {
            "igb" => "xdp-native-zerocopy",
            "vmxnet3" => "xdp-native-copy",
            _ => "xdp-generic-copy",
        }
    }

    /// Returns the mode that the driver has without zero-copy.
    fn copying_mode(&self) -> &'static str {
        if self.driver == "igb" { "xdp-native-copy" } else { self.best_mode() }
    }

    fn send(&self, port: u16, payload_bytes: usize) {
        self.sender.send_to(&payload(payload_bytes), (ENGINE_IP, port)).unwrap();
        thread::sleep(PACE);
    }

    /// Waits until all queues are in `mode`, and a datagram has come through one.
    fn wait_for_mode(&self, engine: &Engine, mode: &str, when: &str) {
        let has_mode = |report: &Value| report["queues"].as_array().unwrap().iter().all(|queue| queue["mode"] == mode);
        let before = count(&engine.wait_until(&format!("{mode} {when}"), has_mode), "/datagrams/steered");
        engine.wait_until(&format!("a steered datagram {when}"), |report| {
            self.send(PROBE_PORT, 1);
            has_mode(report) && count(report, "/datagrams/steered") > before
        });
    }

    /// Checks that the engine receives frames of every `step`th size in `mode`, and the host too.
    fn assert_receives(&self, engine: &Engine, mode: &str, step: usize, when: &str) {
        self.wait_for_mode(engine, mode, when);
        let received = |report: &Value| {
            let input = &report["ledger"]["inputs"][0];
            [input["datagrams"]["received"].as_u64().unwrap(), count(report, "/datagrams/socket_received")]
        };
        let [before, by_socket] = received(&engine.status());
        let sizes = payload_sizes(step);
        sizes.iter().for_each(|bytes| self.send(PORT, *bytes));
        let expected = before + sizes.len() as u64;
        let report = engine.wait_until(&format!("every size {when}"), |report| received(report)[0] == expected);
        assert_eq!(received(&report)[1], by_socket, "{when}: datagrams took the kernel socket");
        self.assert_host_receives(step, when);
    }

    fn assert_host_receives(&self, step: usize, when: &str) {
        let (host, mut buffer) = (UdpSocket::bind((ENGINE_IP, HOST_PORT)).unwrap(), [0; 9000]);
        host.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let sizes = payload_sizes(step);
        for bytes in &sizes {
            self.send(HOST_PORT, *bytes);
            let length = host.recv(&mut buffer).unwrap_or_else(|error| panic!("{when}, {bytes} bytes: {error}"));
            assert!(buffer[..length] == payload(*bytes), "{when}: a datagram of {bytes} bytes is corrupt");
        }
        let ping = format!("ping -c 1 -W 20 -s {} {ENGINE_IP}", sizes[0]);
        capture(&mut self.wire.senders(&ping)).unwrap_or_else(|error| panic!("{when}: {error}"));

        let (listener, sent) = (TcpListener::bind((ENGINE_IP, 0)).unwrap(), payload(300_000));
        let mut client = self.wire.at_senders(|| TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let (mut server, mut received) = (listener.accept().unwrap().0, vec![0; sent.len()]);
        server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        client.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| client.write_all(&sent));
            server.read_exact(&mut received).unwrap_or_else(|error| panic!("{when}, TCP: {error}"));
        });
        assert!(received == sent, "{when}: the TCP stream is corrupt");
    }

    fn wait_for_host(&self) {
        assert!(wait::until(WAIT_TIMEOUT, 100, has_carrier) && self.wire.responds_to_ping(), "the link stays down");
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        // The socket would keep the senders' namespace alive.
        self.sender = UdpSocket::bind("0.0.0.0:0").unwrap();
        let _ = Command::new("ip").args(["link", "set", "nic1", "mtu", "1500"]).status();
    }
}

fn payload(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|position| b'a' + ((position + bytes) % 23) as u8).collect()
}

/// Returns every `step`th size that the MTU allows, starting with the largest.
fn payload_sizes(step: usize) -> Vec<usize> {
    (1..=Interface::named("nic1").unwrap().mtu as usize - HEADER_BYTES).rev().step_by(step).collect()
}

fn has_carrier() -> bool {
    fs::read_to_string("/sys/class/net/nic1/carrier").is_ok_and(|text| text.trim() == "1")
}

fn setup(xdp: &str) -> Setup {
    let inputs = [PORT, PROBE_PORT].map(|port| format!("{{udp_port: {port}, format: datagram, topic: t}}")).join(", ");
    let config = format!("xdp: {{{xdp}}}\ninputs: [{inputs}]\n");
    Setup::default().interface("nic1").listen("udp_address: 0.0.0.0").config(&config)
}

/// Starts an engine, and checks that `READY` has waited for the link.
fn start(setup: &Setup) -> Engine {
    let engine = setup.start();
    assert!(has_carrier() && !engine.log().concat().contains("cable"), "{:#?}", engine.log());
    engine
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn every_frame_size_reaches_the_engine_and_the_host() {
    let bench = Bench::new();
    let engine = start(&setup(""));
    bench.assert_receives(&engine, bench.best_mode(), 1, "with the defaults");
    finish(engine);

    // This start also follows a stop that has just reset the NIC.
    let engine = start(&setup("frames: 4096"));
    bench.assert_receives(&engine, bench.copying_mode(), 7, "with small frames");
    let (_, reason) = &engine.modes()[0];
    assert_eq!(reason.contains("set xdp.frame_bytes: 4096"), bench.driver == "igb", "{reason}");
    finish(engine);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn pktgens_smallest_and_largest_frames_are_all_counted() {
    const PACKETS: u32 = 2_000;
    let (bench, directory) = (Bench::new(), tempfile::tempdir().unwrap());
    // The guest has no checkout in which the command could find this file.
    fs::write(directory.path().join("default.yaml"), include_str!("../../../configs/default.yaml")).unwrap();
    let mut command = binaries::xtask();
    command.args(["run", "--iface", "nic1", "--config", "default.yaml", "--report", "report.json"]);
    own_group(command.current_dir(&directory).stdout(Stdio::piped()));
    let mut run = Process::spawn(&mut command).unwrap();
    run.expect_line("ctrl-c", 4 * WAIT_TIMEOUT).unwrap();
    let flood = |size| bench.wire.flood_with(8082, PACKETS, PACE.as_nanos() as u32, size).finish();
    let sent: u64 = ["pkt_size 60", "pkt_size 1514"].map(flood).iter().sum();
    // The reply shows that the NIC has delivered the earlier packets.
    assert!(bench.wire.responds_to_ping());
    kill_process_group(run.pid(), Signal::INT).unwrap();
    run.finish(4 * WAIT_TIMEOUT).unwrap();
    let report: Value = serde_json::from_slice(&fs::read(directory.path().join("report.json")).unwrap()).unwrap();
    let (ledger, mode) = (&report["ledger"], &report["queues"][0]["mode"]);
    println!("{}: {sent} sent, {} accepted in {mode}", bench.driver, ledger["events"]["accepted"]);
    assert_eq!((mode.as_str(), &ledger["balanced"]), (Some(bench.best_mode()), &Value::Bool(true)));
    let counts = [sent, count(&report, "/datagrams/consumed"), count(&report, "/events/accepted")];
    assert_eq!(counts, [u64::from(2 * PACKETS); 3], "{ledger:#}");
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_flap_and_changes_of_the_mtu_and_the_rings_leave_xdp_working() {
    let bench = Bench::new();
    let engine = start(&setup("frames: 4096, frame_bytes: 4096"));
    let check = |when: &str| {
        bench.wait_for_host();
        bench.assert_receives(&engine, bench.best_mode(), 61, when);
    };
    ip("link set nic1 down");
    ip("link set nic1 up");
    check("after a flap");
    ip("link set nic1 mtu 1400");
    check("after an MTU change");
    ethtool("-G nic1 rx 512");
    check("after a ring change");
    finish(engine);

    // Small frames allow igb's zero-copy mode only up to an MTU of 998.
    ip("link set nic1 mtu 998");
    let engine = start(&setup("frames: 4096"));
    for (mtu, mode) in [(998, bench.best_mode()), (1500, bench.copying_mode()), (998, bench.best_mode())] {
        ip(&format!("link set nic1 mtu {mtu}"));
        bench.wait_for_host();
        bench.assert_receives(&engine, mode, 61, &format!("with small frames at MTU {mtu}"));
    }
    finish(engine);
}

/// igb cuts large frames, vmxnet3 drops the program at a flap, and e1000e has neither fault.
#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn an_unknown_fault_of_the_driver_is_noticed() {
    let bench = Bench::new();
    let engine = start(&setup("frames: 4096").environment("EVENTSTREAM_FAULT", "trust:driver"));
    assert!(modes(&engine).iter().all(|mode| mode == bench.best_mode()), "{:?}", engine.modes());
    ip("link set nic1 down");
    ip("link set nic1 up");
    bench.wait_for_host();
    let wait_under_load = |what: &str, done: &dyn Fn(&Value) -> bool| {
        engine.wait_until(what, |report| {
            (0..10).for_each(|_| bench.send(PORT, 1472));
            done(report)
        })
    };
    match bench.driver.as_str() {
        "igb" => _ = wait_under_load("the finding", &|report| finding(report, "xdp_packets_cut").is_some()),
        "vmxnet3" => {
            wait_under_load("the finding", &|report| finding(report, "xdp_not_running").is_some());
            wait_under_load("the repair", &|report| finding(report, "xdp_not_running").is_none());
            bench.assert_receives(&engine, bench.best_mode(), 61, "after the repair");
        }
        _ => _ = wait_under_load("the datagrams", &|report| count(report, "/datagrams/consumed") >= 500),
    }
    let ended = engine.drain();
    ended.assert_balanced();
    let logged = XDP_FAULTS.map(|fault| ended.log.concat().contains(fault));
    assert_eq!(logged, ["vmxnet3", "igb"].map(|driver| bench.driver == driver), "{:#?}", ended.log);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_successor_keeps_the_link_and_leaves_the_nic_as_it_was_found() {
    let (bench, directory) = (Bench::new(), tempfile::tempdir().unwrap());
    let settings =
        || capture(Command::new("sh").args(["-c", "for what in k g; do ethtool -$what nic1; done"])).unwrap();
    let link_drops = || fs::read_to_string("/sys/class/net/nic1/carrier_down_count").unwrap();
    // A killed engine of an earlier test may have left LRO off. Only vmxnet3 has it.
    let _ = Command::new("ethtool").args(["-K", "nic1", "lro", "on"]).output();
    let found = settings();
    let [setup, generic] = ["frames: 4096, frame_bytes: 4096", "mode: generic"].map(|keys| {
        let setup = setup(keys).taking_over(&directory.path().join("control.sock"));
        // The gap lasts for seconds in the emulator.
        setup.config("udp: {receive_buffer_bytes: 67108864}\n")
    });
    let first = start(&setup);
    assert_eq!(settings() != found, bench.driver == "vmxnet3", "only vmxnet3 has an offload to turn off");
    bench.wait_for_mode(&first, bench.best_mode(), "at first");
    let drops_before = link_drops();
    let flood = bench.wire.flood(first.udp_port(), 0, 2_000_000);
    let engine = start(&setup);
    let first = first.exited();
    first.assert_balanced();
    let sent = flood.stop();
    assert!(bench.wire.responds_to_ping());
    assert_eq!(link_drops(), drops_before, "the takeover has reset the NIC");
    let accepted = |report: &Value| {
        let inputs = report["ledger"]["inputs"].as_array().unwrap().iter();
        count(report, "/events/accepted")
            - inputs.map(|input| input["datagrams"]["received"].as_u64().unwrap()).sum::<u64>()
    };
    let is_loss_unknown = engine.status()["restart"]["reset_queues"] != 0;
    assert_eq!(is_loss_unknown, bench.driver == "igb");
    // A reset queue loses what it holds, which is far less than a tenth of a second of packets.
    let allowed = if is_loss_unknown { 50 } else { 0 };
    engine.wait_until(&format!("{sent} datagrams"), |report| {
        (sent - allowed..=sent).contains(&(accepted(&first.report) + accepted(report)))
    });
    bench.assert_receives(&engine, bench.best_mode(), 61, "after the takeover");

    let last = start(&generic);
    engine.exited().assert_balanced();
    let is_reported = last.status()["restart"]["unknown_losses"].to_string().contains("reset the NIC");
    assert_eq!(is_reported, link_drops() != drops_before, "leaving native XDP");
    finish(last);
    assert_eq!(settings(), found);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_killed_engine_leaves_the_host_online_and_is_replaced() {
    let bench = Bench::new();
    let setup = setup("frames: 4096, frame_bytes: 4096");
    let killed = start(&setup);
    let flood = bench.wire.flood(killed.udp_port(), 0, 2_000_000);
    killed.wait_until("load", |report| count(report, "/datagrams/consumed") > 200);
    killed.kill();
    drop(flood);
    assert!(wait::until(WAIT_TIMEOUT, 100, || Interface::named("nic1").unwrap().attached.is_empty()));
    bench.wait_for_host();
    bench.assert_host_receives(61, "after the kill");
    let engine = start(&setup);
    bench.assert_receives(&engine, bench.best_mode(), 61, "in the next engine");
    finish(engine);
}
