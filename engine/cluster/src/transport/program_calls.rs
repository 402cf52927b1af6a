//! Requests between the programs that run the nodes. The transport does not look into them.
//!
//! - **Thread**: the called program polls for requests. The caller's callback runs on the transport's thread.
//! - **Overload**: a request that finds the queue full fails, and the caller may retry.

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded};
use tokio::sync::oneshot;
use tonic::Status;

use super::wire::NodeState;
use super::wire::operation::What;
use super::{Operated, Operator};

/// Each node has one request in flight at a time.
const QUEUE_DEPTH: usize = 16;

/// A request from the program on a node, which may be this one.
pub struct ProgramCall {
    pub request: Bytes,
    response: oneshot::Sender<Operated>,
}

impl ProgramCall {
    pub fn respond(self, outcome: Result<Vec<u8>, String>) {
        let state = |response: Vec<u8>| NodeState { program_response: response.into(), ..NodeState::default() };
        // The caller may have timed out.
        let _ = self.response.send(outcome.map(state).map_err(Status::unavailable));
    }
}

/// Requests that wait for this node's program.
pub(super) struct ProgramCalls(Sender<ProgramCall>, Receiver<ProgramCall>);

impl ProgramCalls {
    pub fn new() -> Self {
        let (sender, receiver) = bounded(QUEUE_DEPTH);
        Self(sender, receiver)
    }

    /// Drops `response` if the queue is full.
    pub fn push(&self, request: Bytes, response: oneshot::Sender<Operated>) {
        let _ = self.0.try_send(ProgramCall { request, response });
    }
}

impl Operator {
    /// Sends a request to the program on a node, and returns at once. The response of an older version is empty.
    pub fn call_program(
        &self,
        node: u64,
        request: Vec<u8>,
        done: impl FnOnce(Result<Vec<u8>, String>) + Send + 'static,
    ) {
        let shared = self.shared.clone();
        self.runtime.spawn(async move {
            let outcome = shared.ask(node, Some(What::ProgramRequest(request.into()))).await;
            done(outcome.map(|state| state.program_response.into()).map_err(|status| status.message().to_owned()));
        });
    }

    /// Returns the next request for this node's program.
    pub fn take_program_call(&self) -> Option<ProgramCall> {
        self.shared.program_calls.1.try_recv().ok()
    }
}
