//! Measures a NIC as a user does: runs `cargo xtask run --iface`, pastes its commands, and loses the terminal.
//! Also runs the README's first command.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use eventstream_support::process::{Process, capture, own_group};
use eventstream_support::totals::{Totals, is_balanced};
use eventstream_tests::binaries;
use rustix::process::{Signal, kill_process_group};

use super::wire::Wire;

const TIMEOUT: Duration = Duration::from_secs(90);

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn the_nic_report_agrees_with_the_sender() {
    let (wire, directory) = (Wire::to("nic1"), tempfile::tempdir().unwrap());
    // The rate limit makes the flood lose packets, however fast the emulator is.
    let config = "xdp: {frames: 4096}\nudp: {rate_per_source: 1200, burst_per_source: 3000}\n";
    let socket = directory.path().join("control.sock");
    // On a busy host, the default interval saturates the emulated control thread, which also serves status requests.
    let control = format!("control: {{evaluate_ms: 2000, socket: {}}}", socket.display());
    fs::write(directory.path().join("config.yaml"), format!("{config}{control}")).unwrap();
    let mut command = binaries::xtask();
    command.args(["run", "--iface", "nic1", "--config", "config.yaml", "--report", "report.json"]);
    own_group(command.current_dir(&directory).stdout(Stdio::piped()));
    let mut run = Process::spawn(&mut command).unwrap();
    run.expect_line("ctrl-c", TIMEOUT).unwrap();
    let printed = run.stdout.lines().join("\n");
    let script = printed.split_once("DEV=eth0").unwrap().1.split_once("\n\n").unwrap().0;
    // Such a request can still take seconds.
    let script = script.replace("sleep 10", "sleep 20").replace("sleep 5", "sleep 10");
    // Only the flood is too slow, and is repeated with a second thread. The script then skips the last rate.
    let script = script.replace("head -n 16", "head -n 2").replace("* 980", "* 500").replace("* 750", "* 500");
    assert_eq!(printed.contains("fix: "), printed.contains("run this command again"), "{printed}");

    let output = capture(&mut wire.senders(&format!("KPPS='1 3000 4000' DEV=nic0{script}"))).unwrap();
    let sent = |line: &str| line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap();
    let [paced, _, flood] = Vec::from_iter(output.lines().map(sent))[..] else { panic!("{output}") };
    run.expect_line("run 3: ", TIMEOUT).unwrap();
    let saved = fs::read_to_string(directory.path().join("report.nic.md")).unwrap();
    kill_process_group(run.pid(), Signal::HUP).unwrap();
    let report = run.finish(TIMEOUT).unwrap().join("\n");
    println!("{printed}\n{report}\n{output}");
    assert!(saved.contains("run 3") && report.contains(saved.trim_end()), "{saved}");

    let line = |label: &str| report.lines().find_map(|line| line.strip_prefix(label)).expect(label).trim();
    let numbers = |label| Vec::from_iter(line(label).replace(',', "").split(' ').flat_map(str::parse::<u64>));
    assert_eq!(line("NIC"), "nic1, driver virtio_net, NUMA node 1");
    assert_eq!(line("queues"), "4 × xdp-native-zerocopy");
    assert!((800..=1200).contains(&numbers("lossless rate")[0]));
    assert!(line("latency  ").starts_with("p50 ") && line("traffic").starts_with("18 bytes"));
    assert!(line("first loss").starts_with("run 2 lost") && line("first loss").contains("source_refused"));
    assert_eq!(numbers("run 1"), [paced]);
    assert!(line("run 3").starts_with("offered ") && report.matches("; busiest thread ").count() == 3);
    let last: serde_json::Value =
        serde_json::from_slice(&fs::read(directory.path().join("report.json")).unwrap()).unwrap();
    assert_eq!(last["pktgen"]["unknown_runs"], 0, "the loss of two threads is known");
    // The emulator's network can drop the end of a flood, which nothing counts.
    assert!((flood * 9 / 10..=flood).contains(&numbers("run 3").iter().sum()));
}

/// Only the totals are compared, because an emulated engine can still be working on one phase when the next starts.
#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn the_first_run_accounts_for_every_datagram() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("default.yaml"), include_str!("../../../configs/default.yaml")).unwrap();
    let mut command = binaries::xtask();
    command.args(["run", "--seconds", "3", "--config", "default.yaml", "--report", "report.json"]);
    let printed = capture(command.current_dir(&directory)).unwrap();
    println!("{printed}");
    let report = serde_json::from_slice(&fs::read(directory.path().join("report.json")).unwrap()).unwrap();
    let totals = Totals::of(&report);
    assert!(is_balanced(&report) && totals.program_runs > 0 && totals.processed > 0, "{report:#}");
    let lost: u64 = totals.lost_datagrams().iter().map(|(_, count)| count).sum();
    let link_dropped = report["load"]["link_dropped"].as_u64().unwrap();
    assert_eq!(report["load"]["sent_datagrams"], totals.parsed + totals.malformed + lost + link_dropped);
}
