//! Tests how busy polling changes and restores an interface's settings. The tests in `drivers` check the polling itself.

use std::net::UdpSocket;
use std::process::Command;
use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_support::process::capture;
use eventstream_tests::binaries;
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::engine_process::{Engine, Setup, count};

use crate::interface::WITH_SYSFS;
use crate::link::{ENGINE, Link, ip, with_host};

/// Runs a shell script in the interface's directory in sysfs.
fn in_sysfs(script: &str) -> String {
    let script = format!("cd /sys/class/net/{ENGINE} && {script}");
    capture(Command::new(WITH_SYSFS[0]).args(&WITH_SYSFS[1..]).args(["sh", "-c", &script])).unwrap()
}

fn wait_for_settings(expected: [&str; 2]) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let found = in_sysfs("cat napi_defer_hard_irqs gro_flush_timeout");
        if found.lines().eq(expected) {
            return;
        }
        assert!(Instant::now() < deadline, "expected {expected:?}, found {found:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn start(mode: &str) -> Engine {
    start_on(ENGINE, mode)
}

fn start_on(interface: &str, mode: &str) -> Engine {
    let setup = Setup::default().interface(interface).listen("udp_address: '::'").wrapped_by(&WITH_SYSFS);
    setup.config(&format!("xdp: {{busy_poll: true, mode: {mode}}}\n")).start()
}

/// Sends a datagram, and waits until the engine has consumed `total` datagrams.
fn send(link: &Link, engine: &Engine, total: u64) {
    let to = ("198.18.0.1", engine.udp_port());
    link.at_sender(move || {
        UdpSocket::bind("0.0.0.0:0").unwrap().send_to(&event(Priority::High, "t", b""), to).unwrap()
    });
    engine.wait_until("the datagram", |report| count(report, "/datagrams/consumed") == total);
}

#[test]
fn busy_polling_restores_the_interface_and_keeps_the_operators_settings() {
    with_host("busy_polling_restores_the_interface_and_keeps_the_operators_settings", 1, |_link| {
        ip(&format!("link property add dev {ENGINE} altname enp65s0")).unwrap();
        let engine = start_on("enp65s0", "native");
        wait_for_settings(["2", "200000"]);
        engine.drain().assert_balanced();
        wait_for_settings(["0", "0"]);

        in_sysfs("echo 50000 > gro_flush_timeout");
        let engine = start("native");
        wait_for_settings(["2", "50000"]);
        engine.kill();
        wait_for_settings(["0", "50000"]);
    });
}

/// In generic mode, veth has no NAPI instance to poll.
#[test]
fn busy_polling_without_a_driver_to_poll_falls_back_with_one_warning() {
    with_host("busy_polling_without_a_driver_to_poll_falls_back_with_one_warning", 2, |link| {
        link.complete_checksums();
        let engine = start("generic");
        send(&link, &engine, 1);
        assert!(engine.wait_for_log("cannot busy-poll", WAIT_TIMEOUT).is_some(), "{:#?}", engine.log());
        wait_for_settings(["0", "0"]);
        send(&link, &engine, 2);
        assert_eq!(engine.log().concat().matches("cannot busy-poll").count(), 1);
        engine.drain().assert_balanced();
    });
}

#[test]
fn doctor_prints_the_busy_polling_settings_that_only_root_can_make() {
    with_host("doctor_prints_the_busy_polling_settings_that_only_root_can_make", 1, |_link| {
        let config = tempfile::NamedTempFile::new().unwrap();
        let yaml = format!("xdp: {{interface: {ENGINE}, busy_poll: true}}\nprocess: {{user: nobody}}\n");
        std::fs::write(&config, yaml).unwrap();
        let check = || {
            let mut doctor = Command::new(WITH_SYSFS[0]);
            doctor.args(&WITH_SYSFS[1..]).arg(binaries::engine()).args(["doctor", "--json", "--config"]);
            let output = doctor.arg(config.path()).output().unwrap();
            let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
            report["checks"].as_array().unwrap().iter().find(|check| check["check"] == "nic busy poll").unwrap().clone()
        };
        let found = check();
        assert_eq!(found["level"], "problem", "{found}");
        in_sysfs(found["fix"].as_str().unwrap());
        assert!(check()["found"].as_str().unwrap().contains("software device"));
    });
}
