//! Checks that x86-64 and arm64 can use each other's data directory. Engines of both take turns on one directory, and
//! after each turn both must read the same from it. The arm64 binary runs under `qemu-aarch64`.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use eventstream_support::process::{Process, capture, child_command};
use eventstream_support::totals::is_balanced;
use eventstream_support::{Error, Result, wait};
use serde_json::Value;

use super::cross::Cross;
use crate::build::Binaries;

const TIMEOUT: Duration = Duration::from_secs(120);
/// The simulated devices, and the decoders of their inputs.
const INPUTS: [(&str, &str); 2] = [("syslog", "syslog"), ("ipfix", "flow")];
/// Commands that verify the checksums, decode every record, and use the columns and the Bloom filters. Each prints
/// several lines.
const READS: [&str; 5] = [
    "log verify --json",
    "log export --text",
    "search flow --by protocol --sum bytes --distinct src_addr",
    "search flow --where dst_addr==203.0.113.128",
    "search syslog --word alice",
];

/// Returns a command that runs one architecture's `eventstream`.
type Engine<'a> = &'a dyn Fn() -> Command;

pub fn check(native: &Binaries, cross: &Cross, foreign: &Path) -> Result<()> {
    let directory = tempfile::tempdir().map_err(|error| Error::of_io("a temporary directory", &error))?;
    let directory = directory.path();
    let x86: (_, Engine) = ("x86-64", &|| child_command(&native.eventstream));
    let arm64: (_, Engine) = ("arm64", &|| cross.command(foreign));
    let mut event_count = 0;
    for (name, writer) in [x86, arm64, x86] {
        event_count += write(writer, &native.blast, directory)?;
        for arguments in READS {
            let output = read(x86.1, arguments, directory)?;
            let is_complete = match output.lines().count() {
                line_count if arguments.starts_with("log export") => line_count as u64 == event_count,
                line_count => line_count > 1,
            };
            if !is_complete || output != read(arm64.1, arguments, directory)? {
                let what = if is_complete { "differs between the architectures" } else { "misses events" };
                return Err(Error::failed(format!("`eventstream {arguments}` {what} after a run on {name}")));
            }
        }
        println!("    After a run on {name}, both architectures read the same {event_count} events");
    }
    Ok(())
}

fn read(engine: Engine, arguments: &str, directory: &Path) -> Result<String> {
    capture(engine().args(arguments.split(' ')).arg("--directory").arg(directory.join("data")))
}

/// Runs an engine under load until it has compressed a segment. Returns the number of events that it stored.
fn write(engine: Engine, blast: &Path, directory: &Path) -> Result<u64> {
    let ports = configure(directory).map_err(|error| Error::of_io(&directory.to_string_lossy(), &error))?;
    let mut command = engine();
    command.args(["run", "--quiet", "--config", "engine.yaml", "--report", "report.json"]).current_dir(directory);
    let mut running = Process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?.graceful(TIMEOUT);
    running.ready(TIMEOUT)?;
    let compressed_count = || {
        let streams: Value = serde_json::from_str(&read(engine, "log info --json", directory).ok()?).ok()?;
        streams[0]["compressed_segments"].as_u64()
    };
    for ((devices, _), port) in INPUTS.into_iter().zip(ports) {
        let before = compressed_count();
        // Either load fills the 1 MiB after which a segment is closed.
        let load = format!("udp --dst 127.0.0.1 --port {port} --devices {devices} --rate 4k --seconds 5 --quiet");
        capture(child_command(blast).args(load.split(' ')))?;
        if !wait::until(TIMEOUT, 500, || compressed_count() > before) {
            return Err(running.failure("compressed no segment"));
        }
    }
    running.shut_down()?;
    let report = fs::read(directory.join("report.json")).map_err(|error| Error::of_io("report.json", &error))?;
    let report: Value = serde_json::from_slice(&report).unwrap_or_default();
    let accepted = report["ledger"]["events"]["accepted"].as_u64().filter(|_| is_balanced(&report));
    accepted.ok_or_else(|| Error::failed(format!("the ledger does not balance: {}", report["ledger"])))
}

/// Writes `engine.yaml`, and returns the port of each input.
fn configure(directory: &Path) -> std::io::Result<Vec<u16>> {
    let root = directory.display();
    let mut config = format!(
        "admin: {{enabled: false}}\ncontrol: {{socket: {root}/control.sock}}\n\
         listen: {{udp_address: 127.0.0.1, udp_port: 0, tcp_port: 0}}\n\
         storage: {{directory: {root}/data, compress_after_ms: 100}}\ninputs:\n"
    );
    let sockets = INPUTS.iter().map(|_| UdpSocket::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
    let mut ports = Vec::new();
    for ((_, decoder), socket) in INPUTS.iter().zip(&sockets) {
        let port = socket.local_addr()?.port();
        config += &format!("- {{udp_port: {port}, decode: {decoder}, topic: {decoder}}}\n");
        ports.push(port);
    }
    fs::write(directory.join("engine.yaml"), config).map(|()| ports)
}
