//! Configures and starts the engine as a receiver, and parses its report.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use eventstream_support::process::{capture, child_command};
use eventstream_support::signals::Stop;
use eventstream_support::totals::{Totals, is_balanced};
use eventstream_support::{Error, NO_SHEDDING, Result};
use serde_json::Value;

use super::candidate::{Backend, Candidate, Persistence, Receiver};
use super::child::Process;
use super::metric::{Latency, Received};

/// Parameters for starting an engine.
#[derive(Clone, Debug)]
pub struct Engine<'a> {
    pub program: &'a Path,
    /// An empty directory for the configuration, the control socket, the event log and the report.
    pub directory: PathBuf,
    pub iface: &'a str,
    /// The CPU of the data thread.
    pub cpu: usize,
    /// The UDP or TCP port that receives the load.
    pub port: u16,
    pub candidate: &'a Candidate,
    /// The `cluster` section of the configuration, if any.
    pub cluster: String,
}

impl Engine<'_> {
    pub fn start(&self, stop: &Stop) -> Result<Process> {
        let file = self.config_file();
        let written = fs::create_dir_all(&self.directory).and_then(|()| fs::write(&file, self.config()));
        written.map_err(|error| Error::of_io(&file.to_string_lossy(), &error))?;
        let mut command = child_command(self.program);
        command.args(["run", "--quiet", "--cpus", &self.cpu.to_string(), "--config"]).arg(file);
        command.arg("--report").arg(self.directory.join("report.json"));
        if self.backend() == Backend::Xdp {
            command.args(["--iface", self.iface]);
        }
        Process::start(command, stop)
    }

    fn backend(&self) -> Backend {
        if let Receiver::Engine(backend) = self.candidate.receiver { backend } else { Backend::Tcp }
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
        // Disable load shedding, which would reduce the work done per received event.
        let mut text = format!(
            "log: {{level: error}}\nadmin: {{enabled: false}}\nlisten: {{udp_port: {udp}, tcp_port: {tcp}}}\n\
             control: {{socket: {directory}/control.sock, {NO_SHEDDING}}}\n{config}\n{}\n",
            self.cluster
        );
        if !input.is_empty() {
            text += &format!("inputs: [{{udp_port: {port}, {input}}}]\n");
        }
        if lists_topics {
            text += "topics:\n";
            text.extend((0..topics).map(|number| format!("- {{name: load/{number:06}, class: realtime}}\n")));
        }
        if persistence != Persistence::Nothing && self.backend() == Backend::Tcp {
            // The generator cycles through all priorities, and realtime events are not logged.
            text += "topics: [{name: load/000000, class: transactional}]\n";
        }
        if persistence != Persistence::Nothing || !self.cluster.is_empty() {
            let fsync = if persistence == Persistence::Synced { ", fsync: always" } else { "" };
            text += &format!("storage: {{directory: {directory}/data, compression: none{fsync}}}\n");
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
        received(&self.report()?, self.backend(), self.candidate.persistence)
    }
}

/// Extracts the counts from a report. Fails if the ledger does not balance, or if the engine skipped work that the
/// candidate requires.
fn received(report: &Value, backend: Backend, persistence: Persistence) -> Result<Received> {
    if !is_balanced(report) {
        return Err(Error::failed(format!("the ledger does not balance: {}", report["ledger"]["imbalances"])));
    }
    if backend == Backend::Xdp && xdp_mode(report).is_none() {
        return Err(Error::failed(format!("no queue uses AF_XDP: {}", report["queues"])));
    }
    let Totals { parsed, processed, busy_ns, .. } = Totals::of(report);
    let logged = report["counters"]["log_records_appended"].as_u64().unwrap_or(0);
    if persistence != Persistence::Nothing && logged < processed {
        return Err(Error::failed(format!("only {logged} of {processed} events were written to the log")));
    }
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
            "latency_ns": {"send_to_handler": {"p50": 2500, "p99": 11000}},
            "counters": {"log_records_appended": 5}}"#;
        let read = |text: &str, persistence| received(&parsed(text)?, Backend::Xdp, persistence);
        let latency = Some(Latency { p50: 2.5, p99: 11.0 });
        let expected = Received { datagrams: 7, events: 7, busy_seconds: Some(2.0), latency };
        assert_eq!(read(report, Persistence::Nothing).unwrap(), expected);
        for (text, persistence, expected) in [
            (report.replace("true", "false"), Persistence::Nothing, "does not balance"),
            (report.replace("xdp-native-copy", "socket"), Persistence::Nothing, "no queue uses AF_XDP"),
            (report.to_owned(), Persistence::Log, "only 5 of 7"),
        ] {
            let error = read(&text, persistence).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
