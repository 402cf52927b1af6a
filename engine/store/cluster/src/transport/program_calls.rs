//! Application-level requests between nodes. Their contents are opaque to the transport.
//!
//! - **Thread**: the receiving application polls for requests. The caller's callback runs on the transport thread.
//! - **Overload**: if the queue is full, the request fails and the caller may retry.

use bytes::Bytes;
use tokio::sync::oneshot;
use tonic::Status;

use super::wire::NodeState;
use super::wire::operation::What;
use super::{Operated, Operator};

/// Queue capacity. Each node has only a few requests in flight.
pub(super) const QUEUE_DEPTH: usize = 256;

/// Returns the number of dead letters that the application holds, if it knows.
pub(super) type CountDeadLetters = Box<dyn Fn() -> Option<u64> + Send + Sync>;

/// A request from the application on this or another node.
pub struct ProgramCall {
    pub request: Bytes,
    pub(super) answer: oneshot::Sender<Operated>,
}

impl ProgramCall {
    pub fn respond(self, outcome: Result<Vec<u8>, String>) {
        let state = |response: Vec<u8>| NodeState { program_response: response.into(), ..NodeState::default() };
        // The caller may have timed out.
        let _ = self.answer.send(outcome.map(state).map_err(Status::unavailable));
    }
}

impl Operator {
    /// Sends a request to the application on `node` without blocking.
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

    /// Sets the note that other nodes can request, and waits for those of `nodes`. A note is `None` if its node does not
    /// respond, and empty if that has set none.
    pub fn exchange_notes(&self, own: Vec<u8>, nodes: &[u64]) -> Vec<(u64, Option<Vec<u8>>)> {
        self.shared.program_note.store(Bytes::from(own).into());
        let responses = self.ask(nodes, Some(What::ProgramNote(true))).into_iter();
        responses.map(|(node, state)| (node, state.ok().map(|state| state.program_response.into()))).collect()
    }

    /// Sets the function that completes this node's state for operators. Only the first call has an effect.
    pub fn count_dead_letters_with(&self, count: CountDeadLetters) {
        let _ = self.shared.count_dead_letters.set(count);
    }

    /// Returns the next request for this node's application, if any.
    pub fn take_program_call(&self) -> Option<ProgramCall> {
        self.shared.waiting_calls.try_recv().ok()
    }
}
