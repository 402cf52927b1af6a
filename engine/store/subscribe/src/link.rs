//! The channel from the TCP agents to the delivery agent. It carries new subscriber connections, their requests and
//! their disconnections.
//!
//! This is off the data path, so a request may allocate. The channel is bounded. While it is full, a connection is not
//! read past its next request.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, TrySendError, channel, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use eventstream_core::runtime::clock::unix_now;
use eventstream_core::runtime::waker::Waker;
use eventstream_names::NameKind;
use eventstream_names::calls::Destination;
use eventstream_protocol::control::SEARCH_SUB;

use super::client_request::{ClientRequest, Notices};
use super::durable::{BridgeEdit, Listed, Offsets};
use super::frames::Refusal;
use super::request::Refused;
use super::write_lock::WriteLock;
use crate::Permissions;

/// Identifies a connection. The low 32 bits hold a TCP connection's number, and in-process subscribers use higher
/// values.
pub type ConnectionKey = u64;

/// Capacity of the request channel.
pub(super) const WAITING_MAX: usize = 1 << 14;
/// Size from which a search is large, and the number of such searches per second. This bounds their memory in the
/// channel, and the time for parsing them.
const LARGE_SEARCH_BYTES: usize = 16 << 10;
const LARGE_SEARCHES_MAX: u64 = 64;
/// How long an operator command waits for its reply. Long enough to cover a slow disk.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub enum Message {
    /// Announces a new connection, before its first request. Carries a duplicate of the socket and its write lock.
    Opened { connection: ConnectionKey, socket: OwnedFd, turn: WriteLock },
    /// A client's request.
    Requested { connection: ConnectionKey, at_byte: u64, request: Result<ClientRequest, Refused> },
    /// The client supports these notices.
    Announced { connection: ConnectionKey, notices: Notices },
    /// Sets the client's read permissions. A client for which this is never sent may read everything.
    Identified { connection: ConnectionKey, identity: Arc<dyn Permissions> },
    /// The TCP agent has closed the connection. `stays` is set during a drain, when pending events should still be
    /// sent.
    Closed { connection: ConnectionKey, stays: bool },
    /// A stop or a restart has begun, which disconnects all clients.
    ShuttingDown,
    /// An operator's command.
    Names(NameCommand),
}

/// An operator's command on durable subscriptions and consumer groups.
#[derive(Debug)]
pub enum NameCommand {
    List(Sender<Vec<Listed>>),
    SaveReplicated(Sender<Result<(), String>>),
    Reserve { groups: Vec<String>, holder: u64 },
    RecordEdits { edits: Vec<BridgeEdit>, at_startup: bool, answer: Sender<Result<Offsets, String>> },
    UndoEdits,
    EndOverlaps,
    Delete { kind: Option<NameKind>, name: String, answer: Sender<Result<NameKind, String>> },
    Move { kind: Option<NameKind>, name: String, to: Destination, answer: Sender<Result<NameKind, String>> },
}

/// A handle for listing, moving and deleting durable subscriptions and consumer groups.
#[derive(Clone, Debug)]
pub struct NameControl(SubscriptionLink);

impl NameControl {
    pub const fn new(link: SubscriptionLink) -> Self {
        Self(link)
    }

    fn ask<T>(&self, command: impl FnOnce(Sender<T>) -> NameCommand) -> Result<T, String> {
        let (sender, receiver) = channel();
        if !self.0.send(Message::Names(command(sender))) {
            return Err("the engine is shutting down or overloaded; try again".to_owned());
        }
        receiver
            .recv_timeout(REPLY_TIMEOUT)
            .map_err(|_| "the engine is shutting down, or its disk is not responding".to_owned())
    }

    pub fn list(&self) -> Result<Vec<Listed>, String> {
        self.ask(NameCommand::List)
    }

    /// Reserves the groups of the bridges in the engine's file for the gateway with the number `holder`. This applies to
    /// all later requests.
    pub fn reserve(&self, groups: Vec<String>, holder: u64) {
        self.send(NameCommand::Reserve { groups, holder });
    }

    /// Durably records a boundary for each bridge whose selection has changed, and returns its offsets. Even after an
    /// error, the edits apply until they are undone.
    pub fn record_edits(&self, edits: Vec<BridgeEdit>, at_startup: bool) -> Result<Offsets, String> {
        let (answer, reply) = channel();
        self.send(NameCommand::RecordEdits { edits, at_startup, answer });
        reply.recv_timeout(REPLY_TIMEOUT).map_err(|_| "the disk is not responding")?
    }

    pub fn send(&self, command: NameCommand) {
        self.0.send_surely(Message::Names(command));
    }

    /// Waits until a majority has the positions in the replicated stream, if this node is the leader.
    pub fn save_replicated(&self) -> Result<(), String> {
        self.ask(NameCommand::SaveReplicated)?
    }

    pub fn delete(&self, kind: Option<NameKind>, name: String) -> Result<NameKind, String> {
        self.ask(|answer| NameCommand::Delete { kind, name, answer })?
    }

    pub fn move_to(&self, kind: Option<NameKind>, name: String, to: Destination) -> Result<NameKind, String> {
        self.ask(|answer| NameCommand::Move { kind, name, to, answer })?
    }
}

/// The sending end of the channel to the delivery agent.
#[derive(Clone)]
pub struct SubscriptionLink {
    messages: SyncSender<Message>,
    waker: Waker,
    pub(super) close_timeout: Arc<OnceLock<Duration>>,
    /// The current second times [`LARGE_SEARCHES_MAX`], plus the number of earlier large searches in it.
    large_searches: Arc<AtomicU64>,
}

impl std::fmt::Debug for SubscriptionLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SubscriptionLink")
    }
}

/// Creates the channel. `waker` wakes the delivery agent's runner.
pub fn link(waker: Waker) -> (SubscriptionLink, Receiver<Message>) {
    let (messages, received) = sync_channel(WAITING_MAX);
    (SubscriptionLink { messages, waker, close_timeout: Arc::default(), large_searches: Arc::default() }, received)
}

/// The reason why a message could not be sent to the delivery agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotSent {
    /// The channel is full.
    Full,
    /// The failure is permanent, so retrying would not help.
    Failed,
}

impl SubscriptionLink {
    /// Changes the time that subscribers have to read the last events. Only the first call has an effect.
    pub fn set_close_timeout(&self, timeout: Duration) {
        self.close_timeout.get_or_init(|| timeout);
    }

    /// Sends a message without blocking. Returns `false` if the channel is full or the delivery agent has stopped.
    pub fn send(&self, message: Message) -> bool {
        self.try_send(message).is_ok()
    }

    /// Requests the list of consumers without waiting for it. Returns `None` if the request cannot be sent.
    pub fn request_list(&self) -> Option<Receiver<Vec<Listed>>> {
        let (sender, reply) = channel();
        self.send(Message::Names(NameCommand::List(sender))).then_some(reply)
    }

    fn admits_large_search(&self) -> bool {
        let first = unix_now() / 1_000_000_000 * LARGE_SEARCHES_MAX;
        let second = first..first + LARGE_SEARCHES_MAX;
        let next =
            |last| Some(if second.contains(&last) { last + 1 } else { first }).filter(|next| second.contains(next));
        // Relaxed: the count guards no data.
        self.large_searches.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }

    pub fn try_send(&self, mut message: Message) -> Result<(), NotSent> {
        if let Message::Requested { request, .. } = &mut message
            && matches!(request, Ok(ClientRequest::Search(json)) if json.len() > LARGE_SEARCH_BYTES)
            && !self.admits_large_search()
        {
            *request =
                Err((Some(SEARCH_SUB), Refusal::new("busy", "too many searches with lists are starting; try again")));
        }
        let sent = self.messages.try_send(message);
        self.waker.wake();
        sent.map_err(|error| if matches!(error, TrySendError::Full(_)) { NotSent::Full } else { NotSent::Failed })
    }

    /// Sends a message that must not be lost, blocking if the channel is full. The wait is bounded, because the
    /// delivery agent itself blocks only to read the log.
    pub fn send_surely(&self, message: Message) {
        if let Err(TrySendError::Full(message)) = self.messages.try_send(message) {
            self.waker.wake();
            let _ = self.messages.send(message);
        }
        self.waker.wake();
    }
}
