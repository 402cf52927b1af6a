//! Runs blocking work for the main thread, which must keep serving HTTP, signals and the supervisor.
//!
//! The process may be at its limit of threads, where tokio's `spawn_blocking` panics or never runs the work.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::{self, Sender};

use eventstream_control::engine::Control;
use eventstream_core::runtime::threads::{self, ThreadWork};
use tokio::sync::oneshot;

/// Runs `work` on a new thread. Fails if that cannot start, or if `work` panics.
pub(super) async fn on_new_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    let (done, result) = oneshot::channel();
    let run = move || {
        threads::begin(ThreadWork::Files);
        drop(done.send(work()));
    };
    std::thread::Builder::new().spawn(run).map_err(|error| format!("cannot start a thread: {error}"))?;
    result.await.map_err(|_| "a thread panicked".to_owned())
}

/// The thread for the steps of a shutdown. It starts with the run, and exits once this is dropped.
pub(super) struct ShutdownThread(Sender<Box<dyn FnOnce() + Send>>);

impl ShutdownThread {
    pub fn start(control: &Control) -> Result<Self, String> {
        let cpus = control.plan().control_cpus.clone();
        let (sender, steps) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        let (started, has_started) = mpsc::channel::<()>();
        let run = move || {
            // The main thread reports the same failure.
            let _ = eventstream_core::runtime::confine(&cpus);
            threads::begin(ThreadWork::Files);
            drop(started);
            steps.into_iter().for_each(|step| step());
        };
        let spawned = std::thread::Builder::new().name("shutdown".into()).spawn(run);
        spawned.map_err(|error| format!("cannot start thread shutdown: {error}"))?;
        // No thread may still have its privileges when the engine is ready.
        let _ = has_started.recv();
        Ok(Self(sender))
    }

    /// Runs `step`. Its panic is resumed in the caller.
    pub async fn run<T: Send + 'static>(&self, step: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
        let (done, result) = oneshot::channel();
        // If the thread is gone, the step is dropped, which the receiver reports.
        let _ = self.0.send(Box::new(move || drop(done.send(catch_unwind(AssertUnwindSafe(step))))));
        let result = result.await.map_err(|_| "the shutdown thread has exited".to_owned())?;
        Ok(result.unwrap_or_else(|panic| resume_unwind(panic)))
    }
}
