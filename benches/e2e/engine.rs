//! Configures and starts the engine as a receiver, and parses its report.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;

use eventstream_support::process::child_command;
use eventstream_support::totals::{Totals, is_balanced};
use eventstream_support::{Error, NO_SHEDDING, Result};
use serde_json::Value;

use super::case::{Backend, Persistence};
use super::server::query;

/// Statistics reported by a receiver.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ReceiverStats {
    /// Number of datagrams processed.
    pub datagrams: u64,
    pub events: u64,
    /// Time that the receiver spent working, excluding idle polling.
    pub busy_seconds: f64,
    pub latency: Option<Latency>,
    /// Average number of log records per sync.
    pub records_per_sync: Option<f64>,
}

/// Latency percentiles, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Latency {
    pub p50: f64,
    pub p99: f64,
}

impl Latency {
    /// Parses a JSON object of percentiles given in nanoseconds.
    pub fn of_json(value: &Value) -> Option<Self> {
        let micros = |key: &str| Some(value[key].as_f64()? / 1e3);
        Some(Latency { p50: micros("p50")?, p99: micros("p99")? })
    }
}

/// Parameters for starting an engine.
#[derive(Clone, Debug)]
pub struct Engine<'a> {
    pub program: &'a Path,
    /// Directory for the configuration file, the report and the control socket.
    pub directory: &'a Path,
    pub iface: &'a str,
    pub cpu: usize,
    pub backend: Backend,
    pub port: u16,
    /// Port of the HTTP admin server, if enabled.
    pub admin: Option<u16>,
    /// Whether the engine busy-spins when idle.
    pub spins: bool,
    /// Number of topics to list in the configuration. They all have the same class, so that only their number varies
    /// between candidates.
    pub topic_entries: u32,
    pub persistence: Persistence,
    /// Whether `port` is configured as an input.
    pub is_input: bool,
}

impl Engine<'_> {
    pub fn command(&self) -> Result<Command> {
        let file = self.directory.join("engine.yaml");
        fs::write(&file, self.config()).map_err(|error| Error::of_io(&file.to_string_lossy(), &error))?;
        // Remove stale files from the previous measurement.
        let _ = fs::remove_file(self.report_file());
        let _ = fs::remove_dir_all(self.data_directory());
        let mut command = child_command(self.program);
        command.args(["run", "--quiet", "--cpus", &self.cpu.to_string(), "--config"]).arg(file);
        command.arg("--report").arg(self.report_file());
        if self.backend == Backend::Xdp {
            command.args(["--iface", self.iface]);
        }
        Ok(command)
    }

    fn config(&self) -> String {
        // Disable load shedding, which would reduce the work done per received event.
        let socket = self.directory.join("control.sock");
        let mut text =
            format!("log: {{level: error}}\ncontrol: {{socket: {}, {NO_SHEDDING}}}\n", socket.to_string_lossy());
        let (udp, tcp) = match self.backend {
            Backend::Tcp => (0, self.port),
            // An arbitrary port that receives no traffic.
            _ if self.is_input => (self.port ^ 1, 0),
            _ => (self.port, 0),
        };
        text += &format!("listen: {{udp_port: {udp}, tcp_port: {tcp}}}\n");
        if self.is_input {
            text += &format!("inputs: [{{udp_port: {}, format: datagram, topic: load}}]\n", self.port);
        }
        text += &match self.admin {
            Some(port) => format!("admin: {{enabled: true, port: {port}}}\n"),
            None => "admin: {enabled: false}\n".to_owned(),
        };
        if matches!(self.backend, Backend::Gro | Backend::Recvmmsg) {
            text += &format!("udp: {{gro: {}}}\n", if self.backend == Backend::Gro { "on" } else { "off" });
        }
        if self.topic_entries > 0 {
            let entry = |number| format!("- {{name: load/{number:06}, class: realtime}}\n");
            text += &("topics:\n".to_owned() + &(0..self.topic_entries).map(entry).collect::<String>());
        }
        if self.persistence != Persistence::Nothing {
            text += "topics: [{name: load/000000, class: transactional}]\n";
        }
        let fsync = if self.persistence == Persistence::Synced { "always" } else { "every" };
        if matches!(self.persistence, Persistence::Log | Persistence::Synced) {
            text += &format!("storage: {{directory: {}, fsync: {fsync}}}\n", self.data_directory().display());
        }
        if self.spins {
            text += "layout: {idle: busy_spin}\n";
        }
        text
    }

    /// Removes the data directory and syncs the disk, so that pending I/O does not affect the next measurement.
    pub fn clean_up(&self) {
        if fs::remove_dir_all(self.data_directory()).is_ok() {
            rustix::fs::sync();
        }
    }

    /// Returns the data directory, which is recreated for each measurement.
    fn data_directory(&self) -> PathBuf {
        self.directory.join("data")
    }

    fn report_file(&self) -> PathBuf {
        self.directory.join("report.json")
    }

    /// Returns the engine's busy time so far. Unlike CPU time, this excludes idle polling.
    pub fn busy_seconds(&self) -> Result<f64> {
        let port = self.admin.ok_or_else(|| Error::failed("cannot query the engine: its admin port is disabled"))?;
        let response = query(port, "GET /report HTTP/1.0\r\n\r\n")?;
        let body = response.split_once("\r\n\r\n").map(|(_, body)| body).unwrap_or_default();
        busy_seconds(&parsed(body)?)
    }

    /// Reads the report that the engine wrote on exit.
    pub fn taken(&self) -> Result<ReceiverStats> {
        let path = self.report_file();
        let text = fs::read_to_string(&path).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))?;
        taken(&text, self.backend)
    }
}

/// Parses an engine report. Fails if the ledger does not balance, or if AF_XDP was requested but not used.
fn taken(report: &str, backend: Backend) -> Result<ReceiverStats> {
    let report = parsed(report)?;
    if !is_balanced(&report) {
        return Err(Error::failed(format!("the ledger does not balance: {}", report["ledger"]["imbalances"])));
    }
    let queues = report["queues"].as_array().map(Vec::as_slice).unwrap_or_default();
    let by_xdp = queues.iter().filter(|queue| queue["mode"].as_str().is_some_and(|mode| mode.starts_with("xdp-")));
    if backend == Backend::Xdp && by_xdp.count() == 0 {
        return Err(Error::failed(format!("no queue uses AF_XDP: {}", report["queues"])));
    }
    let totals = Totals::of(&report);
    // Detected duplicates count as processed. Shed and lost events do not.
    Ok(ReceiverStats {
        datagrams: totals.parsed,
        events: totals.processed + totals.duplicate,
        busy_seconds: busy_seconds(&report)?,
        latency: Latency::of_json(&report["latency_ns"]["send_to_handler"]),
        records_per_sync: records_per_sync(&report["counters"]),
    })
}

fn records_per_sync(counters: &Value) -> Option<f64> {
    let syncs = counters["log_syncs"].as_f64().filter(|syncs| *syncs > 0.0)?;
    Some(counters["log_records_appended"].as_f64()? / syncs)
}

fn parsed(report: &str) -> Result<Value> {
    serde_json::from_str(report).map_err(|error| Error::failed(format!("cannot parse the engine's report: {error}")))
}

/// Returns the total busy time of all data path threads. It is zero until the first event arrives.
fn busy_seconds(report: &Value) -> Result<f64> {
    let runners = report["runners"].as_array().map(Vec::as_slice).unwrap_or_default();
    let busy_ns: Option<u64> = runners.iter().map(|runner| runner["busy_ns"].as_u64()).sum();
    match busy_ns {
        Some(busy_ns) if !runners.is_empty() => Ok(busy_ns as f64 / 1e9),
        _ => Err(Error::failed("the engine's report does not include the busy time")),
    }
}

/// Returns a UDP port that is free for both IPv4 and IPv6. The port must be chosen in advance, because the XDP program
/// steers it before the engine binds it.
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
    fn report_requires_balanced_ledger_and_requested_backend() {
        let report = r#"{"ledger": {"balanced": true, "imbalances": [], "datagrams": {"parsed": 7},
            "events": {"processed": {"realtime": 5, "batch": 2}, "duplicate": 1, "lost": {"a": 9}}},
            "queues": [{"mode": "xdp-native-copy"}, {"mode": "socket"}],
            "runners": [{"busy_ns": 1500000000}, {"busy_ns": 500000000}],
            "latency_ns": {"send_to_handler": {"p50": 2500, "p99": 11000}},
            "counters": {"log_records_appended": 5, "log_syncs": 2}}"#;
        let latency = Some(Latency { p50: 2.5, p99: 11.0 });
        let expected =
            ReceiverStats { datagrams: 7, events: 8, busy_seconds: 2.0, latency, records_per_sync: Some(2.5) };
        assert_eq!(taken(report, Backend::Xdp).unwrap(), expected);
        let unstamped = report.replace("send_to_handler", "rx_to_handler");
        assert_eq!(taken(&unstamped, Backend::Xdp).unwrap().latency, None);
        let unlogged = report.replace(r#""log_syncs": 2"#, r#""log_syncs": 0"#);
        assert_eq!(taken(&unlogged, Backend::Xdp).unwrap().records_per_sync, None);
        let before = report.replace("1500000000", "0").replace("500000000", "0");
        assert_eq!(taken(&before, Backend::Xdp).unwrap().busy_seconds, 0.0);
        assert!(taken(&report.replace("runners", "threads"), Backend::Xdp).is_err());
        let error = taken(&report.replace("busy_ns", "rounds"), Backend::Xdp).unwrap_err();
        assert!(error.to_string().contains("busy"), "{error}");
        let error = taken(&report.replace("true", "false"), Backend::Xdp).unwrap_err();
        assert!(error.to_string().contains("balance"), "{error}");
        let without = report.replace("xdp-native-copy", "socket");
        assert!(taken(&without, Backend::Xdp).is_err());
        assert!(taken(&without, Backend::Gro).is_ok());
        assert!(taken("", Backend::Gro).is_err());
    }

    #[test]
    fn config_listens_on_the_load_port() {
        let (program, directory) = (Path::new("/e"), Path::new("/f"));
        let engine = |backend| Engine {
            program,
            directory,
            iface: "e0",
            cpu: 1,
            backend,
            port: 5,
            admin: None,
            spins: false,
            topic_entries: 0,
            persistence: Persistence::Nothing,
            is_input: false,
        };
        assert!(engine(Backend::Xdp).config().contains("{udp_port: 5, tcp_port: 0}"));
        assert!(engine(Backend::Tcp).config().contains("{udp_port: 0, tcp_port: 5}"));
        let input = Engine { is_input: true, ..engine(Backend::Xdp) }.config();
        assert!(input.contains("{udp_port: 4, tcp_port: 0}") && input.contains("[{udp_port: 5, format"), "{input}");
        assert!(engine(Backend::Gro).config().contains("gro: on"));
        assert!(engine(Backend::Recvmmsg).config().contains("gro: off"));
        assert!(engine(Backend::Tcp).config().contains("socket: /f/control.sock"));
        let plain = engine(Backend::Xdp).config();
        assert!(plain.contains("admin: {enabled: false}") && !plain.contains("busy_spin"), "{plain}");
        let other = Engine { admin: Some(7), spins: true, ..engine(Backend::Xdp) }.config();
        assert!(other.contains("admin: {enabled: true, port: 7}") && other.contains("idle: busy_spin"), "{other}");
        let known = Engine { topic_entries: 2, ..engine(Backend::Xdp) }.config();
        assert!(
            known
                .ends_with("topics:\n- {name: load/000000, class: realtime}\n- {name: load/000001, class: realtime}\n")
        );
    }
}
