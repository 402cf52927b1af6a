//! Keeps the gateway running as a child process.
//!
//! **Invariant**: a gateway starts only after the previous one has exited.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use eventstream_bridging::{GatewayProcess, Request};
use eventstream_control::engine::Control;
use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::LOG_TARGET;

/// The gateway gives its last batches 10 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct ChildGateway {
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
    /// Lets the current process finish its batches. A later step then starts one for `wanted`.
    pub fn replace(&mut self, wanted: Option<Request>) {
        (self.wanted, self.retry_delay) = (wanted, Duration::ZERO);
        if let Some(process) = self.process.as_ref().filter(|_| self.kill_at.is_none()) {
            let _ = kill_process(Pid::from_child(&process.child), Signal::TERM);
            self.kill_at = Some(Instant::now() + STOP_TIMEOUT);
        }
    }

    pub fn is_idle(&self) -> bool {
        self.wanted.is_none() && self.process.is_none()
    }

    /// Collects a process that has exited, and starts the next when that is due.
    pub fn step(&mut self, control: &Control) {
        if let Some(process) = &mut self.process {
            match (process.child.try_wait(), self.kill_at) {
                (Ok(None), deadline) if deadline.is_none_or(|at| Instant::now() < at) => return,
                (Ok(None), _) => tracing::warn!(target: LOG_TARGET, "the gateway has not stopped in time; killing it"),
                (_, Some(_)) => {}
                (status, None) => {
                    let status = status.ok().flatten().map(|status| format!(" ({status})")).unwrap_or_default();
                    let reason = process.receive::<()>().ok().and_then(Result::err);
                    self.fail(control, reason.unwrap_or_else(|| format!("the gateway has exited{status}")));
                }
            }
            (self.process, self.kill_at) = (None, None);
        }
        if let Some(request) = &self.wanted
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
                Err(error) => self.fail(control, error),
            }
        }
    }

    fn fail(&mut self, control: &Control, error: String) {
        tracing::error!(target: LOG_TARGET, %error, "the bridges are not running; retrying, while their events wait in the log");
        control.set_gateway_error(Some(error));
        let has_worked = self.started_at.is_some_and(|at| at.elapsed() > RETRY_DELAY_MAX);
        let delay = if has_worked { Duration::ZERO } else { 2 * self.retry_delay };
        self.retry_delay = delay.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    }
}
