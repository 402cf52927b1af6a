//! Runs the engine as a child process: starts it, waits until it is ready, queries its ledger and shuts it down.

use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;
use std::process::{Child, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use eventstream_support::process::{self, capture};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result};
use serde_json::Value;

use super::screen;

const READY: &str = "READY";
/// A substring that occurs only in the engine's status lines.
const STATUS_MARK: &str = " dgram/s ";
/// Startup timeout. Registering memory and loading XDP programs normally takes well under a second, but the verifier is
/// slower on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Shutdown timeout. Longer than the engine's own drain timeout.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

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
}

#[derive(Debug)]
pub struct Engine {
    settings: Settings,
    child: Child,
    ready: Receiver<String>,
    relays: Vec<JoinHandle<()>>,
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
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| Error::of_io(&settings.binary.display().to_string(), &error))?;
        let (send_ready, ready) = mpsc::channel();
        let (is_verbose, mut status_count) = (settings.is_verbose, 0);
        let stdout = relay(child.stdout.take(), move |line| {
            if line.contains(STATUS_MARK) && !is_verbose {
                status_count += 1;
                return screen::status(line, status_count);
            }
            screen::print(line);
            if line.starts_with(READY) {
                let _ = send_ready.send(line.to_owned());
            }
        });
        let relays = stdout.into_iter().chain(relay(child.stderr.take(), screen::log)).collect();
        Ok(Engine { settings, child, ready, relays })
    }

    /// Waits for the engine's `READY` line and returns it. Returns `None` if a stop is requested first.
    pub fn wait_until_ready(&mut self, stop: &Stop) -> Result<Option<String>> {
        let deadline = Instant::now() + READY_TIMEOUT;
        while !stop.requested() {
            match self.ready.recv_timeout(Duration::from_millis(50)) {
                Ok(line) => return Ok(Some(line)),
                // `Disconnected` means that the engine closed its stdout and is exiting. The check below handles that.
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {}
            }
            if let Some(status) = self.exited()? {
                return Err(Error::failed(format!("the engine exited before it was ready: {status}")));
            }
            if Instant::now() > deadline {
                return Err(Error::failed(format!("the engine was not ready within {} s", READY_TIMEOUT.as_secs())));
            }
        }
        Ok(None)
    }

    pub fn exited(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().map_err(|error| Error::of_io("wait for the engine", &error))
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

    /// Shuts down the engine gracefully, waits for it to exit, and reads its remaining output.
    pub fn stop(mut self) -> Result<ExitStatus> {
        let status = process::terminate(&mut self.child, DRAIN_TIMEOUT)?;
        Ok(status)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _ = process::terminate(&mut self.child, DRAIN_TIMEOUT);
        }
        // Flush the engine's remaining output, such as a startup error, before printing anything else.
        self.relays.drain(..).for_each(|relay| drop(relay.join()));
    }
}

/// Spawns a thread that passes each line from `pipe` to `show`.
fn relay(
    pipe: Option<impl Read + Send + 'static>,
    mut show: impl FnMut(&str) + Send + 'static,
) -> Option<JoinHandle<()>> {
    let lines = BufReader::new(pipe?).split(b'\n').map_while(std::io::Result::ok);
    Some(thread::spawn(move || lines.for_each(|line| show(&String::from_utf8_lossy(&line)))))
}

/// Returns the port of the `key=HOST:PORT` entry in the `READY` line.
pub fn port_of(ready: &str, key: &str) -> Option<u16> {
    let value = ready.split_whitespace().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))?;
    value.rsplit(':').next()?.trim_end_matches([',', ';']).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use eventstream_support::process::write_script;
    use std::fs;
    use std::path::Path;

    fn fake(directory: &Path, script: &str) -> Settings {
        let binary = directory.join("eventstream");
        write_script(&binary, script);
        let report = directory.join("report.json");
        let config = directory.join("config.yaml");
        Settings { binary, config, config_is_default: true, iface: None, cpus: None, report, is_verbose: false }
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
        assert!(engine.exited().unwrap().is_none());
        assert!(engine.stop().unwrap().success());
        assert_eq!(fs::read_to_string(report).unwrap(), "{}\n");
    }

    #[test]
    fn an_engine_that_cannot_start_is_an_error_at_once() {
        let scratch = tempfile::tempdir().unwrap();
        let mut engine = Engine::start(fake(scratch.path(), "exit 4")).unwrap();
        let error = engine.wait_until_ready(&Stop::default()).unwrap_err();
        assert!(error.to_string().contains('4'), "{error}");
    }
}
