//! The gateway as a child process that runs bridges.

use std::ops::Deref;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use eventstream_support::process::{Process, capture, child_command};
use rustix::process::Signal;
use tempfile::NamedTempFile;

use super::{StatusPort, WAIT_TIMEOUT, wait_until};
use crate::binaries;
use crate::engine_process::Engine;
use crate::vanish::vanish;

pub struct Gateway {
    process: Process,
    status: StatusPort,
    _config_file: NamedTempFile,
    /// Unlike a captured pipe, a file has each message as soon as the gateway has written it.
    log_file: NamedTempFile,
}

/// The result of a gateway process that has exited.
#[derive(Debug)]
pub struct Exited {
    pub status: ExitStatus,
}

fn new_file(bytes: &[u8]) -> NamedTempFile {
    let file = NamedTempFile::with_suffix("-gateway.yaml").unwrap();
    std::fs::write(&file, bytes).unwrap();
    file
}

/// Checks a bridge configuration. Returns the gateway's exit status and output.
pub fn check(config: &[u8]) -> (ExitStatus, String) {
    check_with(&["bridge"], config)
}

/// Like [`check`], with any subcommand and flags.
pub fn check_with(arguments: &[&str], config: &[u8]) -> (ExitStatus, String) {
    let file = new_file(config);
    let output = Command::new(binaries::gateway())
        .args(arguments)
        .args(["--check-config", "--config"])
        .arg(file.path())
        .output()
        .unwrap();
    (output.status, String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Returns the table definition that the gateway prints.
pub fn schema(records: &str, database: &str, table: &str) -> String {
    capture(Command::new(binaries::gateway()).args(["schema", records, "--for", database, "--table", table])).unwrap()
}

impl Gateway {
    /// Starts a gateway that bridges `orders/#`, and waits until it is ready.
    pub fn start(engine: &Engine, options: &str, target: &str) -> Self {
        Self::start_at(&format!("127.0.0.1:{}", engine.tcp_port()), options, target)
    }

    /// Like [`start`](Self::start), with any `engine.address`.
    pub fn start_at(address: &str, options: &str, target: &str) -> Self {
        let config = format!(
            "engine: {{address: '{address}'}}\nstatus: {{address: '127.0.0.1:0'}}\nbridges:\n- name: archive\n  filter: 'orders/#'\n  {options}\n  target:\n    {target}\n"
        );
        Self::with_config(&config)
    }

    /// Starts a gateway with a complete configuration, which must have a `status` address.
    pub fn with_config(config: &str) -> Self {
        Self::with_environment(config, &[])
    }

    pub fn with_environment(config: &str, variables: &[(&str, &Path)]) -> Self {
        let file = new_file(config.as_bytes());
        let mut command = child_command(binaries::gateway());
        command.args(["bridge", "--config"]).arg(file.path()).env_remove("http_proxy").env_remove("HTTP_PROXY");
        command.env("TZ", "UTC").envs(variables.iter().copied());
        let log_file = NamedTempFile::new().unwrap();
        let process = Process::spawn(command.stdout(Stdio::piped()).stderr(log_file.reopen().unwrap())).unwrap();
        let mut gateway = Self { process, status: StatusPort(0), _config_file: file, log_file };
        let ready = gateway.process.ready(WAIT_TIMEOUT).unwrap();
        gateway.status.0 = ready.rsplit(':').next().and_then(|port| port.parse().ok()).expect(&ready);
        gateway
    }

    /// Returns the gateway's stderr output so far.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log_file).unwrap_or_default()).into_owned()
    }

    /// Waits until the gateway has connections to its target, and makes their packets vanish.
    pub fn lose_connections(&self, engine: &Engine) {
        let is_to_target = |port, peer_port| port != self.status.0 && peer_port != engine.tcp_port();
        wait_until("a connection to the target", || vanish(self.process.id(), is_to_target) > 0);
    }

    pub fn hang_up(&self) {
        self.process.signal(Signal::HUP);
    }

    pub fn kill(mut self) {
        self.process.kill();
    }

    /// Sends SIGTERM and waits for the gateway to exit.
    pub fn stop(mut self) -> Exited {
        self.process.signal(Signal::TERM);
        Exited { status: self.process.wait() }
    }
}

impl Deref for Gateway {
    type Target = StatusPort;

    fn deref(&self) -> &StatusPort {
        &self.status
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.process.kill();
        eprint!("{}", self.log());
    }
}
