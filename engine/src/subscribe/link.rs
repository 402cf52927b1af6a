//! From the readers of connections to the delivery agent: who subscribes, asks and goes.
//!
//! Off the path of events: a request may allocate, and waits in a bounded channel. While that is full, a connection is not read beyond
//! its next request.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender, TrySendError, channel, sync_channel};
use std::time::Duration;

use super::client_request::{ClientRequest, Notices};
use super::durable::{Listed, NameKind};
use super::request::{Refused, Request};
use super::write_lock::WriteLock;
use crate::runtime::waker::Waker;
use crate::subscribe::Permissions;

/// Which connection: what its reader calls it, and above that who reads it.
pub type ConnectionKey = u64;

/// Requests that may wait.
const WAITING_MAX: usize = 1 << 14;
/// How long an operator waits for an answer: as long as a disk may take, and longer.
const PATIENCE: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub enum Message {
    /// A connection that asks for the first time: its socket once more, and whose turn it is to write to it.
    Opened {
        connection: ConnectionKey,
        socket: OwnedFd,
        turn: WriteLock,
    },
    Asked {
        connection: ConnectionKey,
        at_byte: u64,
        asked: Result<Request, Refused>,
    },
    /// The same of what later clients ask.
    Requested {
        connection: ConnectionKey,
        at_byte: u64,
        request: Result<ClientRequest, Refused>,
    },
    /// The client understands these notices.
    Announced {
        connection: ConnectionKey,
        notices: Notices,
    },
    /// The client may read what this identity may, from now on. Clients without this message may read everything.
    Identified {
        connection: ConnectionKey,
        identity: Arc<dyn Permissions>,
    },
    /// `stays`: its reader has let it go because the engine drains, and what is on the way is still sent.
    Closed {
        connection: ConnectionKey,
        stays: bool,
    },
    /// An operator's.
    Names(NameCommand),
}

/// What an operator asks of the names whose positions are kept.
#[derive(Debug)]
pub enum NameCommand {
    List(Sender<Vec<Listed>>),
    Delete { kind: Option<NameKind>, name: String, answer: Sender<Result<NameKind, String>> },
}

/// The end where that is asked.
#[derive(Clone, Debug)]
pub struct NameControl(SubscriptionLink);

impl NameControl {
    pub const fn new(link: SubscriptionLink) -> Self {
        Self(link)
    }

    fn ask<T>(&self, command: impl FnOnce(Sender<T>) -> NameCommand) -> Result<T, String> {
        let (sender, receiver) = channel();
        if !self.0.send(Message::Names(command(sender))) {
            return Err("the engine is ending or overloaded; try again".to_owned());
        }
        receiver.recv_timeout(PATIENCE).map_err(|_| "the engine is ending, or its disk does not answer".to_owned())
    }

    pub fn list(&self) -> Result<Vec<Listed>, String> {
        self.ask(NameCommand::List)
    }

    pub fn delete(&self, kind: Option<NameKind>, name: String) -> Result<NameKind, String> {
        self.ask(|answer| NameCommand::Delete { kind, name, answer })?
    }
}

/// A reader's end.
#[derive(Clone)]
pub struct SubscriptionLink {
    messages: SyncSender<Message>,
    waker: Waker,
}

impl std::fmt::Debug for SubscriptionLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SubscriptionLink")
    }
}

/// Both ends; the delivery agent's runner is woken by `waker`.
pub fn link(waker: Waker) -> (SubscriptionLink, Receiver<Message>) {
    let (messages, received) = sync_channel(WAITING_MAX);
    (SubscriptionLink { messages, waker }, received)
}

/// Why a message does not reach the delivery agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotSent {
    /// Too many wait already.
    Full,
    /// Waiting would not help.
    Failed,
}

impl SubscriptionLink {
    /// False: too much waits already, or the delivery agent has ended.
    pub fn send(&self, message: Message) -> bool {
        self.try_send(message).is_ok()
    }

    pub(crate) fn try_send(&self, message: Message) -> Result<(), NotSent> {
        let sent = self.messages.try_send(message);
        self.waker.wake();
        sent.map_err(|error| if matches!(error, TrySendError::Full(_)) { NotSent::Full } else { NotSent::Failed })
    }

    /// The same of what must not be lost. Waits for the delivery agent, which waits for nobody but the disk.
    pub fn send_surely(&self, message: Message) {
        if let Err(TrySendError::Full(message)) = self.messages.try_send(message) {
            self.waker.wake();
            let _ = self.messages.send(message);
        }
        self.waker.wake();
    }
}
