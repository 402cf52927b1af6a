//! Compares the decoders with nfdump and the reference statsd, on the same datagrams from real exporters.

mod questions;

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use eventstream_support::debian::Suite;
use eventstream_support::process::{Process, capture, child_command, target_directory, tool};
use eventstream_tests::bridge::wait_until;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use eventstream_tests::{binaries, skipped};
use serde_json::{Value, json};

const PACKETS: u32 = 600;
/// Number of source addresses in the capture. The last quarter are IPv6 addresses.
const HOSTS: u32 = 20;

/// Returns the number of unread bytes in the UDP socket on this loopback port, or `None` if there is no such socket.
pub fn unread_bytes(port: u16) -> Option<u64> {
    let table = fs::read_to_string("/proc/thread-self/net/udp").unwrap();
    let mut rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let row = rows.find(|row| row[1] == format!("0100007F:{port:04X}"))?;
    u64::from_str_radix(row[4].split_once(':')?.1, 16).ok()
}

/// An engine and a reference collector, which receive the same datagrams.
struct Collectors {
    reference: Process,
    engine: Engine,
    dir: DataDir,
    /// The engine's port and the reference's port.
    ports: [u16; 2],
    socket: UdpSocket,
    sent: u64,
}

impl Collectors {
    fn start(input_keys: &str, reference: impl FnOnce(u16) -> Command) -> Self {
        let (ports, dir) = (free_ports(), DataDir::new());
        let config = format!("{}inputs: [{{udp_port: {}, {input_keys}}}]\n", dir.storage(""), ports[0]);
        let engine = Setup::default().config(&config).start();
        let mut reference = Process::spawn(&mut reference(ports[1])).unwrap();
        reference.ready_when(2 * WAIT_TIMEOUT, || unread_bytes(ports[1]).is_some()).unwrap();
        Self { engine, dir, reference, ports, socket: UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(), sent: 0 }
    }

    fn send(&mut self, datagram: &[u8]) {
        self.ports.iter().for_each(|port| _ = self.socket.send_to(datagram, (Ipv4Addr::LOCALHOST, *port)).unwrap());
        self.sent += 1;
    }

    /// Stops the reference once both collectors have read everything.
    fn stop_reference(&mut self) {
        wait_until("the reference to read", || unread_bytes(self.ports[1]) == Some(0));
        self.reference.terminate(WAIT_TIMEOUT);
        self.engine
            .wait_until("all datagrams", |report| report["ledger"]["inputs"][0]["datagrams"]["parsed"] == self.sent);
    }

    /// Stops both collectors. Returns the payloads of the engine's events.
    fn stop(mut self) -> Vec<Value> {
        self.stop_reference();
        self.engine.drain().assert_balanced();
        let mut export = Command::new(binaries::engine());
        let lines = capture(export.args(["log", "export", "--text", "--directory"]).arg(self.dir.path())).unwrap();
        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        lines.lines().map(|line| parse(parse(line)["payload"].as_str().unwrap())).collect()
    }
}

/// Writes a pcap file with UDP packets of many sizes.
fn write_capture(path: &Path) {
    let mut file = [0xa1b2_c3d4_u32, 0x0004_0002, 0, 0, 65_535, 1].map(u32::to_le_bytes).concat();
    for number in 0..PACKETS {
        let (host, udp_bytes) = ((number % HOSTS) as u8, (28 + number * 7 % 900) as u16);
        let ip = if u32::from(host) < HOSTS * 3 / 4 {
            let addresses = [198, 18, 9, host, 198, 18, 9, 200];
            [&[8, 0, 0x45, 0][..], &(20 + udp_bytes).to_be_bytes(), &[0, 0, 0, 0, 64, 17, 0, 0], &addresses].concat()
        } else {
            let addresses = [host.into(), 200].map(|host| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host).octets());
            [&[0x86, 0xdd, 0x60, 0, 0, 0][..], &udp_bytes.to_be_bytes(), &[17, 64], addresses.as_flattened()].concat()
        };
        let mut udp = [1000 + number as u16 % 3, 53, udp_bytes, 0].map(u16::to_be_bytes).concat();
        udp.resize(udp_bytes.into(), 0);
        let packet = [&[2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2][..], &ip, &udp].concat();
        file.extend(
            [1_700_000_000, number * 100, packet.len() as u32, packet.len() as u32].map(u32::to_le_bytes).concat(),
        );
        file.extend(packet);
    }
    fs::write(path, file).unwrap();
}

/// Returns a function that prepares one of Debian's flow tools to run in `directory`, which gets a subdirectory `flows`.
fn flow_tools(test: &str, directory: &Path) -> Option<impl Fn(&str, &str) -> Command> {
    let packages = ["softflowd", "pmacct", "nfdump", "nfdump-sflow"];
    let root = Suite::open("bookworm").and_then(|suite| suite.programs("flow-tools", &packages));
    let root = root.inspect_err(|error| skipped(test, &error.to_string())).ok()?;
    fs::create_dir(directory.join("flows")).unwrap();
    Some(move |program: &str, arguments: &str| {
        let mut command = child_command(root.join("usr").join(program));
        command.env("LD_LIBRARY_PATH", root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH)));
        command.args(arguments.split(' ')).current_dir(directory);
        command
    })
}

/// Relays an exporter's datagrams to the engine and to nfdump's `collector`, and compares the totals of each source
/// address. `arguments` receives the exporter's working directory, which has `input.pcap`, and its destination.
fn compare_flows(test: &str, (exporter, collector): (&str, &str), arguments: impl FnOnce(&Path, &str) -> String) {
    let scratch = tempfile::tempdir().unwrap();
    let Some(command) = flow_tools(test, scratch.path()) else { return };
    write_capture(&scratch.path().join("input.pcap"));

    let input = "decode: flow, keep: none, summaries: [{topic: t, every: 24h, by: [src_addr], sum: [packets, bytes]}]";
    let mut collectors =
        Collectors::start(input, |port| command(collector, &format!("-b 127.0.0.1 -p {port} -w flows")));
    let (relay, mut buffer) = (UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(), [0; 9000]);
    relay.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let arguments = arguments(scratch.path(), &relay.local_addr().unwrap().to_string());
    let mut exporter = Process::spawn(command(exporter, &arguments).stdout(Stdio::null())).unwrap();
    // The exit code is not checked, because pmacctd reports a failure if its plugin happens to exit first.
    wait_until("the exporter to exit", || {
        let has_exited = exporter.exited().is_some();
        while let Ok(length) = relay.recv(&mut buffer) {
            collectors.send(&buffer[..length]);
        }
        has_exited
    });
    let mut ours = BTreeMap::<String, [u64; 2]>::new();
    for row in collectors.stop() {
        let total = ours.entry(row["src_addr"].as_str().unwrap().to_owned()).or_default();
        *total = [total[0] + row["packets"].as_u64().unwrap(), total[1] + row["bytes"].as_u64().unwrap()];
    }
    let table = capture(command("bin/nfdump", "-R flows -q -N -6 -A srcip -o").arg("fmt:%sa %pkt %byt")).unwrap();
    let rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let theirs = rows.map(|row| (row[0].to_owned(), [row[1], row[2]].map(|number| number.parse().unwrap())));
    assert_eq!(ours, theirs.collect::<BTreeMap<String, [u64; 2]>>(), "{arguments}");
    assert!(ours.len() as u32 >= HOSTS * 3 / 4, "{ours:?}");
}

#[test]
fn totals_from_softflowd_equal_those_of_nfdump() {
    for version in [5, 9, 10] {
        compare_flows("totals_from_softflowd_equal_those_of_nfdump", ("sbin/softflowd", "bin/nfcapd"), |_, to| {
            format!("-d -r input.pcap -v {version} -n {to} -c none -p pid")
        });
    }
}

#[test]
fn totals_from_an_sflow_probe_equal_those_of_nfdump() {
    compare_flows("totals_from_an_sflow_probe_equal_those_of_nfdump", ("sbin/pmacctd", "bin/sfcapd"), |dir, to| {
        let config = format!(
            "pcap_savefile: input.pcap\npcap_savefile_delay: 1\nplugins: sfprobe\nsfprobe_receiver: {to}\n\
             sfprobe_agentip: 127.0.0.1\nsampling_rate: 2\n"
        );
        fs::write(dir.join("pmacctd.conf"), config).unwrap();
        "-f pmacctd.conf".to_owned()
    });
}

/// Installs the reference statsd, and returns the path of its script.
pub fn install_statsd() -> eventstream_support::Result<PathBuf> {
    static INSTALLING: Mutex<()> = Mutex::new(());
    let (_turn, package) = (INSTALLING.lock(), target_directory()?.join("npm"));
    let install = ["install", "statsd@0.9.0", "--omit=optional", "--ignore-scripts", "--no-audit", "--prefix"];
    capture(tool("npm").args(install).arg(&package)).map(|_| package.join("node_modules/statsd/stats.js"))
}

/// Returns the command that runs the reference statsd in `directory`, on a loopback port.
pub fn statsd_command(script: &Path, directory: &Path, port: u16, mut config: Value) -> Command {
    for prefix in ["", "mgmt_"] {
        (config[format!("{prefix}address")], config[format!("{prefix}port")]) = (json!("127.0.0.1"), json!(port));
    }
    fs::write(directory.join("config.js"), config.to_string()).unwrap();
    let mut command = child_command("node");
    command.arg(script).arg("config.js").current_dir(directory);
    // Node makes inherited pipes non-blocking, and the test harness then fails to write its results to them.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

pub fn random_statsd_line(random: &mut fastrand::Rng) -> String {
    // Series with low numbers are rare, so that quantiles of few values are compared too.
    let (series, value) = (random.u32(..1000).max(1).ilog2(), random.u32(..5000));
    match random.u8(..7) {
        0 => format!("counter.{series}:{value}|c"),
        1 => format!("counter.{series}:-3|c|@0.25"),
        2 => format!("gauge.{series}:{}{value}|g", ["", "+", "-"][random.usize(..3)]),
        3 => format!("set.{series}:user{}|s", value % 90),
        4 => format!("timer.{series}:{value}|ms|@0.5"),
        _ => format!("timer.{series}:{:.3}|ms", f64::from(value).powi(2) / 1000.0),
    }
}

/// A statsd backend that saves the last flush, which statsd makes when it exits.
const BACKEND: &str = "exports.init = (_time, _config, events) => events.on('flush', (_time, metrics) => {
    const set = Object.fromEntries(Object.entries(metrics.sets).map(([name, members]) => [name, members.size()]));
    const series = {counter: metrics.counters, gauge: metrics.gauges, timer: metrics.timer_data, set};
    require('fs').writeFileSync('flush.json', JSON.stringify(series));
});";

#[test]
fn statsd_series_equal_those_of_the_reference() {
    const TEST: &str = "statsd_series_equal_those_of_the_reference";
    if std::env::var_os("EVENTSTREAM_TEST_FULL").is_none() {
        return skipped(TEST, "it needs npm, so only `cargo xtask verify --full` runs it");
    }
    let (statsd, scratch) = match install_statsd() {
        Ok(statsd) => (statsd, tempfile::tempdir().unwrap()),
        Err(error) => return skipped("download_for_the_reference_statsd", &error.to_string()),
    };
    let mut collectors = Collectors::start("decode: statsd, topic: t, flush: 24h", |port| {
        let backend = scratch.path().join("backend.js");
        fs::write(&backend, BACKEND).unwrap();
        let config = json!({"flushInterval": 3_600_000, "percentThreshold": [50, 90, 99], "backends": [backend]});
        statsd_command(&statsd, scratch.path(), port, config)
    });
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..60 {
        collectors.send(Vec::from_iter((0..40).map(|_| random_statsd_line(&mut random))).join("\n").as_bytes());
    }
    let ours = collectors.stop();
    let theirs: Value = serde_json::from_slice(&fs::read(scratch.path().join("flush.json")).unwrap()).unwrap();
    let names = theirs.as_object().unwrap().values().flat_map(|series| series.as_object().unwrap().keys());
    assert_eq!(ours.len(), names.filter(|name| !name.starts_with("statsd.")).count());
    for series in &ours {
        let reference = &theirs[series["type"].as_str().unwrap()][series["name"].as_str().unwrap()];
        let compare = |key: &str, expected: &Value, tolerance: f64| {
            let (actual, expected) = (series[key].as_f64().unwrap(), expected.as_f64().unwrap());
            assert!((actual - expected).abs() <= tolerance * expected.abs(), "{key} of {series}: {reference}");
        };
        if series["type"] == "timer" {
            for (key, name) in [("count", "count"), ("sum", "sum"), ("min", "lower"), ("max", "upper")] {
                compare(key, &reference[name], 1e-9);
            }
            [50, 90, 99]
                .iter()
                .for_each(|rank| compare(&format!("p{rank}"), &reference[format!("upper_{rank}")], 0.01));
        } else {
            compare("value", reference, 0.0);
        }
    }
}
