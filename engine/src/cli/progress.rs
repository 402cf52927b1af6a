//! How far a command is, on a terminal, once it takes longer than two seconds.

use std::io::{IsTerminal as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const SILENT: Duration = Duration::from_secs(2);
const EVERY: Duration = Duration::from_millis(500);

/// A line on standard error that is written over and over, and gone when this is dropped.
pub(super) struct Progress {
    done: Arc<AtomicU64>,
    writer: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Progress {
    /// `what` is done, in the plural. Nothing is shown where standard error is no terminal, or the line would be in the way.
    pub fn shown_unless(is_in_the_way: bool, what: &'static str) -> Self {
        Self::show(is_in_the_way, move |done, seconds| format!("{done} {what} in {seconds} s"))
    }

    /// The same with a text of its own, made of what is done and of the seconds that it took.
    pub fn show(is_in_the_way: bool, text: impl Fn(u64, u64) -> String + Send + 'static) -> Self {
        let done = Arc::<AtomicU64>::default();
        let writer = (!is_in_the_way && std::io::stderr().is_terminal()).then(|| {
            let (end, ended) = channel();
            let (started, done) = (Instant::now(), done.clone());
            let write = move || {
                let (mut wait, mut width) = (SILENT, 0);
                while ended.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
                    wait = EVERY;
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
