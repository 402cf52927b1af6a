//! The gateway as a child process.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Request;

const BINARY: &str = "eventstream-gateway";

/// A running gateway, which is killed on drop. Its log goes to this process's standard error.
pub struct GatewayProcess {
    pub child: Child,
    requests: ChildStdin,
    responses: BufReader<ChildStdout>,
}

impl GatewayProcess {
    /// Starts the gateway that is beside this binary, or else in `PATH`.
    pub fn start(request: &Request, spawn: impl FnOnce(Command) -> io::Result<Child>) -> Result<Self, String> {
        let beside = std::env::current_exe().ok().map(|own| own.with_file_name(BINARY)).filter(|path| path.exists());
        let mut command = Command::new(beside.unwrap_or_else(|| BINARY.into()));
        // In its own group, it does not get the terminal's Ctrl-C, and so stops when the engine requests that.
        command
            .arg("attached")
            .env_remove("NOTIFY_SOCKET")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = spawn(command).map_err(|error| {
            format!("cannot start {BINARY}, which bridges need: {error}; install it beside this binary, or in PATH")
        })?;
        let (requests, responses) = child.stdin.take().zip(child.stdout.take()).expect("both are pipes");
        let mut process = Self { child, requests, responses: BufReader::new(responses) };
        process.send(request)?;
        Ok(process)
    }

    pub fn send(&mut self, message: &impl Serialize) -> Result<(), String> {
        let line = serde_json::to_string(message).map_err(|error| error.to_string())? + "\n";
        self.requests.write_all(line.as_bytes()).map_err(|error| format!("cannot write to {BINARY}: {error}"))
    }

    /// Returns the next response. The outer error means that the gateway has failed to give one.
    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<Result<T, String>, String> {
        let mut line = String::new();
        self.responses.read_line(&mut line).map_err(|error| format!("cannot read from {BINARY}: {error}"))?;
        serde_json::from_str(&line)
            .map_err(|_| format!("{BINARY} gave no valid response; check that it has the engine's version"))
    }
}

impl Drop for GatewayProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
