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
use super::take::take;
use super::wire::forward_answer::Content as Answered;
use super::wire::forward_frame::Content as Forwarded;
use super::wire::peer_server::Peer;
use super::wire::raft_frame::Content;
use super::wire::{ForwardAnswer, ForwardFrame, Founding, Hello, NodeState, Operation, RaftFrame};
use super::{Announcement, Incoming, TransportState};
use crate::decoding;

pub struct Receiver {
    pub shared: Arc<TransportState>,
    /// Whether this receiver's callers have proved a certificate or the secret.
    pub is_proven: bool,
}

impl Receiver {
    /// Checks a peer's `Hello`. A rejection is logged locally and returned to the peer.
    fn admit(&self, theirs: &Hello, remote: Option<SocketAddr>) -> Result<(), Status> {
        let address = remote.map_or_else(|| "an unknown address".into(), |remote| remote.ip().to_string());
        let name = format!("node {} from {address}", theirs.node);
        if let Err(rejection_reason) = self.shared.check(theirs.node, theirs, self.is_proven) {
            self.shared.refusals.note(name, rejection_reason.clone());
            return Err(Status::failed_precondition(rejection_reason));
        }
        self.shared.refusals.forget(&name);
        Ok(())
    }

    /// Runs a call in the background, for as long as its caller is admitted.
    fn spawn(&self, call: impl Future<Output = ()> + Send + 'static) {
        let secret = self.shared.secret.clone();
        let is_proven = self.is_proven;
        tokio::spawn(async move {
            tokio::select! {
                () = secret.wait_for_revocation(is_proven) => {}
                () = call => {}
            }
        });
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
        let _ = answers.try_send(Ok(self.shared.hello.clone()));
        let shared = self.shared.clone();
        self.spawn(async move {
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
        let ours = ForwardAnswer { content: Some(Answered::Hello(self.shared.hello.clone())) };
        // The receiver is still in scope, so this cannot fail.
        let _ = answers.send(Ok(ours));
        self.spawn(take(self.shared.program(), frames, answers));
        Ok(Response::new(UnboundedReceiverStream::new(answered)))
    }

    async fn found(&self, request: Request<Founding>) -> Result<Response<Founding>, Status> {
        let Hello { protocol, node, directory, .. } = self.shared.hello;
        let current = self.shared.members.load_full();
        let nodes = current.iter().map(|(node, member)| (*node, member.address.clone())).collect();
        let members = Some(self.shared.membership(&current));
        let founded = self.shared.founded.clone();
        let ours = Founding { protocol, node, directory, nodes, founded, members, ..Founding::default() };
        self.shared.secret.respond(request.get_ref(), ours).await.map(Response::new)
    }

    async fn operate(&self, request: Request<Operation>) -> Result<Response<NodeState>, Status> {
        let remote = request.remote_addr();
        let Operation { hello, what } = request.into_inner();
        self.admit(&hello.ok_or_else(|| Status::invalid_argument("the request has no Hello message"))?, remote)?;
        self.shared.operate(what).await.map(Response::new)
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
        let announcement = Announcement { is_upgraded: frame.is_upgraded, is_followed: frame.is_followed };
        match shared.inbox.try_send(Incoming { from: from.clone(), message, announcement }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => drop(shared.inbox_full.fetch_add(1, Ordering::Relaxed)),
            Err(TrySendError::Disconnected(_)) => return Err(Status::unavailable("the node is shutting down")),
        }
    }
    Ok(())
}
