//! An outgoing link to another node: a bounded queue, and a task that connects and sends.
//!
//! - **Threads**: the raft thread enqueues messages, and the transport thread sends them.
//! - **Overload**: if the queue is full or the link is down, the message is dropped and the node is reported to raft as
//!   unreachable. Raft then sends only probes until the node responds.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use fastrand::Rng;
use protobuf::Message as _;
use raft::eraftpb::Message;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::TransportState;
use super::call::{explain, pause};
use super::connection::HANDSHAKE_TIMEOUT;
use super::wire::peer_client::PeerClient;
use super::wire::raft_frame::Content;
use super::wire::{Hello, RaftFrame};

/// Capacity of the send queue. Raft keeps fewer messages than this in flight to a responsive node.
const QUEUE_MESSAGES: usize = 1024;
/// Maximum number of buffered encoded frames. Each can be as large as the maximum message size.
const FRAMES_AHEAD: usize = 2;
/// Link state shared between the raft thread and the transport thread.
#[derive(Debug, Default)]
pub struct LinkState {
    pub is_connected: AtomicBool,
    /// Number of messages dropped because the queue was full.
    pub queue_full: AtomicU64,
    /// Whether a message has been dropped since raft was last notified.
    has_lost: AtomicBool,
    /// The reason why the link is down.
    last_error: Mutex<Option<String>>,
}

impl LinkState {
    pub fn last_error(&self) -> Option<String> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_last_error(&self, node: u64, address: &str, last_error: Option<String>) {
        let mut known = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
        if *known != last_error {
            match &last_error {
                Some(why) => tracing::warn!(node, address, "cannot reach a cluster node: {why}; retrying"),
                None => tracing::info!(node, address, "connected to a cluster node"),
            }
            *known = last_error;
        }
    }

    /// Returns whether any message was dropped since the last call.
    pub(crate) fn take_lost(&self) -> bool {
        self.has_lost.swap(false, Ordering::Relaxed)
    }
}

/// An outgoing link to one node. Dropping it closes the connection.
pub struct Link {
    queue: mpsc::Sender<Message>,
    task: AbortHandle,
    pub state: Arc<LinkState>,
}

impl Link {
    pub fn new(runtime: &Handle, shared: &Arc<TransportState>, node: u64, address: &str, seed: u64) -> Self {
        let (queue, messages) = mpsc::channel(QUEUE_MESSAGES);
        let (state, shared) = (Arc::new(LinkState::default()), shared.clone());
        let caller = Caller { shared, node, address: address.to_owned(), state: state.clone() };
        let task = runtime.spawn(caller.run(messages, Rng::with_seed(seed))).abort_handle();
        Self { queue, task, state }
    }

    /// Queues a message without blocking. Drops it if the link is down or the queue is full.
    pub fn send(&self, message: Message) {
        let state = &self.state;
        if !state.is_connected.load(Ordering::Relaxed) {
            state.has_lost.store(true, Ordering::Relaxed);
        } else if self.queue.try_send(message).is_err() {
            state.queue_full.fetch_add(1, Ordering::Relaxed);
            state.has_lost.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Caller {
    shared: Arc<TransportState>,
    node: u64,
    address: String,
    state: Arc<LinkState>,
}

impl Caller {
    async fn run(self, mut messages: mpsc::Receiver<Message>, mut random: Rng) {
        let mut failures = 0;
        loop {
            let greeted = timeout(HANDSHAKE_TIMEOUT, self.greet()).await;
            let last_error = match greeted.unwrap_or_else(|_| Err("it is not responding".into())) {
                Ok((frames, answers, is_proven)) => {
                    failures = 0;
                    self.state.set_last_error(self.node, &self.address, None);
                    self.state.is_connected.store(true, Ordering::Relaxed);
                    let ended = tokio::select! {
                        ended = wait_for_close(answers) => ended,
                        () = self.shared.secret.wait_for_revocation(is_proven) => "the members now have a secret".into(),
                        () = self.send(&mut messages, frames) => return,
                    };
                    self.state.is_connected.store(false, Ordering::Relaxed);
                    self.state.has_lost.store(true, Ordering::Relaxed);
                    // Discard queued messages, which would be stale after reconnecting.
                    while messages.try_recv().is_ok() {}
                    ended
                }
                Err(last_error) => last_error,
            };
            self.state.set_last_error(self.node, &self.address, Some(last_error));
            sleep(pause(failures, &mut random)).await;
            failures += 1;
        }
    }

    /// Connects and exchanges `Hello` messages. The flag is whether the peer has proved its identity.
    async fn greet(&self) -> Result<(mpsc::Sender<RaftFrame>, Streaming<Hello>, bool), String> {
        let (channel, is_proven) = self.shared.open(self.node, &self.address).await?;
        let (frames, outgoing) = mpsc::channel(FRAMES_AHEAD);
        // The channel is empty, so this cannot fail.
        let _ = frames
            .try_send(RaftFrame { content: Some(Content::Hello(self.shared.hello.clone())), ..RaftFrame::default() });
        let called = PeerClient::new(channel).raft(ReceiverStream::new(outgoing)).await;
        let mut answers = called.map_err(|status| self.explain(&status))?.into_inner();
        let theirs = answers.message().await.map_err(|status| self.explain(&status))?;
        let theirs = theirs.ok_or("the peer's response has no Hello message")?;
        self.shared.check(self.node, &theirs, is_proven)?;
        Ok((frames, answers, is_proven))
    }

    fn explain(&self, status: &Status) -> String {
        match status.code() {
            Code::FailedPrecondition => format!("the peer refused this node: {}", status.message()),
            _ => format!("the call failed: {}", explain(status, self.shared.tls.is_some())),
        }
    }

    /// Sends queued messages until the link is dropped.
    async fn send(&self, messages: &mut mpsc::Receiver<Message>, frames: mpsc::Sender<RaftFrame>) {
        while let Some(message) = messages.recv().await {
            let size = message.compute_size() as usize;
            if size > super::MESSAGE_BYTES_MAX {
                // Entry sizes are checked on proposal, so an oversized message must be a snapshot.
                tracing::error!(
                    node = self.node,
                    size,
                    "the cluster snapshot is too large to send, so the node cannot catch up"
                );
                continue;
            }
            let Ok(bytes) = message.write_to_bytes() else { continue };
            let super::Announcement { is_upgraded, is_followed } = **self.shared.announcement.load();
            if frames
                .send(RaftFrame { content: Some(Content::Message(bytes.into())), is_upgraded, is_followed })
                .await
                .is_err()
            {
                // The response stream will close too, and reports the cause.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Waits for a call to close, and returns the reason.
async fn wait_for_close(mut answers: Streaming<Hello>) -> String {
    loop {
        match answers.message().await {
            Ok(Some(_)) => {}
            Ok(None) => return "the peer closed the connection".into(),
            Err(status) => return format!("the connection was lost: {}", status.message()),
        }
    }
}
