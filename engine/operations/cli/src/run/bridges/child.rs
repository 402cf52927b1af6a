//! Keeps the gateway running as a child process.
//!
//! **Invariant**: a gateway starts only after the previous one has exited.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use eventstream_bridging::{GatewayProcess, Link, Request};
use eventstream_control::engine::Control;
use rustix::process::{Pid, Signal, geteuid, kill_process};

/// The gateway gives a bridge up to 3 s to catch up, and its last batches 10 s.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct ChildGateway {
    /// The bridges that should be running.
    wanted: Option<Request>,
    process: Option<GatewayProcess>,
    /// The deadline of a process that is stopping.
    kill_at: Option<Instant>,
    started_at: Option<Instant>,
    /// The minimum time between two starts, which grows while they fail.
    retry_delay: Duration,
}

impl ChildGateway {
    /// Passes `wanted` to a process that `has_checked` it. Any other process is replaced.
    pub fn replace(&mut self, wanted: Option<Request>, has_checked: bool) {
        let link = self.link().filter(|_| has_checked);
        if link.zip(wanted.as_ref()).is_none_or(|(link, request)| link.send(request).is_err()) {
            self.restart();
        }
        (self.wanted, self.retry_delay) = (wanted, Duration::ZERO);
    }

    pub fn link(&mut self) -> Option<&mut Link> {
        self.process.as_mut().map(|process| &mut process.link)
    }

    /// Lets the current process finish its batches. A later step then starts the next.
    pub fn restart(&mut self) {
        if let Some(process) = self.process.as_ref().filter(|_| self.kill_at.is_none()) {
            let _ = kill_process(Pid::from_child(&process.child), Signal::TERM);
            self.kill_at = Some(Instant::now() + STOP_TIMEOUT);
        }
    }

    pub fn is_idle(&self) -> bool {
        self.wanted.is_none() && self.process.is_none()
    }

    /// Returns the status of a process that has exited, whose last messages can still be read. Kills an overdue one.
    pub fn exit(&mut self) -> Option<ExitStatus> {
        let child = &mut self.process.as_mut()?.child;
        if self.kill_at.is_some_and(|at| at <= Instant::now()) {
            let _ = child.kill();
        }
        child.try_wait().ok()?
    }

    /// Collects the process after its `exit`, and starts the next when that is due. Returns the reason for a failure.
    pub fn step(&mut self, control: &Control, exit: Option<ExitStatus>) -> Option<String> {
        if let Some(status) = exit {
            self.process = None;
            return match self.kill_at.take() {
                Some(at) => {
                    (at <= Instant::now()).then(|| "the gateway did not stop in time, and was killed".to_owned())
                }
                None => {
                    self.back_off();
                    (!status.success()).then(|| format!("the gateway has exited ({status})"))
                }
            };
        }
        if let Some(request) = &self.wanted
            && self.process.is_none()
            && self.started_at.is_none_or(|at| at.elapsed() >= self.retry_delay)
        {
            self.started_at = Some(Instant::now());
            // The journals of text files must not move when a reload changes their paths.
            // Without its capabilities, root cannot write to another user's directory.
            let is_writable = |data: &PathBuf| !geteuid().is_root() || data.metadata().is_ok_and(|it| it.uid() == 0);
            let state = control
                .config()
                .storage
                .directory
                .clone()
                .filter(is_writable)
                .and_then(|data| std::path::absolute(data.join("bridges")).ok());
            let spawn = |mut command: std::process::Command| {
                command.envs(state.map(|path| ("STATE_DIRECTORY", path)));
                control.spawn(command)
            };
            match GatewayProcess::start(request, spawn) {
                Ok(process) => self.process = Some(process),
                Err(error) => {
                    self.back_off();
                    return Some(error);
                }
            }
        }
        None
    }

    fn back_off(&mut self) {
        let has_worked = self.started_at.is_some_and(|at| at.elapsed() > RETRY_DELAY_MAX);
        let delay = if has_worked { Duration::ZERO } else { 2 * self.retry_delay };
        self.retry_delay = delay.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    }
}
