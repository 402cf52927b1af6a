//! Gives each worker its handler, and hides the handler's type from the code that wires the engine.

use std::sync::{Arc, Mutex};

use eventstream_core::runtime::agent::Agent;
use eventstream_core::runtime::lock;

use crate::{HandlerFactory, Worker, WorkerSetup};

/// The handlers of an engine: any [`HandlerFactory`], such as a closure, or [`DefaultHandlers`].
pub trait Handlers: Send {
    /// Runs a factory that can fail, for all workers of a run, before any is attached.
    #[doc(hidden)]
    fn make_all(&mut self, _workers: &mut [WorkerSetup]) -> Result<(), String> {
        Ok(())
    }

    /// Completes the worker that has the given index within its class.
    #[doc(hidden)]
    fn attach(&mut self, worker: Worker, index: usize) -> Box<dyn Agent>;

    /// Returns whether the application sees the events, so that they must not wait for the log's next sync.
    #[doc(hidden)]
    fn are_custom(&self) -> bool {
        true
    }

    /// Returns the handlers for another run in this process. A factory has none, because it may borrow from its caller.
    #[doc(hidden)]
    fn for_next_run(&self) -> Option<SharedHandlers> {
        None
    }
}

impl<F: HandlerFactory> Handlers for F {
    fn attach(&mut self, worker: Worker, index: usize) -> Box<dyn Agent> {
        Box::new(worker.with_handler(|class| self.make(class, index)))
    }
}

/// The handlers of the `eventstream` binary, which accept every event.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct DefaultHandlers;

impl Handlers for DefaultHandlers {
    fn attach(&mut self, worker: Worker, _index: usize) -> Box<dyn Agent> {
        Box::new(worker)
    }

    fn are_custom(&self) -> bool {
        false
    }

    fn for_next_run(&self) -> Option<SharedHandlers> {
        Some(SharedHandlers::new(Self))
    }
}

/// Handlers that serve every run of a process.
#[derive(Clone)]
pub struct SharedHandlers(Arc<Mutex<dyn Handlers>>);

impl SharedHandlers {
    /// Wraps the handlers.
    pub fn new(handlers: impl Handlers + 'static) -> Self {
        Self(Arc::new(Mutex::new(handlers)))
    }
}

impl Handlers for SharedHandlers {
    fn make_all(&mut self, workers: &mut [WorkerSetup]) -> Result<(), String> {
        lock(&self.0).make_all(workers)
    }

    fn attach(&mut self, worker: Worker, index: usize) -> Box<dyn Agent> {
        lock(&self.0).attach(worker, index)
    }

    fn are_custom(&self) -> bool {
        lock(&self.0).are_custom()
    }

    fn for_next_run(&self) -> Option<SharedHandlers> {
        Some(self.clone())
    }
}
