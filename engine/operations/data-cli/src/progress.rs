//! Shows a command's progress on the terminal once it has run for two seconds.

use std::io::{IsTerminal as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const INITIAL_DELAY: Duration = Duration::from_secs(2);
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// A progress line on standard error. It is updated in place, and erased on drop.
pub struct Progress {
    done: Arc<AtomicU64>,
    writer: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Progress {
    /// Shows a count followed by `what`, such as "records written". Shows nothing if `is_suppressed` is true or
    /// standard error is not a terminal.
    pub fn shown_unless(is_suppressed: bool, what: &'static str) -> Self {
        Self::show(is_suppressed, move |done, seconds| format!("{done} {what} in {seconds} s"))
    }

    /// Like [`Self::shown_unless`], but `text` formats the line from the count and the elapsed seconds.
    pub fn show(is_suppressed: bool, text: impl Fn(u64, u64) -> String + Send + 'static) -> Self {
        let done = Arc::<AtomicU64>::default();
        let writer = (!is_suppressed && std::io::stderr().is_terminal()).then(|| {
            let (end, ended) = channel();
            let (started, done) = (Instant::now(), done.clone());
            let write = move || {
                let (mut wait, mut width) = (INITIAL_DELAY, 0);
                while ended.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
                    wait = REFRESH_INTERVAL;
                    let line = text(done.load(Ordering::Relaxed), started.elapsed().as_secs());
                    width = line.chars().count().max(width);
                    let _ = write!(std::io::stderr(), "\r{line:<width$}");
                }
                if width > 0 {
                    let _ = write!(std::io::stderr(), "\r{:<width$}\r", "");
                }
            };
            (end, std::thread::spawn(write))
        });
        Self { done, writer }
    }

    pub fn add(&self, done: u64) {
        self.done.fetch_add(done, Ordering::Relaxed);
    }

    pub fn set(&self, done: u64) {
        self.done.store(done, Ordering::Relaxed);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((end, writer)) = self.writer.take() {
            drop(end);
            let _ = writer.join();
        }
    }
}
