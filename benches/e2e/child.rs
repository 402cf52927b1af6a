//! Manages the benchmark's child processes: startup, readiness and termination.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver as Lines, RecvTimeoutError};
use std::time::{Duration, Instant};

use eventstream_support::process::{child_command, find_program, shown, terminate, wait};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result};
use rustix::process::{Pid, Signal, kill_process};

const READY: &str = "READY";
/// Startup timeout. Loading an XDP program normally takes well under a second, but the verifier is slower on a busy
/// machine.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    lines: Lines<String>,
    stdin: Option<ChildStdin>,
    /// Whether the process ignores SIGTERM, and exits on SIGINT instead.
    pub needs_sigint: bool,
}

impl Process {
    /// Starts the process and waits for its `READY` line.
    pub fn start(command: Command, stop: &Stop) -> Result<Self> {
        let process = Self::spawn(command)?;
        process.wait_for(READY, READY_TIMEOUT, stop)?;
        Ok(process)
    }

    /// Starts a server that prints no `READY` line, and waits until it accepts connections.
    pub fn start_server(command: Command, port: u16, stop: &Stop) -> Result<Self> {
        Self::start_when(command, || TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok(), stop)
    }

    /// Starts the process and waits until `is_ready` returns true.
    pub fn start_when(command: Command, is_ready: impl Fn() -> bool, stop: &Stop) -> Result<Self> {
        let mut process = Self::spawn(command)?;
        let deadline = Instant::now() + READY_TIMEOUT;
        while !is_ready() {
            if let Some(status) = wait(&mut process.child, Instant::now() + POLL_INTERVAL, Some(stop))? {
                return Err(Error::failed(format!("`{}` exited before it was ready: {status}", process.name)));
            }
            process.check(deadline, stop)?;
        }
        Ok(process)
    }

    fn spawn(mut command: Command) -> Result<Self> {
        let name = shown(&command);
        let mut child =
            command.stdout(Stdio::piped()).spawn().map_err(|error| Error::of_io(&format!("`{name}`"), &error))?;
        let stdout = child.stdout.take().ok_or_else(|| Error::failed(format!("stdout of `{name}` is not piped")))?;
        let stdin = child.stdin.take();
        let (line_sender, lines) = mpsc::channel();
        // The thread exits when the child closes the pipe.
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(std::io::Result::ok) {
                // Keep draining the pipe even if the receiver was dropped, or the child would block.
                let _ = line_sender.send(line);
            }
        });
        Ok(Process { name, child, lines, stdin, needs_sigint: false })
    }

    /// Waits until the process prints a line that starts with `word`.
    pub fn wait_for(&self, word: &str, within: Duration, stop: &Stop) -> Result<()> {
        let deadline = Instant::now() + within;
        loop {
            match self.lines.recv_timeout(POLL_INTERVAL) {
                Ok(line) if line.starts_with(word) => return Ok(()),
                Ok(_) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(Error::failed(format!("`{}` exited before printing {word}", self.name)));
                }
            }
            self.check(deadline, stop)?;
        }
    }

    fn check(&self, deadline: Instant, stop: &Stop) -> Result<()> {
        if stop.requested() {
            return Err(Error::failed("interrupted"));
        }
        if Instant::now() > deadline {
            return Err(Error::failed(format!("timed out waiting for `{}` to become ready", self.name)));
        }
        Ok(())
    }

    /// Writes a newline to the process's stdin so that it continues.
    pub fn resume(&mut self) -> Result<()> {
        let Some(stdin) = &mut self.stdin else {
            return Err(Error::failed(format!("stdin of `{}` is not piped", self.name)));
        };
        stdin.write_all(b"\n").map_err(|error| Error::of_io(&format!("`{}`", self.name), &error))
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Terminates the process and returns its remaining output.
    pub fn terminate(mut self) -> Result<Vec<String>> {
        let status = self.stop()?;
        self.collect_output(status)
    }

    fn stop(&mut self) -> Result<std::process::ExitStatus> {
        if self.needs_sigint && matches!(self.child.try_wait(), Ok(None)) {
            let _ = kill_process(self.pid(), Signal::INT);
        }
        terminate(&mut self.child, EXIT_TIMEOUT)
    }

    /// Waits for the process to exit and returns its remaining output.
    pub fn wait_for_exit(mut self, stop: &Stop) -> Result<Vec<String>> {
        match wait(&mut self.child, Instant::now() + EXIT_TIMEOUT, Some(stop))? {
            Some(status) => self.collect_output(status),
            None => Err(Error::failed(format!("timed out waiting for `{}` to exit", self.name))),
        }
    }

    fn collect_output(&self, status: std::process::ExitStatus) -> Result<Vec<String>> {
        let lines = self.lines.iter().collect();
        if status.success() { Ok(lines) } else { Err(Error::failed(format!("`{}` failed with {status}", self.name))) }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            // Terminate gracefully, so that the process can detach its XDP program from the interface.
            let _ = self.stop();
        }
    }
}

/// Returns a command for an installed program, pinned to `cpu` if one is given.
pub fn pinned(program: &str, cpu: Option<usize>) -> Result<Command> {
    let find = |name: &str| find_program(name).ok_or_else(|| Error::failed(format!("{name} is not installed")));
    let Some(cpu) = cpu else { return Ok(child_command(find(program)?)) };
    let mut command = child_command(find("taskset")?);
    command.args(["-c", &cpu.to_string()]).arg(find(program)?);
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn script(text: &str) -> Command {
        let mut command = child_command("sh");
        command.args(["-c", text]);
        command
    }

    #[test]
    fn process_starts_and_terminates() {
        let text = "echo early; trap 'echo last; exit 0' TERM; echo READY now; while :; do sleep 0.02; done";
        let process = Process::start(script(text), &Stop::default()).unwrap();
        assert_eq!(process.terminate().unwrap(), ["last"]);
    }

    #[test]
    fn process_resumes_on_input_and_exits() {
        let mut command = script("echo READY; read line; echo first; echo SENT; read line; echo second");
        command.stdin(Stdio::piped());
        let (stop, within) = (Stop::default(), Duration::from_secs(10));
        let mut process = Process::start(command, &stop).unwrap();
        process.resume().unwrap();
        process.wait_for("SENT", within, &stop).unwrap();
        process.resume().unwrap();
        assert_eq!(process.wait_for_exit(&stop).unwrap(), ["second"]);
        assert!(Process::start(script("echo READY; exit"), &stop).unwrap().resume().is_err(), "stdin is not piped");
    }

    #[test]
    fn start_server_waits_until_the_port_accepts_connections() {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        Process::start_server(script("exec sleep 30"), port, &Stop::default()).unwrap();
        drop(listener);
        let error = Process::start_server(script("exit 7"), port, &Stop::default()).unwrap_err();
        assert!(error.to_string().contains('7'), "{error}");
    }

    #[test]
    fn a_receiver_that_cannot_start_or_fails_is_an_error() {
        let error = Process::start(script("exit 4"), &Stop::default()).unwrap_err();
        assert!(error.to_string().contains("before printing READY"), "{error}");
        let text = "trap 'exit 3' TERM; echo READY; while :; do sleep 0.02; done";
        let error = Process::start(script(text), &Stop::default()).unwrap().terminate().unwrap_err();
        assert!(error.to_string().contains('3'), "{error}");
    }
}
