//! The owner of a running child process.
//!
//! The child is spawned on the calling thread, so it inherits that thread's namespaces. Its process group, parent-death
//! signal and standard streams are those of the command.

use std::fs;
use std::io::{BufReader, Write as _};
use std::ops::{Deref, DerefMut};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::{Output, POLL, POLL_MS, shown};
use crate::signals::Stop;
use crate::{Error, Result, wait};

/// Time for a failing process to exit and for its last messages to arrive, before the failure is reported without them.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(5);

/// A child process. Dropping it kills the process, so declare it before the files that it uses.
#[derive(Debug)]
pub struct Process {
    pub stdout: Output,
    pub stderr: Output,
    name: String,
    child: Child,
    is_reaped: bool,
    /// Number of lines of stdout that [`Process::expect_line`] has consumed.
    consumed_count: usize,
    stop: Stop,
    shutdown_signals: &'static [Signal],
    shutdown_timeout: Option<Duration>,
}

impl Process {
    /// Starts a process. Captures its stdout and stderr if the command pipes them.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        Self::spawn_with(command, |_| true, |_| true)
    }

    /// Like [`Process::spawn`], but passes each line to a function, which returns whether to keep it.
    pub fn spawn_with(
        command: &mut Command,
        on_stdout: impl FnMut(&str) -> bool + Send + 'static,
        on_stderr: impl FnMut(&str) -> bool + Send + 'static,
    ) -> Result<Self> {
        let mut process = Self::new(command, on_stderr)?;
        process.stdout = Output::of(process.child.stdout.take(), on_stdout);
        Ok(process)
    }

    /// Like [`Process::spawn`], but returns stdout as a pipe, which the caller reads at its own pace or closes.
    pub fn spawn_piped(command: &mut Command) -> Result<(Self, BufReader<ChildStdout>)> {
        let mut process = Self::new(command.stdout(Stdio::piped()), |_| true)?;
        let stdout = process.child.stdout.take().expect("stdout is piped");
        Ok((process, BufReader::new(stdout)))
    }

    fn new(command: &mut Command, on_stderr: impl FnMut(&str) -> bool + Send + 'static) -> Result<Self> {
        let name = format!("`{}`", shown(command).trim_start_matches("setpriv --pdeathsig KILL -- "));
        let mut child = command.spawn().map_err(|error| Error::of_io(&name, &error))?;
        Ok(Self {
            stdout: Output::default(),
            stderr: Output::of(child.stderr.take(), on_stderr),
            name,
            child,
            is_reaped: false,
            consumed_count: 0,
            stop: Stop::default(),
            shutdown_signals: &[Signal::TERM],
            shutdown_timeout: None,
        })
    }

    /// Makes a drop terminate the process, and kill it only after `timeout`.
    pub fn graceful(mut self, timeout: Duration) -> Self {
        self.shutdown_timeout = Some(timeout);
        self
    }

    /// Replaces SIGTERM as the request to shut down.
    pub fn set_shutdown_signals(&mut self, signals: &'static [Signal]) {
        self.shutdown_signals = signals;
    }

    /// Lets `stop` interrupt the waits that have a timeout, except the one in [`Process::terminate`].
    pub fn set_stop(&mut self, stop: &Stop) {
        self.stop = stop.clone();
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Writes to the process's stdin.
    pub fn write(&mut self, text: &str) -> Result<()> {
        let Some(stdin) = &mut self.child.stdin else { return Err(self.failure("has no piped stdin")) };
        stdin.write_all(text.as_bytes()).map_err(|error| self.failure(&format!("does not accept input: {error}")))
    }

    pub fn take_stdin(&mut self) -> ChildStdin {
        self.child.stdin.take().expect("stdin is piped")
    }

    /// Waits for the `READY` line that this project's binaries print, and returns it.
    pub fn ready(&mut self, within: Duration) -> Result<String> {
        self.expect_line("READY", within)
    }

    /// Consumes stdout up to the next line that contains `text`, and returns that line.
    pub fn expect_line(&mut self, text: &str, within: Duration) -> Result<String> {
        let started = Instant::now();
        loop {
            // Checked before the search, which otherwise could miss the last line.
            let is_closed = self.stdout.closes_within(Duration::ZERO);
            if let Some(line) = self.stdout.find(text, self.consumed_count, POLL) {
                self.consumed_count = line.index + 1;
                return Ok(line.text);
            } else if is_closed {
                self.wait_within(DIAGNOSIS_TIMEOUT);
                return Err(self.failure(&format!("exited before printing {text}")));
            } else if started.elapsed() > within || self.stop.requested() {
                return Err(self.failure(&format!("did not print {text} within {within:?}")));
            }
        }
    }

    /// Polls `is_ready`, for a process without a `READY` line. Fails as soon as the process exits.
    pub fn ready_when(&mut self, within: Duration, mut is_ready: impl FnMut() -> bool) -> Result<()> {
        let mut was_ready = false;
        wait::until(within, POLL_MS, || {
            was_ready = is_ready();
            was_ready || self.exited().is_some() || self.stop.requested()
        });
        match self.exited() {
            Some(_) => Err(self.failure("exited before it was ready")),
            None if was_ready => Ok(()),
            None => Err(self.failure(&format!("was not ready within {within:?}"))),
        }
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().expect("only its owner reaps a child");
        self.is_reaped = status.is_some();
        status
    }

    /// Closes stdin and waits for the process to exit, without a timeout.
    pub fn wait(&mut self) -> ExitStatus {
        self.is_reaped = true;
        self.child.wait().expect("only its owner reaps a child")
    }

    /// Waits for the process to exit, leaving stdin open. Returns `None` if it is still running.
    pub fn wait_within(&mut self, timeout: Duration) -> Option<ExitStatus> {
        wait::until(timeout, POLL_MS, || self.exited().is_some() || self.stop.requested());
        self.exited()
    }

    /// Waits until the captured pipes close, which a grandchild can delay beyond the exit.
    pub fn wait_for_output(&self) {
        self.stdout.closes_within(Duration::MAX);
        self.stderr.closes_within(Duration::MAX);
    }

    /// Waits for a successful exit, and returns the lines of stdout that have not been consumed.
    pub fn finish(mut self, within: Duration) -> Result<Vec<String>> {
        match self.wait_within(within) {
            Some(status) if status.success() => self.wait_for_output(),
            Some(_) => return Err(self.failure("failed")),
            None => return Err(self.failure(&format!("did not exit within {within:?}"))),
        }
        Ok(self.stdout.lines().split_off(self.consumed_count))
    }

    /// Terminates a [graceful](Process::graceful) process, then continues like [`Process::finish`].
    pub fn shut_down(mut self) -> Result<Vec<String>> {
        self.terminate(self.shutdown_timeout.expect("the process has a shutdown timeout"));
        self.finish(Duration::ZERO)
    }

    /// Sends a signal, unless the process has been reaped and its id may have been reused.
    pub fn signal(&self, signal: Signal) {
        if !self.is_reaped {
            kill_process(self.pid(), signal).expect("a parent may signal its child");
        }
    }

    /// Sends SIGTERM, then SIGKILL if the process has not exited after `timeout`.
    pub fn terminate(&mut self, timeout: Duration) -> ExitStatus {
        self.shutdown_signals.iter().for_each(|signal| self.signal(*signal));
        wait::until(timeout, POLL_MS, || self.exited().is_some());
        self.kill()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) -> ExitStatus {
        self.signal(Signal::KILL);
        self.wait()
    }

    pub fn cpu_time(&self) -> Duration {
        super::cpu_time(self.pid()).expect("the process is running")
    }

    pub fn resident_bytes(&self) -> u64 {
        memory_bytes(self.pid(), "VmRSS:").expect("the process is running")
    }

    /// Returns an error with the command line, the exit status and the captured stderr.
    pub fn failure(&mut self, what: &str) -> Error {
        let status = match self.exited() {
            Some(status) => {
                self.stderr.closes_within(DIAGNOSIS_TIMEOUT);
                format!(" ({status})")
            }
            None if self.stop.requested() => return Error::failed("interrupted"),
            None => String::new(),
        };
        Error::failed([vec![format!("{} {what}{status}", self.name)], self.stderr.lines()].concat().join("\n"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        match self.shutdown_timeout {
            Some(timeout) => self.terminate(timeout),
            None => self.kill(),
        };
    }
}

/// A process that keeps its command, so that it can be restarted.
pub struct Daemon {
    process: Process,
    command: Command,
}

impl Daemon {
    pub fn start(mut command: Command) -> Result<Self> {
        Ok(Self { process: Process::spawn(&mut command)?, command })
    }

    /// Kills the process if it is still running, and starts it again.
    pub fn restart(&mut self) {
        self.process.kill();
        self.process = Process::spawn(&mut self.command).expect("the command has started before");
    }
}

impl Deref for Daemon {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Daemon {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

/// Returns a size from `/proc/PID/status`, such as `VmRSS:`.
pub fn memory_bytes(pid: Pid, field: &str) -> Result<u64> {
    let path = format!("/proc/{}/status", pid.as_raw_nonzero());
    let status = fs::read_to_string(&path).map_err(|error| Error::of_io(&path, &error))?;
    let kib = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse::<u64>().ok());
    kib.map(|kib| kib * 1024).ok_or_else(|| Error::failed(format!("{path} has no {field}")))
}

/// Returns the port of the `key=HOST:PORT` entry in the engine's `READY` line.
pub fn port_of(ready: &str, key: &str) -> Option<u16> {
    let value = ready.split_whitespace().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))?;
    value.rsplit(':').next()?.trim_end_matches([',', ';']).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::child_command;

    const LONG: Duration = Duration::from_secs(30);
    const SHORT: Duration = Duration::from_millis(50);

    fn script(text: &str) -> Process {
        let mut command = child_command("sh");
        // The script is not an argument, so that errors do not quote it.
        command.args(["-c", "eval \"$SCRIPT\""]).env("SCRIPT", text);
        Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped())).unwrap()
    }

    fn on_sigterm(action: &str) -> Process {
        let mut process = script(&format!("echo a; trap '{action}' TERM; echo READY b; while :; do sleep 0.02; done"));
        assert_eq!(process.ready(LONG).unwrap(), "READY b");
        process.graceful(LONG)
    }

    fn assert_fails<T: std::fmt::Debug>(result: Result<T>, ending: &str) {
        assert!(result.as_ref().is_err_and(|error| error.to_string().ends_with(ending)), "{result:?}");
    }

    #[test]
    fn a_shutdown_returns_the_remaining_output_or_the_failure() {
        assert_eq!(on_sigterm("echo last; exit 0").shut_down().unwrap(), ["last"]);
        assert_fails(on_sigterm("exit 3").shut_down(), "failed (exit status: 3)");
        assert!(!on_sigterm("").terminate(SHORT).success());
    }

    #[test]
    fn a_drop_stops_the_process() {
        let pid = script("exec sleep 300").pid();
        assert!(rustix::process::test_kill_process(pid).is_err());
        let output = std::mem::take(&mut on_sigterm("printf last; exit").stdout);
        assert_eq!(output.text(), "a\nREADY b\nlast");
    }

    #[test]
    fn lines_are_consumed_in_order() {
        let mut process = script("read a; echo SENT $a; read a; echo other; echo SENT $a; echo last");
        for number in 0..2 {
            process.write(&format!("{number}\n")).unwrap();
            assert_eq!(process.expect_line("SENT", LONG).unwrap(), format!("SENT {number}"));
        }
        assert_eq!(process.finish(LONG).unwrap(), ["last"]);
        assert!(Process::spawn(&mut child_command("true")).unwrap().write("\n").is_err(), "stdin is not piped");
    }

    #[test]
    fn an_early_exit_is_reported_with_its_status_and_stderr() {
        assert_fails(script("echo why >&2; exit 4").ready(LONG), "before printing READY (exit status: 4)\nwhy");
        assert_fails(script("echo why >&2; exit 7").ready_when(LONG, || false), "(exit status: 7)\nwhy");
    }

    #[test]
    fn waits_return_at_the_timeout_or_on_a_stop_request() {
        let (mut process, stop) = (script("read a"), Stop::default());
        process.ready_when(LONG, || true).unwrap();
        assert!(process.wait_within(SHORT).is_none());
        assert_fails(process.ready(SHORT), "within 50ms");
        assert_fails(process.ready_when(SHORT, || false), "within 50ms");
        process.set_stop(&stop);
        stop.request();
        assert_fails(process.ready(Duration::MAX), "interrupted");
    }
}
