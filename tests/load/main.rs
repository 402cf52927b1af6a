//! The engine with its default settings under overload and stalls, on a real disk that is frozen or throttled.
//!
//! These tests take minutes and need root, so only the steps `soak` and `overload` of `cargo xtask verify` run them.
//! They use only the engine's commands and its JSON report, so `EVENTSTREAM_TEST_PROGRAMS` can point to any release.

mod accounts;
mod cgroup;
mod disk;
mod limits;
mod overload;
mod sender;
mod soak;
mod stalls;

use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::skipped;

/// Runs a test that returns an error if this machine lacks something that it needs, and reports that as a skip.
fn run_or_skip(test: impl FnOnce() -> Result<(), String>) {
    if let Err(reason) = test() {
        let thread = std::thread::current();
        skipped(thread.name().and_then(|path| path.rsplit("::").next()).unwrap_or_default(), &reason);
    }
}

/// Polls `check` until it succeeds. Panics with its last error after a timeout.
#[track_caller]
fn eventually(check: impl FnMut() -> Result<(), String>) {
    if let Err(error) = wait::poll(WAIT_TIMEOUT, 100, check) {
        panic!("timed out: {error}");
    }
}
