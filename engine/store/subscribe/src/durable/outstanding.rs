//! The result of work that another thread or node does for the delivery agent.

use std::sync::mpsc::{Receiver, TryRecvError, channel};

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;

/// Completes a piece of work. Dropping it counts as a failure.
pub type Done<T> = Box<dyn FnOnce(Result<T, String>) + Send>;

pub(crate) struct Outstanding<T> {
    result: Receiver<Result<T, String>>,
    deadline: Nanos,
}

impl<T: Send + 'static> Outstanding<T> {
    /// Returns the result, and the function that provides it and wakes the agent.
    pub fn until(deadline: Nanos, waker: &Waker) -> (Self, Done<T>) {
        let (sender, result) = channel();
        let waker = waker.clone();
        let done = move |result| {
            // The agent may have stopped waiting.
            let _ = sender.send(result);
            waker.wake();
        };
        (Self { result, deadline }, Box::new(done))
    }

    /// Returns the result, or an error after the deadline.
    pub fn poll(&mut self, now: Nanos) -> Option<Result<T, String>> {
        match self.result.try_recv() {
            Ok(result) => Some(result),
            Err(TryRecvError::Empty) if now < self.deadline => None,
            Err(_) => Some(Err("no leader responds".to_owned())),
        }
    }
}
