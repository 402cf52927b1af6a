//! The way to another node: a bounded queue, and a task that connects and sends.
//!
//! - **Threads**: the raft thread puts messages in; a thread of the transport sends them.
//! - **Overload**: what finds the queue full, or no connection, is dropped, and raft is told that the node is unreachable. It then sends carefully
//!   until it hears from the node.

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

use super::Shared;
use super::call::{open, pause};
use super::connection::HANDSHAKE_TIME;
use super::wire::peer_client::PeerClient;
use super::wire::raft_frame::Content;
use super::wire::{Hello, RaftFrame};

/// Messages that wait for a connection to take them. Raft has fewer under way to a node that answers.
const QUEUE_MESSAGES: usize = 1024;
/// Encoded frames that wait. Each may be as large as a message can be.
const FRAMES_AHEAD: usize = 2;
/// What both threads know of a link.
#[derive(Debug, Default)]
pub struct LinkState {
    pub is_connected: AtomicBool,
    /// Messages that found the queue full.
    pub queue_full: AtomicU64,
    /// Something was dropped that raft has not heard of.
    has_lost: AtomicBool,
    /// Why there is no connection.
    trouble: Mutex<Option<String>>,
}

impl LinkState {
    pub fn trouble(&self) -> Option<String> {
        self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_trouble(&self, node: u64, address: &str, trouble: Option<String>) {
        let mut known = self.trouble.lock().unwrap_or_else(PoisonError::into_inner);
        if *known != trouble {
            match &trouble {
                Some(why) => tracing::warn!(node, address, "cannot reach a node of the cluster, trying again: {why}"),
                None => tracing::info!(node, address, "connected to a node of the cluster"),
            }
            *known = trouble;
        }
    }

    /// Whether something was lost since the last call.
    pub fn take_lost(&self) -> bool {
        self.has_lost.swap(false, Ordering::Relaxed)
    }
}

/// Dropped, it closes its connection.
pub struct Link {
    queue: mpsc::Sender<Message>,
    task: AbortHandle,
    pub state: Arc<LinkState>,
}

impl Link {
    pub fn new(runtime: &Handle, shared: &Arc<Shared>, node: u64, address: &str, seed: u64) -> Self {
        let (queue, messages) = mpsc::channel(QUEUE_MESSAGES);
        let (state, shared) = (Arc::new(LinkState::default()), shared.clone());
        let caller = Caller { shared, node, address: address.to_owned(), state: state.clone() };
        let task = runtime.spawn(caller.run(messages, Rng::with_seed(seed))).abort_handle();
        Self { queue, task, state }
    }

    /// Never waits.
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
    shared: Arc<Shared>,
    node: u64,
    address: String,
    state: Arc<LinkState>,
}

impl Caller {
    async fn run(self, mut messages: mpsc::Receiver<Message>, mut random: Rng) {
        let mut failures = 0;
        loop {
            let trouble = match self.call().await {
                Ok((frames, answers)) => {
                    failures = 0;
                    self.state.set_trouble(self.node, &self.address, None);
                    self.state.is_connected.store(true, Ordering::Relaxed);
                    let ended = tokio::select! {
                        ended = until_end(answers) => ended,
                        () = self.send(&mut messages, frames) => return,
                    };
                    self.state.is_connected.store(false, Ordering::Relaxed);
                    self.state.has_lost.store(true, Ordering::Relaxed);
                    // What waits is old when there is a connection again.
                    while messages.try_recv().is_ok() {}
                    ended
                }
                Err(trouble) => trouble,
            };
            self.state.set_trouble(self.node, &self.address, Some(trouble));
            sleep(pause(failures, &mut random)).await;
            failures += 1;
        }
    }

    /// Connects, and exchanges Hellos. On failure it says why, for an operator.
    async fn call(&self) -> Result<(mpsc::Sender<RaftFrame>, Streaming<Hello>), String> {
        timeout(HANDSHAKE_TIME, self.greet()).await.unwrap_or_else(|_| Err("it does not answer".into()))
    }

    async fn greet(&self) -> Result<(mpsc::Sender<RaftFrame>, Streaming<Hello>), String> {
        let channel = open(self.shared.tls.clone(), &self.address).await?;
        let (frames, outgoing) = mpsc::channel(FRAMES_AHEAD);
        // There is room for it.
        let _ = frames.try_send(RaftFrame { content: Some(Content::Hello(self.shared.hello.clone())) });
        let called = PeerClient::new(channel).raft(ReceiverStream::new(outgoing)).await;
        let mut answers = called.map_err(|status| self.explain(&status))?.into_inner();
        let theirs = answers.message().await.map_err(|status| self.explain(&status))?;
        let theirs = theirs.ok_or("it answers without a Hello")?;
        self.shared.check(self.node, &theirs)?;
        Ok((frames, answers))
    }

    fn explain(&self, status: &Status) -> String {
        match status.code() {
            Code::FailedPrecondition => format!("it refuses this node: {}", status.message()),
            _ => format!("the call ended: {}", status.message()),
        }
    }

    /// Sends until the link is dropped.
    async fn send(&self, messages: &mut mpsc::Receiver<Message>, frames: mpsc::Sender<RaftFrame>) {
        while let Some(message) = messages.recv().await {
            let size = message.compute_size() as usize;
            if size > self.shared.message_bytes_max {
                // Entries are bounded when they are proposed, so this is a snapshot.
                tracing::error!(
                    node = self.node,
                    size,
                    "the cluster's state is too large to be sent: the node cannot catch up"
                );
                continue;
            }
            let Ok(bytes) = message.write_to_bytes() else { continue };
            if frames.send(RaftFrame { content: Some(Content::Message(bytes.into())) }).await.is_err() {
                // The answers end as well, and say why.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Waits for the end of a call, and says why it came.
async fn until_end(mut answers: Streaming<Hello>) -> String {
    loop {
        match answers.message().await {
            Ok(Some(_)) => {}
            Ok(None) => return "it ended the connection".into(),
            Err(status) => return format!("the connection ended: {}", status.message()),
        }
    }
}
