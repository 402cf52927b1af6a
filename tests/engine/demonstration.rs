//! Checks `cargo xtask run` with a real engine on its own link: both queues use AF_XDP, every datagram is counted with
//! any generator, and the output fits on a screen.

use std::fs;
use std::path::Path;

use eventstream_support::load::generator::choose;
use eventstream_support::load::{Kind, Target};
use eventstream_tests::veth::{self, Veth};
use eventstream_tests::{binaries, skipped};
use serde_json::Value;

/// Maximum number of output lines, including the setup.
const LINES_MAX: usize = 70;
/// Maximum line length, about three or four lines of a normal terminal.
const LINE_CHARS_MAX: usize = 300;

#[test]
fn the_demo_accounts_for_all_traffic_and_fits_a_screen() {
    const TEST: &str = "the_demo_accounts_for_all_traffic_and_fits_a_screen";
    let _turn = veth::turn();
    let directory = tempfile::tempdir().unwrap();
    let (config, report) = (directory.path().join("config.yaml"), directory.path().join("report.json"));
    fs::write(&config, configuration(directory.path())).unwrap();
    let mut run = binaries::xtask();
    let output =
        run.args(["run", "--seconds", "4", "--config"]).arg(config).arg("--report").arg(&report).output().unwrap();
    let reported = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if let Some(reason) = reported.lines().find(|line| line.contains("on loopback") || line.contains("EPERM")) {
        return skipped(TEST, reason);
    }
    assert!(output.status.success(), "{reported}");
    let report: Value = serde_json::from_str(&fs::read_to_string(report).unwrap()).unwrap();

    let modes: Vec<&Value> = report["queues"].as_array().unwrap().iter().map(|queue| &queue["mode"]).collect();
    assert_eq!(modes, ["xdp-native-copy"; 2]);
    let phases = report["phases"].as_array().unwrap();
    assert_eq!(phases.len(), 3, "{reported}");
    for phase in phases {
        assert!(phase["load"]["sent_datagrams"].as_u64() > Some(0), "{phase:#}");
        assert_eq!(phase["unattributed"]["datagrams"], 0, "{phase:#}");
    }
    assert_eq!(reported.lines().filter(|line| line.starts_with("Fastest generator here: `")).count(), 1, "{reported}");
    assert!(["EOPNOTSUPP", "EINVAL", "os error"].iter().all(|errno| !reported.contains(errno)), "{reported}");
    let latency_us = phases[2]["latency_p99_ns"].as_u64().unwrap().div_ceil(1000);
    let verdict = format!("datagrams/s through AF_XDP with a p99 latency of {latency_us} µs and lost ");
    assert!(reported.replace(',', "").contains(&verdict), "{reported}");
    let long: Vec<&str> = reported.lines().filter(|line| line.chars().count() > LINE_CHARS_MAX).collect();
    assert!(long.is_empty(), "{long:#?}");
    assert!(reported.lines().count() <= LINES_MAX, "{reported}");
}

#[test]
fn a_generator_is_tried_without_sending_and_its_refusal_is_one_line() {
    let Some(link) = Veth::create("a_generator_is_tried_without_sending_and_its_refusal_is_one_line") else { return };
    let target = Target { link: Some(link.link().clone()), udp_port: 8082, tcp_port: 0 };
    let chosen = |kind| choose(kind, binaries::blast(), &target).map(|load| load.kind);
    let fastest = chosen(None).unwrap();
    match chosen(Some(Kind::TestRun)) {
        Ok(kind) => assert_eq!((kind, fastest), (Kind::TestRun, Kind::TestRun)),
        Err(error) => {
            let reported = error.to_string();
            assert!(
                reported.starts_with("`testrun` does not work here: ") && reported.lines().count() == 1,
                "{reported}"
            );
            assert_ne!(fastest, Kind::TestRun);
        }
    }
    assert_eq!(link.counters().unwrap().peer_tx_packets, 0);
}

/// Returns a configuration with unused ports and a private control socket.
fn configuration(dir: &Path) -> String {
    let socket = std::net::UdpSocket::bind("[::]:0").unwrap();
    let (port, control) = (socket.local_addr().unwrap().port(), dir.join("control.sock"));
    format!(
        "admin: {{enabled: false}}\ncontrol: {{socket: {}}}\nlisten: {{udp_port: {port}, tcp_port: 0}}\n",
        control.display()
    )
}
