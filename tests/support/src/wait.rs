//! Polling with a deadline, and waiting for a window of the wall clock.

use std::time::{Duration, Instant, UNIX_EPOCH};

pub const HOUR: Duration = Duration::from_secs(3600);
pub const DAY: Duration = Duration::from_secs(86_400);
/// The time that a test may take after [`for_open_window`]. Such tests take a few seconds on an idle machine.
const WINDOW_MARGIN: Duration = Duration::from_secs(90);

/// Calls `check` every `interval_ms` until it succeeds. Returns its last error after `timeout`.
pub fn poll<T, E>(timeout: Duration, interval_ms: u64, mut check: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let started = Instant::now();
    loop {
        match check() {
            Err(_) if started.elapsed() < timeout => std::thread::sleep(Duration::from_millis(interval_ms)),
            result => return result,
        }
    }
}

/// Returns whether `is_done`, called every `interval_ms`, becomes true within `timeout`.
pub fn until(timeout: Duration, interval_ms: u64, mut is_done: impl FnMut() -> bool) -> bool {
    poll(timeout, interval_ms, || is_done().then_some(()).ok_or(())).is_ok()
}

/// Waits for the next window of `length` if the current one closes soon, so that the whole test runs in one window.
pub fn for_open_window(length: Duration) {
    let elapsed_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() % length.as_secs();
    let left = length - Duration::from_secs(elapsed_s);
    if left <= WINDOW_MARGIN {
        std::thread::sleep(left);
    }
}
