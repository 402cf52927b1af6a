//! Configures and starts the engine as a receiver, waits for its deferred work, and reads its report and its log.
//!
//! The configuration sets only ports, paths and what the candidate lists. Everything else keeps its default.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use eventstream_support::process::{self, Process, capture, child_command};
use eventstream_support::signals::Stop;
use eventstream_support::totals::{Totals, is_balanced};
use eventstream_support::{Error, Result};
use serde_json::Value;

use super::candidate::{Backend, Candidate, Persistence, Receiver};
use super::child;
use super::meter::{Meter, Usage};
use super::metric::{Latency, Received};

/// Maximum time for the engine to empty its backlog, or to compress what a flood has written.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Interval between status requests. It is long, because each of them costs the engine CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Size below which the engine never compresses the last segment.
const COMPRESSED_BYTES_MIN: u64 = 1 << 20;
/// Name of the file that receives the engine's standard error.
pub const LOG_FILE: &str = "engine.log";

/// Parameters for starting an engine.
#[derive(Clone, Debug)]
pub struct Engine<'a> {
    pub program: &'a Path,
    /// An empty directory for the configuration, the control socket, the event log and the report.
    pub directory: PathBuf,
    pub iface: String,
    /// The CPU of the data thread.
    pub cpu: usize,
    /// Whether the other threads must use that CPU too.
    pub is_confined: bool,
    /// The UDP or TCP port that receives the load.
    pub port: u16,
    pub candidate: &'a Candidate,
    /// The `cluster` section of the configuration, if any.
    pub cluster: String,
    /// The port and the configuration keys of a second input.
    pub other_input: Option<(u16, &'a str)>,
}

impl Engine<'_> {
    pub fn start(&self, stop: &Stop) -> Result<Process> {
        let file = self.config_file();
        let written = fs::create_dir_all(&self.directory).and_then(|()| fs::write(&file, self.config()));
        written.map_err(|error| Error::of_io(&file.to_string_lossy(), &error))?;
        let mut command = self.run_command()?;
        command.arg("--report").arg(self.directory.join("report.json"));
        if self.backend() == Backend::Xdp {
            command.args(["--iface", &self.iface]);
        }
        child::start(command, stop)
    }

    fn run_command(&self) -> Result<Command> {
        let path = self.directory.join(LOG_FILE);
        let log = fs::File::options().create(true).append(true).open(&path);
        let mut command = child::pinned(&self.program.to_string_lossy(), self.is_confined.then_some(self.cpu))?;
        command.args(["run", "--quiet", "--cpus", &self.cpu.to_string(), "--config"]).arg(self.config_file());
        command.stderr(log.map_err(|error| Error::of_io(&path.to_string_lossy(), &error))?);
        Ok(command)
    }

    /// Waits for all work that the load has caused, stops the engine, and returns the resources that it used.
    ///
    /// The engine compresses a segment only after closing it, which can take ten minutes. A shutdown closes it at once,
    /// so a second process compresses the last segment, and the time of that one thread is added.
    pub fn finish(&self, process: Process, meter: &Meter, stop: &Stop) -> Result<Usage> {
        let mut usage = meter.finish(stop)?;
        let mut status = self.status()?;
        // An engine that waits for the disk, or has paused compression, is idle although it has work left.
        if !is_settled(&status) {
            status = self.wait_until("the backlog and compression", is_settled, stop)?;
            usage = Usage { drain_seconds: usage.drain_seconds, ..meter.finish(stop)? };
        }
        process.shut_down()?;
        if status["storage"]["log_bytes"].as_u64().is_some_and(|bytes| bytes >= COMPRESSED_BYTES_MIN) {
            usage.process_seconds += self.compress_last_segment(stop)?;
        }
        Ok(usage)
    }

    /// Runs the stopped engine until it has compressed its log, and returns the seconds that this has cost.
    pub fn compress_last_segment(&self, stop: &Stop) -> Result<f64> {
        let process = child::start(self.run_command()?, stop)?;
        self.wait_until("compression of the last segment", is_settled, stop)?;
        let seconds = eventstream_harness::compression_time(process.pid().as_raw_pid())?.as_secs_f64();
        process.shut_down().map(|_| seconds)
    }

    /// Waits until the engine has completed every event, and has no more datagrams to read.
    pub fn wait_for_backlog(&self, stop: &Stop) -> Result<()> {
        let mut parsed = None;
        let is_done = |status: &Value| {
            let totals = Totals::of(status);
            parsed.replace(totals.parsed) == Some(totals.parsed) && totals.in_flight == 0
        };
        self.wait_until("the backlog", is_done, stop).map(drop)
    }

    /// Returns the first report that satisfies `is_done`.
    fn wait_until(&self, what: &str, mut is_done: impl FnMut(&Value) -> bool, stop: &Stop) -> Result<Value> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let status = self.status()?;
            if is_done(&status) {
                return Ok(status);
            }
            if !process::sleep(POLL_INTERVAL, stop) {
                return Err(Error::failed("interrupted"));
            }
            if Instant::now() > deadline {
                return Err(Error::failed(format!("timed out waiting for {what}")));
            }
        }
    }

    pub fn data_directory(&self) -> PathBuf {
        self.directory.join("data")
    }

    pub fn search(&self, filter: &str) -> Command {
        let mut command = child_command(self.program);
        command.args(["search", filter, "--directory"]).arg(self.data_directory());
        command
    }

    /// Reads the data directory, and returns the number of events whose topics match `filter`.
    pub fn read_back(&self, filter: &str) -> Result<u64> {
        let text = capture(self.search(filter).args(["--json", "--count"]))?;
        let count = if text.trim().is_empty() { Some(0) } else { parsed(&text)?["count"].as_u64() };
        count.ok_or_else(|| Error::failed(format!("the search printed no count: {text}")))
    }

    /// Returns the number of events that retention has deleted, which is the offset of the oldest remaining one.
    pub fn expired(&self) -> Result<u64> {
        // The exit code only reports that the log has more events than the limit.
        let output = self
            .search("#")
            .args(["--json", "--limit", "1"])
            .output()
            .map_err(|error| Error::of_io("search", &error))?;
        let oldest = parsed(&String::from_utf8_lossy(&output.stdout))?;
        oldest["offset"].as_u64().ok_or_else(|| Error::failed(format!("the oldest event has no offset: {oldest}")))
    }

    fn backend(&self) -> Backend {
        match self.candidate.receiver {
            Receiver::Engine(backend) | Receiver::Cluster(backend) => backend,
            _ => Backend::Tcp,
        }
    }

    fn config_file(&self) -> PathBuf {
        self.directory.join("engine.yaml")
    }

    fn config(&self) -> String {
        let Candidate { input, config, topics, lists_topics, persistence, .. } = *self.candidate;
        let (directory, port) = (self.directory.display(), self.port);
        let (udp, tcp) = match self.backend() {
            Backend::Tcp => (0, port),
            _ => (if input.is_empty() { port } else { 0 }, 0),
        };
        let mut text = format!(
            "admin: {{port: 0}}\nlisten: {{udp_port: {udp}, tcp_port: {tcp}}}\n\
             control: {{socket: {directory}/control.sock}}\n{config}\n{}\n",
            self.cluster
        );
        if input.is_empty() {
            text += "udp: {allow: all}\n";
        } else {
            text += &format!("inputs:\n- {{udp_port: {port}, {input}}}\n");
            text.extend(self.other_input.iter().map(|(port, input)| format!("- {{udp_port: {port}, {input}}}\n")));
        }
        if lists_topics {
            text += "topics:\n";
            text.extend((0..topics).map(|number| format!("- {{name: load/{number:06}, class: realtime}}\n")));
        }
        if persistence != Persistence::Nothing || !self.cluster.is_empty() {
            let keys = match persistence {
                Persistence::Nothing | Persistence::Log => "",
                Persistence::Uncompressed => ", compression: none",
                Persistence::Synced => ", fsync: always",
            };
            text += &format!("storage: {{directory: {directory}/data{keys}}}\n");
        }
        text
    }

    /// Returns the report of the running engine.
    pub fn status(&self) -> Result<Value> {
        parsed(&capture(child_command(self.program).args(["status", "--json", "--config"]).arg(self.config_file()))?)
    }

    /// Reads the report that the engine wrote on exit.
    pub fn report(&self) -> Result<Value> {
        let path = self.directory.join("report.json");
        parsed(&fs::read_to_string(&path).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))?)
    }

    /// Returns the counts in the final report.
    pub fn received(&self) -> Result<Received> {
        received(&self.report()?, self.backend())
    }
}

fn is_settled(status: &Value) -> bool {
    Totals::of(status).in_flight == 0 && status["storage"]["compression_backlog_segments"].as_u64().unwrap_or(0) == 0
}

/// Extracts the counts from a report. Shed events do not count. Fails if the ledger does not balance, or if the engine
/// used the wrong backend.
fn received(report: &Value, backend: Backend) -> Result<Received> {
    if !is_balanced(report) {
        return Err(Error::failed(format!("the ledger does not balance: {}", report["ledger"]["imbalances"])));
    }
    if backend == Backend::Xdp && xdp_mode(report).is_none() {
        return Err(Error::failed(format!("no queue uses AF_XDP: {}", report["queues"])));
    }
    let Totals { parsed, processed, busy_ns, .. } = Totals::of(report);
    Ok(Received {
        datagrams: parsed,
        events: processed,
        busy_seconds: Some(busy_ns as f64 / 1e9),
        latency: Latency::of_json(&report["latency_ns"]["send_to_handler"]),
    })
}

/// Returns the mode of the first queue that uses AF_XDP, such as `xdp-native-copy`.
pub fn xdp_mode(report: &Value) -> Option<&str> {
    report["queues"].as_array()?.iter().filter_map(|queue| queue["mode"].as_str()).find(|mode| mode.starts_with("xdp-"))
}

fn parsed(report: &str) -> Result<Value> {
    serde_json::from_str(report).map_err(|error| Error::failed(format!("cannot parse the engine's report: {error}")))
}

/// Returns a UDP port that is free for both IPv4 and IPv6. The port must be chosen in advance, because the XDP program
/// is configured with it before the engine binds its socket.
pub fn free_udp_port() -> Result<u16> {
    let bound = UdpSocket::bind("[::]:0").or_else(|_| UdpSocket::bind("0.0.0.0:0"));
    let address =
        bound.and_then(|socket| socket.local_addr()).map_err(|error| Error::of_io("finding a free port", &error))?;
    Ok(address.port())
}

pub fn free_tcp_port() -> Result<u16> {
    let bound = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    Ok(bound.map_err(|error| Error::of_io("finding a free port", &error))?.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_must_match_the_candidate() {
        let report = r#"{"ledger": {"balanced": true, "imbalances": [], "datagrams": {"parsed": 7},
            "events": {"processed": {"realtime": 5, "batch": 2}, "lost": {"a": 9}}},
            "queues": [{"mode": "socket"}, {"mode": "xdp-native-copy"}],
            "runners": [{"busy_ns": 1500000000}, {"busy_ns": 500000000}],
            "latency_ns": {"send_to_handler": {"p50": 2500, "p99": 11000}}}"#;
        let read = |text: &str| received(&parsed(text)?, Backend::Xdp);
        let latency = Some(Latency { p50: 2.5, p99: 11.0 });
        let expected = Received { datagrams: 7, events: 7, busy_seconds: Some(2.0), latency };
        assert_eq!(read(report).unwrap(), expected);
        for (text, expected) in [
            (report.replace("true", "false"), "does not balance"),
            (report.replace("xdp-native-copy", "socket"), "no queue uses AF_XDP"),
        ] {
            let error = read(&text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
