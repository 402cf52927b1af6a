//! Syncs the active segment in the background, so that writing can continue while the disk is busy.
//!
//! - **Thread**: one per log. It blocks in the kernel during a sync and sleeps otherwise.
//! - **In**: one file at a time.
//! - **Out**: the result of each sync.
//! - **Overload**: not possible, because the caller waits for one sync to finish before starting the next.
//! - **Invariant**: a file is never synced by two threads at once. The kernel reports an error to only one of them, and
//!   the other would treat lost data as durable.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use eventstream_core::counters::Histogram;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_core::runtime::waker::Waker;

use super::super::disk::DiskFile;

/// Syncs a file, and records the duration if that succeeds.
pub(super) fn sync(file: &dyn DiskFile, took_ns: &Histogram) -> io::Result<()> {
    let began = Instant::now();
    file.fdatasync()?;
    took_ns.record(began.elapsed().as_nanos() as u64, 1);
    Ok(())
}

pub(super) struct Syncer {
    /// Sends files to the sync thread. `None` once shutdown has started.
    work: Option<Sender<Arc<dyn DiskFile>>>,
    done: Receiver<io::Result<()>>,
    thread: Option<JoinHandle<()>>,
    /// Whether the end of the current sync wakes the writer.
    wakes: Arc<AtomicBool>,
}

impl Syncer {
    /// Starts the sync thread, which uses `waker` to signal the end of each sync. No other thread may write to the
    /// `took_ns` histogram while a sync is running.
    pub fn new(waker: Option<Waker>, took_ns: Histogram) -> io::Result<Self> {
        let (work, files) = channel::<Arc<dyn DiskFile>>();
        let (ended, done) = channel();
        let wakes = Arc::new(AtomicBool::new(true));
        let should_wake = wakes.clone();
        let serve = move || {
            threads::begin(ThreadWork::Data);
            for file in files {
                // A closed channel means that the log has been dropped.
                if ended.send(sync(&*file, &took_ns)).is_err() {
                    return;
                }
                // Pairs with the fence in `set_wakeup`: the writer sees the result, or this thread sees the flag.
                fence(Ordering::SeqCst);
                waker.iter().filter(|_| should_wake.load(Ordering::Relaxed)).for_each(Waker::wake);
            }
        };
        let thread = std::thread::Builder::new().name("sync".to_owned()).spawn(serve)?;
        Ok(Self { work: Some(work), done, thread: Some(thread), wakes })
    }

    /// Sets whether the end of a sync wakes the writer. After turning this on, call [`ended`](Self::ended).
    pub fn set_wakeup(&self, wakes: bool) {
        self.wakes.store(wakes, Ordering::Relaxed);
        // Pairs with the fence in the sync thread.
        fence(Ordering::SeqCst);
    }

    /// Starts syncing a file. No other sync may be in progress. Returns `false` if the thread has exited.
    pub fn begin(&self, file: Arc<dyn DiskFile>) -> bool {
        self.work.as_ref().is_some_and(|work| work.send(file).is_ok())
    }

    /// Returns the result of the current sync, or `None` if it is still running.
    pub fn ended(&self) -> Option<io::Result<()>> {
        match self.done.try_recv() {
            Ok(ended) => Some(ended),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(Err(ErrorKind::BrokenPipe.into())),
        }
    }

    /// Waits for the current sync and returns its result.
    pub fn wait(&self) -> io::Result<()> {
        self.done.recv().unwrap_or_else(|_| Err(ErrorKind::BrokenPipe.into()))
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        self.work = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
