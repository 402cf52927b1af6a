//! Tests the engine process while its interface's carrier, queues or name change, and its fallback from XDP to the
//! kernel socket.

use std::net::UdpSocket;
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_nic::{Interface, PreparedNic, XdpOptions};
use eventstream_support::process::capture;
use eventstream_support::wait;
use eventstream_tests::binaries;
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::engine_process::{Engine, Setup, count, finding};

use crate::link::{ENGINE, RawSender, SENDER, ethtool, ip, with_host};
use crate::packets::{OWN_V4, UdpPacket};

/// Runs a command with a sysfs that shows this thread's network namespace.
pub const WITH_SYSFS: [&str; 6] = ["unshare", "--mount", "sh", "-c", "mount -t sysfs sysfs /sys && exec \"$@\"", "sh"];

fn assert_logged(engine: &Engine, text: &str) {
    assert!(engine.wait_for_log(text, WAIT_TIMEOUT).is_some(), "no `{text}` in {:#?}", engine.log());
}

#[test]
fn a_fallback_to_the_kernel_socket_is_a_warning_and_a_finding() {
    with_host("a_fallback_to_the_kernel_socket_is_a_warning_and_a_finding", 2, |_link| {
        let engine =
            Setup::default().interface(ENGINE).wrapped_by(&["setpriv", "--bounding-set=-all,+net_admin"]).start();
        assert_logged(&engine, "XDP is configured but not in use");
        assert!(
            engine.log().iter().any(|line| line.contains("WARN") && line.contains("CAP_BPF")),
            "{:#?}",
            engine.log()
        );
        let top = engine.ask(&["top", "--once"]);
        assert!(top.contains("XDP is not in use on engine, queues 0, 1"), "{top}");
        engine.drain().assert_balanced();
    });
}

#[test]
fn a_lost_carrier_is_logged_and_reported() {
    with_host("a_lost_carrier_is_logged_and_reported", 1, |link| {
        let engine = Setup::default().interface(ENGINE).start();
        link.at_sender(|| ip(&format!("link set {SENDER} down"))).unwrap();
        assert_logged(&engine, "has no carrier");
        let top = engine.ask(&["top", "--once"]);
        assert!(top.contains("Interface engine has no carrier"), "{top}");
        link.at_sender(|| ip(&format!("link set {SENDER} up"))).unwrap();
        engine.wait_until("the carrier", |report| report["interfaces"][0]["state"] == "up");
        engine.drain().assert_balanced();
    });
}

#[test]
fn packets_are_counted_on_queues_that_come_and_go() {
    const FLOWS: u64 = 64;
    with_host("packets_are_counted_on_queues_that_come_and_go", 4, |link| {
        let channels = |interface: &str, wanted: &str| ethtool(&format!("-L {interface} {wanted}"));
        link.at_sender(move || channels(SENDER, "tx 1"));
        channels(ENGINE, "rx 1");
        let engine = Setup::default().interface(ENGINE).listen("udp_address: '::'").start();
        let port = engine.udp_port();
        channels(ENGINE, "rx 4");
        link.at_sender(move || {
            channels(SENDER, "tx 4");
            for _ in 0..FLOWS {
                let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
                socket.send_to(&event(Priority::High, "t", b""), ("198.18.0.1", port)).unwrap();
            }
        });
        engine.wait_until("all datagrams", |report| count(report, "/datagrams/parsed") == FLOWS);
        engine.wait_until("a finding", |report| finding(report, "xdp_not_in_use").is_some());
        link.at_sender(move || channels(SENDER, "tx 1"));
        channels(ENGINE, "rx 1");
        engine.wait_until("the finding to end with its queues", |report| finding(report, "xdp_not_in_use").is_none());
        let ended = engine.drain();
        ended.assert_balanced();
        let passed = ended.count("/datagrams/passed_reasons/passed_no_socket");
        assert!(passed > 0 && ended.count("/datagrams/steered") + passed == FLOWS, "{:#}", ended.report["ledger"]);
    });
}

#[test]
fn packets_that_keep_arriving_cut_are_a_finding_and_change_nothing() {
    with_host("packets_that_keep_arriving_cut_are_a_finding_and_change_nothing", 1, |link| {
        let engine = Setup::default().interface(ENGINE).start();
        let mut packet = UdpPacket { port: engine.udp_port(), ..UdpPacket::new(OWN_V4, 1400) }.build();
        packet.truncate(1024);
        let report = engine.wait_until("the finding", |report| {
            let packet = packet.clone();
            link.at_sender(move || RawSender::new(SENDER).unwrap().send(&packet).unwrap());
            finding(report, "xdp_packets_cut").is_some()
        });
        assert_eq!(report["queues"][0]["mode"], "xdp-native-copy");
        engine.drain().assert_balanced();
    });
}

#[test]
fn a_restart_changes_the_program_once_and_binds_most_queues_late() {
    with_host("a_restart_changes_the_program_once_and_binds_most_queues_late", 2, |link| {
        let program = || Interface::named(ENGINE).unwrap().attached[0].program_id;
        let prepare = || PreparedNic::new(&XdpOptions { frames: 256, ..XdpOptions::new(ENGINE, 8082) }).unwrap();
        // The kernel refuses to remove a queue that has a socket.
        let is_second_bound = || {
            let set = |count| capture(Command::new("ethtool").args(["-L", ENGINE, "rx", count]));
            set("1").and_then(|_| set("2")).is_err()
        };
        link.at_sender(|| ethtool(&format!("-L {SENDER} tx 1")));
        let mut old = prepare().open().unwrap();
        let (old_program, held) = (program(), old.attached().next().unwrap().1.unwrap().try_clone_to_owned().unwrap());
        old.park();
        old.end();
        assert_eq!(program(), old_program);
        assert!(wait::until(WAIT_TIMEOUT, 10, || !is_second_bound()));

        drop(prepare().open_held([held.try_clone().unwrap()]).unwrap());
        assert_eq!(Interface::named(ENGINE).unwrap().attached.len(), 1, "a failed start has detached the link");

        let mut new = prepare().open_held([held]).unwrap();
        assert_eq!(Some(program()), new.program.as_mut().unwrap().id());
        assert!(!is_second_bound());
        new.start_steering();
        assert!(is_second_bound());
        assert!(new.modes.iter().all(|queue| queue.mode.name() == "xdp-native-copy"), "{:?}", new.modes);
    });
}

#[test]
fn doctor_marks_the_fixes_that_a_running_engine_prevents() {
    with_host("doctor_marks_the_fixes_that_a_running_engine_prevents", 1, |_link| {
        let engine = Setup::default().interface(ENGINE).start();
        let mtu_fix = || {
            let output = Command::new(binaries::engine()).args(["doctor", "--iface", ENGINE]).output().unwrap();
            let text = String::from_utf8(output.stdout).unwrap();
            text.lines().find(|line| line.contains("fix: ip link set")).expect(&text).to_owned()
        };
        assert!(mtu_fix().ends_with("stop the engine first"), "{}", mtu_fix());
        engine.drain().assert_balanced();
        assert!(!mtu_fix().contains("stop"), "{}", mtu_fix());
    });
}

fn wait_until_not_threaded(interface: &str) {
    assert!(wait::until(WAIT_TIMEOUT, 10, || !is_threaded(interface)), "{interface} still has threaded NAPI");
}

fn is_threaded(interface: &str) -> bool {
    let path = format!("/sys/class/net/{interface}/threaded");
    capture(Command::new(WITH_SYSFS[0]).args(&WITH_SYSFS[1..]).args(["cat", &path])).unwrap().trim() == "1"
}

#[test]
fn threaded_napi_is_restored_after_a_rename() {
    with_host("threaded_napi_is_restored_after_a_rename", 1, |_link| {
        let setup = || Setup::default().wrapped_by(&WITH_SYSFS).config("layout: {napi_cpus: [0]}\n");
        // NAPI threads are matched by interface name across all namespaces, so no other test may use these names.
        let (old, new) = ("napi-a", "napi-b");
        let rename = |from: &str, to: &str| {
            ip(&format!("link set {from} down")).unwrap();
            ip(&format!("link set {from} name {to}")).unwrap();
        };
        let up = |name: &str| ip(&format!("link set {name} up")).unwrap();
        rename(ENGINE, old);
        up(old);
        let engine = setup().interface(old).start();
        assert!(is_threaded(old));

        // The engine detects the rename while the interface is down, which is when veth rejects the setting.
        rename(old, new);
        assert_logged(&engine, "no longer exists under this name");
        up(new);
        assert_logged(&engine, "the interface has disappeared");
        assert!(!is_threaded(new), "after the engine has released the interface");
        rename(new, old);
        up(old);
        engine.wait_until("native XDP with NAPI threads", |report| {
            report["queues"][0]["mode"] == "xdp-native-copy" && is_threaded(old)
        });

        rename(old, new);
        up(new);
        engine.drain().assert_balanced();
        assert!(!is_threaded(new), "after a graceful shutdown");

        let engine = setup().interface(new).start();
        assert!(is_threaded(new));
        rename(new, old);
        assert_logged(&engine, "no longer exists under this name");
        up(old);
        engine.kill();
        wait_until_not_threaded(old);
    });
}

#[test]
fn a_takeover_reports_the_reset_of_mana_and_refuses_native_xdp_on_netvsc() {
    with_host("a_takeover_reports_the_reset_of_mana_and_refuses_native_xdp_on_netvsc", 1, |_link| {
        let directory = tempfile::tempdir().unwrap();
        let setup = Setup::default().interface(ENGINE).config("xdp: {require: native, frames: 256}\n");
        let setup = setup.taking_over(&directory.path().join("control.sock"));
        let on = |driver| setup.clone().environment("EVENTSTREAM_FAULT", &format!("driver:{driver}"));
        let assert_refused = |when| {
            let (_, error) = on("hv_netvsc").launch().refused();
            assert!(error.contains("would drop the datagrams of its virtual function"), "{when}: {error}");
        };
        assert_refused("at the first start");
        let old = on("mana").start();
        assert_refused("in a takeover");
        let new = on("mana").start();
        old.exited().assert_balanced();
        assert_eq!(new.status()["restart"]["reset_queues"], 1);
        new.drain().assert_balanced();
    });
}
