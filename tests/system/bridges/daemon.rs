//! A server process on loopback that tests can pause, kill and restart.

use std::process::{Child, Command};

use eventstream_tests::skipped;
use rustix::process::{Pid, Signal, kill_process};

pub struct Daemon {
    command: Command,
    process: Child,
}

impl Daemon {
    pub fn start(mut command: Command) -> Self {
        Self { process: command.spawn().unwrap(), command }
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Sends a signal, and waits for the process to exit.
    pub fn stop(&mut self, signal: Signal) {
        self.signal(signal);
        self.process.wait().unwrap();
    }

    pub fn start_again(&mut self) {
        self.process = self.command.spawn().unwrap();
    }

    pub fn assert_running(&mut self) {
        assert_eq!(self.process.try_wait().unwrap(), None, "{:?} has exited", self.command);
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub fn is_full_run() -> bool {
    std::env::var_os("EVENTSTREAM_TEST_FULL").is_some()
}

/// Prepares software that is too large to download for every run. Returns `None` after reporting `test` as skipped.
pub fn in_full_run<T>(test: &str, prepare: impl FnOnce() -> eventstream_support::Result<T>) -> Option<T> {
    if !is_full_run() {
        skipped(test, "it needs a large download, so only `cargo xtask verify --full` runs it");
        return None;
    }
    // This name is not on the list of allowed skips.
    prepare().inspect_err(|error| skipped(&format!("download_for_{test}"), &error.to_string())).ok()
}
