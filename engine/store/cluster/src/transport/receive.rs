//! Serves calls from other nodes and passes raft messages to the raft thread.
//!
//! - **Overload**: if the raft thread's queue is full, the message is dropped and counted. Raft retransmits as needed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crossbeam_channel::TrySendError;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::connection::HANDSHAKE_TIMEOUT;
use super::hello::rejection_reason;
use super::take::take;
use super::wire::forward_answer::Content as Answered;
use super::wire::forward_frame::Content as Forwarded;
use super::wire::peer_server::Peer;
use super::wire::raft_frame::Content;
use super::wire::{ForwardAnswer, ForwardFrame, Founding, Hello, NodeState, Operation, RaftFrame};
use super::{Incoming, TransportState};
use crate::decoding;

pub struct Receiver(pub Arc<TransportState>);

impl Receiver {
    /// Checks a peer's `Hello`. A rejection is logged locally and returned to the peer.
    fn admit(&self, theirs: &Hello, remote: Option<SocketAddr>) -> Result<(), Status> {
        let address = remote.map_or_else(|| "an unknown address".into(), |remote| remote.ip().to_string());
        let name = format!("node {} from {address}", theirs.node);
        if let Some(rejection_reason) = rejection_reason(&self.0.hello, theirs, &self.0.members.load()) {
            self.0.refusals.note(name, rejection_reason.clone());
            return Err(Status::failed_precondition(rejection_reason));
        }
        self.0.refusals.forget(&name);
        Ok(())
    }
}

/// Reads the first frame of a call, subject to the handshake timeout.
async fn first<T>(frames: &mut Streaming<T>) -> Result<Option<T>, Status> {
    timeout(HANDSHAKE_TIMEOUT, frames.message())
        .await
        .map_err(|_| Status::deadline_exceeded("timed out waiting for a Hello message"))?
}

#[tonic::async_trait]
impl Peer for Receiver {
    type RaftStream = ReceiverStream<Result<Hello, Status>>;
    type ForwardStream = UnboundedReceiverStream<Result<ForwardAnswer, Status>>;

    async fn raft(&self, request: Request<Streaming<RaftFrame>>) -> Result<Response<Self::RaftStream>, Status> {
        let remote = request.remote_addr();
        let mut frames = request.into_inner();
        let Some(Content::Hello(theirs)) = first(&mut frames).await?.and_then(|frame| frame.content) else {
            return Err(Status::invalid_argument("the first frame must be a Hello message"));
        };
        self.admit(&theirs, remote)?;
        let (answers, answered) = mpsc::channel(2);
        // The channel is empty, so this cannot fail.
        let _ = answers.try_send(Ok(self.0.hello.clone()));
        let shared = self.0.clone();
        tokio::spawn(async move {
            if let Err(status) = receive(frames, &shared, theirs.into()).await {
                // The caller may have disconnected.
                let _ = answers.try_send(Err(status));
            }
        });
        Ok(Response::new(ReceiverStream::new(answered)))
    }

    async fn forward(
        &self,
        request: Request<Streaming<ForwardFrame>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let remote = request.remote_addr();
        let mut frames = request.into_inner();
        let Some(Forwarded::Hello(theirs)) = first(&mut frames).await?.and_then(|frame| frame.content) else {
            return Err(Status::invalid_argument("the first frame must be a Hello message"));
        };
        self.admit(&theirs, remote)?;
        let (answers, answered) = mpsc::unbounded_channel();
        let ours = ForwardAnswer { content: Some(Answered::Hello(self.0.hello.clone())) };
        // The receiver is still in scope, so this cannot fail.
        let _ = answers.send(Ok(ours));
        tokio::spawn(take(self.0.program(), frames, answers));
        Ok(Response::new(UnboundedReceiverStream::new(answered)))
    }

    async fn found(&self, _: Request<Founding>) -> Result<Response<Founding>, Status> {
        let Hello { protocol, node, directory, .. } = self.0.hello;
        let current = self.0.members.load();
        let nodes = current.iter().map(|(node, member)| (*node, member.address.clone())).collect();
        let members = Some(self.0.membership(&current));
        let founded = self.0.founded.clone();
        Ok(Response::new(Founding { protocol, node, directory, nodes, founded, members }))
    }

    async fn operate(&self, request: Request<Operation>) -> Result<Response<NodeState>, Status> {
        let remote = request.remote_addr();
        let Operation { hello, what } = request.into_inner();
        self.admit(&hello.ok_or_else(|| Status::invalid_argument("the request has no Hello message"))?, remote)?;
        self.0.operate(what).await.map(Response::new)
    }
}

/// Receives raft messages until the caller closes the stream or violates the protocol.
async fn receive(mut frames: Streaming<RaftFrame>, shared: &TransportState, from: Arc<Hello>) -> Result<(), Status> {
    while let Some(frame) = frames.message().await? {
        let message = match frame.content {
            Some(Content::Message(bytes)) => decoding::message(&bytes)
                .map_err(|why| Status::invalid_argument(format!("invalid raft message: {why}")))?,
            _ => return Err(Status::invalid_argument("every frame after the first must be a raft message")),
        };
        if (message.from, message.to) != (from.node, shared.hello.node) {
            return Err(Status::invalid_argument(format!(
                "a message from node {} to node {} arrived on the wrong connection",
                message.from, message.to
            )));
        }
        match shared.inbox.try_send(Incoming { from: from.clone(), message }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => drop(shared.inbox_full.fetch_add(1, Ordering::Relaxed)),
            Err(TrySendError::Disconnected(_)) => return Err(Status::unavailable("the node is shutting down")),
        }
    }
    Ok(())
}
