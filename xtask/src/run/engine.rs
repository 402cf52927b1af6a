//! Runs the engine as a child process: starts it, waits until it is ready, queries its ledger and shuts it down.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use eventstream_support::process::{self, Process, capture};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result};
use serde_json::Value;

use super::screen;

/// A substring that occurs only in the engine's status lines.
const STATUS_MARK: &str = " dgram/s ";
/// Marks the fallbacks that are expected on the test network: veth has no zero-copy mode, and some kernels allow no
/// timestamps.
const NO_ZERO_COPY: &str = "  (zero-copy: ";
const NO_TIMESTAMPS: &str = "no XDP timestamps are available";
/// The health conditions that a deliberate flood causes. The run's summary shows their effect.
const FLOOD_CONDITIONS: [&str; 8] = [
    "queue_hot",
    "datagrams_dropped",
    "nic_dropped",
    "sender_flooding",
    "shedding",
    "backlog_old",
    "handler_slow",
    "compression_behind",
];
/// Startup timeout. Registering memory and loading XDP programs normally takes well under a second, but the verifier is
/// slower on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Shutdown timeout. Longer than the engine's own drain timeout.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct Settings {
    pub binary: PathBuf,
    pub config: PathBuf,
    /// Whether the engine uses the project's default configuration, so that `eventstream status` needs no `--config`.
    pub config_is_default: bool,
    pub iface: Option<String>,
    pub cpus: Option<String>,
    pub report: PathBuf,
    pub is_verbose: bool,
    /// Whether our own generator floods the engine.
    pub is_flooded: bool,
}

#[derive(Debug)]
pub struct Engine {
    settings: Settings,
    process: Process,
}

impl Engine {
    pub fn start(settings: Settings) -> Result<Self> {
        let mut command = process::child_command(&settings.binary);
        command.arg("run").arg("--config").arg(&settings.config).arg("--report").arg(&settings.report);
        if let Some(iface) = &settings.iface {
            command.args(["--iface", iface]);
        }
        if let Some(cpus) = &settings.cpus {
            command.args(["--cpus", cpus]);
        }
        command.args(settings.is_verbose.then_some("--verbose"));
        let _ = std::fs::remove_file(&settings.report);
        let (is_verbose, mut status_count) = (settings.is_verbose, 0);
        let is_brief = settings.is_flooded && !is_verbose;
        // Both streams go to the screen. A run can last indefinitely, so only the `READY` line is kept.
        let on_stdout = move |line: &str| {
            if line.contains(STATUS_MARK) && !is_verbose {
                status_count += 1;
                screen::status(line, status_count);
            } else if is_brief
                && let Some((queue, _)) = line.split_once(NO_ZERO_COPY)
                && queue.ends_with("native-copy")
            {
                screen::print(queue);
            } else {
                screen::print(line);
            }
            line.starts_with("READY")
        };
        let on_stderr = move |line: &str| {
            let condition = line.split(' ').find_map(|word| word.strip_prefix("condition="));
            let is_expected =
                condition.is_some_and(|name| FLOOD_CONDITIONS.contains(&name)) || line.contains(NO_TIMESTAMPS);
            if !(is_brief && is_expected) {
                screen::log(line);
            }
            false
        };
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(Engine { settings, process: Process::spawn_with(&mut command, on_stdout, on_stderr)? })
    }

    /// Waits for the engine's `READY` line and returns it. Returns `None` if a stop is requested first.
    pub fn wait_until_ready(&mut self, stop: &Stop) -> Result<Option<String>> {
        self.process.set_stop(stop);
        let ready = self.process.ready(READY_TIMEOUT);
        if stop.requested() { Ok(None) } else { ready.map(Some) }
    }

    pub fn is_verbose(&self) -> bool {
        self.settings.is_verbose
    }

    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.process.exited()
    }

    /// Returns the engine's current status, in the same format as its final report.
    pub fn status(&self) -> Result<Value> {
        let mut command = std::process::Command::new(&self.settings.binary);
        command.args(["status", "--json"]);
        if !self.settings.config_is_default {
            command.arg("--config").arg(&self.settings.config);
        }
        let text = capture(&mut command)?;
        serde_json::from_str(&text).map_err(|error| Error::failed(format!("cannot parse the engine's status: {error}")))
    }

    /// Like [`Engine::status`], but queries the control socket itself. Starting a process several times a second would
    /// disturb a measurement.
    pub fn sample(&self) -> Option<Value> {
        let ready = self.process.stdout.lines().pop()?;
        let mut socket = UnixStream::connect(ready.split_once(" control=")?.1.rsplit_once(" run=")?.0).ok()?;
        socket.set_read_timeout(Some(SAMPLE_TIMEOUT)).ok()?;
        socket.write_all(b"{\"command\":\"status\"}\n").ok()?;
        let response = BufReader::new(socket).lines().next()?.ok()?;
        serde_json::from_str::<Value>(&response).ok()?.get_mut("ok").map(Value::take)
    }

    /// Shuts down the engine gracefully, waits for it to exit, and reads its remaining output.
    pub fn stop(mut self) -> ExitStatus {
        self.process.terminate(DRAIN_TIMEOUT)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.process.terminate(DRAIN_TIMEOUT);
        // Flush the engine's remaining output, such as a startup error, before printing anything else.
        self.process.wait_for_output();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use eventstream_support::process::{port_of, write_script};

    use super::*;

    fn fake(directory: &Path, script: &str) -> Settings {
        let binary = directory.join("eventstream");
        write_script(&binary, script);
        let report = directory.join("report.json");
        let config = directory.join("config.yaml");
        Settings {
            binary,
            config,
            config_is_default: true,
            iface: None,
            cpus: None,
            report,
            is_verbose: false,
            is_flooded: false,
        }
    }

    #[test]
    fn engine_starts_reports_status_and_drains() {
        let scratch = tempfile::tempdir().unwrap();
        let settings = fake(
            scratch.path(),
            r#"if [ "$1" = status ]; then echo '{"seconds": 2}'; exit 0; fi
               trap 'echo "{}" > "$5"; exit 0' TERM
               echo "READY tcp=127.0.0.1:9001 udp=[::]:9002"
               while :; do sleep 0.02; done"#,
        );
        let report = settings.report.clone();
        let mut engine = Engine::start(settings).unwrap();
        let ready = engine.wait_until_ready(&Stop::default()).unwrap().unwrap();
        assert_eq!(
            (port_of(&ready, "tcp"), port_of(&ready, "udp"), port_of(&ready, "x")),
            (Some(9001), Some(9002), None)
        );
        assert_eq!(engine.status().unwrap()["seconds"], 2);
        assert!(engine.exited().is_none());
        assert!(engine.stop().success());
        assert_eq!(fs::read_to_string(report).unwrap(), "{}\n");
    }

    #[test]
    fn an_engine_that_cannot_start_is_an_error_at_once() {
        let scratch = tempfile::tempdir().unwrap();
        let mut engine = Engine::start(fake(scratch.path(), "exit 4")).unwrap();
        let error = engine.wait_until_ready(&Stop::default()).unwrap_err();
        assert!(error.to_string().contains("exit status: 4"), "{error}");
    }
}
