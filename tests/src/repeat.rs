//! Keeps traffic flowing while a test looks at a live view.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// Calls `send` every 50 ms on another thread, until `work` returns or panics.
pub fn while_sending<R>(mut send: impl FnMut() + Send, work: impl FnOnce() -> R) -> R {
    std::thread::scope(|scope| {
        let (_working, done) = mpsc::channel::<()>();
        scope.spawn(move || {
            while done.recv_timeout(Duration::from_millis(50)) == Err(RecvTimeoutError::Timeout) {
                send();
            }
        });
        work()
    })
}
