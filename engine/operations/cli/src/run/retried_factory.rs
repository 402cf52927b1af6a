//! Keeps an engine alive that resumes after a failed takeover, although its handler factory fails too.
//!
//! Both factories often fail for the same reason, such as a missing file. The process therefore keeps its sockets, in
//! which the datagrams wait, until its factory succeeds or SIGTERM or SIGINT arrives. Commands fail with the reason.

use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use eventstream_admin::{Signal, refuse_requests};
use eventstream_core::runtime::agent::Agent;
use eventstream_core::runtime::lock;
use eventstream_worker::{Handlers, SharedHandlers, Worker, WorkerSetup};

use super::LOG_TARGET;
use super::process::{install_signals, new_runtime};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The control socket, while a run resumes.
pub(super) type IdleSocket = Arc<Mutex<Option<Arc<OwnedFd>>>>;

struct RetriedFactory {
    handlers: SharedHandlers,
    control_socket: IdleSocket,
    is_resuming: bool,
}

/// Returns handlers whose factory is retried in every run but the first.
pub(super) fn retried(handlers: SharedHandlers, control_socket: IdleSocket) -> SharedHandlers {
    if !handlers.are_custom() {
        return handlers;
    }
    SharedHandlers::new(RetriedFactory { handlers, control_socket, is_resuming: false })
}

impl Handlers for RetriedFactory {
    fn make_all(&mut self, workers: &mut [WorkerSetup]) -> Result<(), String> {
        if !std::mem::replace(&mut self.is_resuming, true) {
            return self.handlers.make_all(workers);
        }
        let mut attempt = || {
            let result = catch_unwind(AssertUnwindSafe(|| self.handlers.make_all(workers)));
            result.unwrap_or_else(|_| Err("the handler factory has panicked".to_owned()))
        };
        let Err(mut error) = attempt() else { return Ok(()) };
        // The process's own listener is not polled meanwhile, and still gets every signal afterwards.
        let runtime = new_runtime()?;
        let mut signals = install_signals(&runtime)?;
        let control_socket = lock(&self.control_socket).clone();
        loop {
            let reason = format!(
                "the engine cannot resume after a failed takeover: {error}. It retries every second, while datagrams \
                 and clients wait in its sockets. Correct the error, but do not stop the engine, which discards them"
            );
            tracing::error!(target: LOG_TARGET, "{reason}");
            let refusing = async {
                if let Some(socket) = &control_socket {
                    let _ = refuse_requests(socket, &reason).await;
                }
                std::future::pending::<()>().await
            };
            let stopped = async { while signals.next().await == Signal::Reload {} };
            let is_stopped = runtime.block_on(async {
                tokio::select! {
                    () = stopped => true,
                    _ = tokio::time::timeout(RETRY_INTERVAL, refusing) => false,
                }
            });
            if is_stopped {
                return Err(error);
            }
            let Err(next) = attempt() else { return Ok(()) };
            error = next;
        }
    }

    fn attach(&mut self, worker: Worker, index: usize) -> Box<dyn Agent> {
        self.handlers.attach(worker, index)
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::Class;
    use eventstream_worker::{CountingHandler, FallibleHandlers};

    use super::*;

    #[test]
    fn only_a_resuming_run_retries_and_registers_its_metrics_again() {
        let failing = |failed_call: u32| {
            let mut calls = 0;
            let handlers = SharedHandlers::new(FallibleHandlers::new(move |worker: &mut WorkerSetup| {
                calls += 1;
                worker.counter("calls", "").add(calls.into());
                assert_ne!(calls, 3, "a factory can also panic");
                if calls == failed_call { Err("no file".into()) } else { Ok(CountingHandler::default()) }
            }));
            retried(handlers, IdleSocket::default())
        };
        let run = |handlers: &mut SharedHandlers| {
            let mut workers = [WorkerSetup::new("batch-0", Class::Batch, 0)];
            handlers.make_all(&mut workers).map(|()| WorkerSetup::report(&workers).counters["calls"].series[0].value)
        };
        assert!(run(&mut failing(1)).is_err_and(|error| error.ends_with("no file")));
        let mut handlers = failing(2);
        assert_eq!([run(&mut handlers), run(&mut handlers)], [Ok(1), Ok(4)]);
    }
}
