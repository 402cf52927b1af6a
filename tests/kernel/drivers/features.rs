//! Tests jumbo frames and busy polling on a real driver, and their fallbacks on kernels that lack them.

use std::fs;
use std::process::Command;

use eventstream_tests::engine_process::{Engine, Setup, count};

use super::wire::{Wire, ip};
use super::{assert_all_steered, modes};

fn kernel_version() -> (u32, u32) {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let mut numbers = release.split('.').map(|part| part.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}

/// If `reason` is set, checks that exactly one log line contains `text` and includes the reason. Otherwise, checks that
/// no line contains `text`.
fn assert_warning(engine: &Engine, text: &str, reason: Option<&str>) {
    let log = engine.log();
    let lines: Vec<_> = log.iter().filter(|line| line.contains(text)).collect();
    assert_eq!(lines.len(), usize::from(reason.is_some()), "{log:#?}");
    assert!(lines.iter().zip(reason).all(|(line, reason)| line.contains("WARN") && line.contains(reason)), "{log:#?}");
}

/// Guard that restores the MTU of both NICs.
struct JumboMtu;

impl JumboMtu {
    fn set() -> Self {
        ip("link set nic0 mtu 9001");
        ip("link set nic1 mtu 9001");
        Self
    }
}

impl Drop for JumboMtu {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The driver's counters show packets that it dropped before the XDP program saw them.
            let _ = Command::new("ethtool").args(["-S", "nic1"]).status();
        }
        for nic in ["nic0", "nic1"] {
            let _ = Command::new("ip").args(["link", "set", nic, "mtu", "1500"]).status();
        }
    }
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn jumbo_frames_arrive_on_every_kernel() {
    const DATAGRAMS: u64 = 100;
    const EVENTS: u64 = 139;
    let _mtu = JumboMtu::set();
    let wire = Wire::to("nic1");
    let engine = Setup::default().interface("nic1").config("xdp: {verify_udp_checksum: always}\n").start();
    // virtio_net accepts a multi-buffer program since Linux 6.3, and has zero-copy mode for single frames since 6.11.
    let version = kernel_version();
    let mode = if version >= (6, 3) { "xdp-native-copy" } else { "xdp-generic-copy" };
    assert_eq!(modes(&engine), [mode; 4], "{:?}", engine.modes());
    wire.send(&engine, DATAGRAMS as u32);
    wire.send_events(&engine, DATAGRAMS as u32, EVENTS as u32);
    engine.wait_until("all events", |report| count(report, "/events/accepted") == DATAGRAMS * (1 + EVENTS));
    if version < (6, 6) {
        assert_warning(&engine, "jumbo frames", Some("needs Linux 6.6"));
        assert_all_steered(engine, DATAGRAMS);
    } else {
        // Older kernels do not report the driver's zero-copy mode.
        let log = engine.log().concat();
        let has_zero_copy = version > (6, 12) || log.contains("jumbo frames");
        assert_warning(&engine, "jumbo frames", has_zero_copy.then_some("in zero-copy mode"));
        assert_all_steered(engine, 2 * DATAGRAMS);
    }
}

/// Returns the number of packets that the kernel has received in busy polls.
fn busy_polled_packets() -> u64 {
    let table = fs::read_to_string("/proc/net/netstat").unwrap();
    let mut rows = table.lines().map(str::split_whitespace);
    let mut columns = rows.next().unwrap().zip(rows.next().unwrap());
    columns.find(|(name, _)| *name == "BusyPollRxPackets").unwrap().1.parse().unwrap()
}

/// Guard that resets the NIC's `gro_flush_timeout`.
struct FlushTimeout;

impl FlushTimeout {
    const PATH: &str = "/sys/class/net/nic1/gro_flush_timeout";

    fn set(nanoseconds: &str) -> Self {
        fs::write(Self::PATH, nanoseconds).unwrap();
        Self
    }
}

impl Drop for FlushTimeout {
    fn drop(&mut self) {
        let _ = fs::write(Self::PATH, "0");
    }
}

fn deferral_settings() -> String {
    let read = |name| fs::read_to_string(format!("/sys/class/net/nic1/{name}")).unwrap();
    ["napi_defer_hard_irqs", "gro_flush_timeout"].map(read).concat()
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn busy_polling_receives_on_every_kernel() {
    let wire = Wire::to("nic1");
    let is_supported = kernel_version() >= (5, 11);
    // An emulated thread cannot poll every 200 µs. With a timeout of a second, the kernel's timer leaves the packets to it.
    let cases = [("backoff", "0", "200000"), ("busy_spin", "1000000000", "1000000000")];
    for (idle, timeout_before, timeout) in cases.into_iter().take(if is_supported { 2 } else { 1 }) {
        let _timeout = FlushTimeout::set(timeout_before);
        let config = format!("xdp: {{busy_poll: true}}\nlayout: {{mode: shared, cpus: [3], idle: {idle}}}\n");
        let engine = Setup::default().interface("nic1").config(&config).start();
        let before = busy_polled_packets();
        wire.send(&engine, 1_000);
        engine.wait_until("all datagrams", |report| count(report, "/datagrams/consumed") == 1_000);
        let polled = busy_polled_packets() - before;
        println!("{idle}, {}: {polled} of 1000 packets were received in busy polls", modes(&engine)[0]);
        assert_warning(&engine, "cannot busy-poll", (!is_supported).then_some("needs Linux 5.11"));
        let original = format!("0\n{timeout_before}\n");
        assert_eq!(deferral_settings(), if is_supported { format!("2\n{timeout}\n") } else { original.clone() });
        assert!(polled > 0 || idle == "backoff");
        assert_all_steered(engine, 1_000);
        assert_eq!(deferral_settings(), original);
    }
}
