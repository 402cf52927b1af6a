//! Receives and acknowledges the events of an in-process subscription.

use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use eventstream_storage::format::rejection_text;
use serde::Deserialize;

use super::incoming::{Frame, Incoming};
use super::{Delivered, Item, SUB, SubscribeError};
use crate::Refusal;
use crate::client_request::{ClientRequest, Response};
use crate::link::{Message, SubscriptionLink};

/// A blocking iterator over the events of a subscription. It finishes when the engine stops. Dropping it closes the
/// subscription.
pub struct Events {
    incoming: Incoming,
    handle: EventsHandle,
}

/// A handle for closing a subscription or acknowledging its events from other threads.
#[derive(Clone)]
pub struct EventsHandle(Arc<HandleState>);

struct HandleState {
    link: SubscriptionLink,
    connection: u64,
    socket: UnixStream,
    is_closed: AtomicBool,
}

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Events")
    }
}

impl std::fmt::Debug for EventsHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EventsHandle")
    }
}

#[derive(Deserialize)]
struct Refused {
    code: String,
    message: String,
}

#[derive(Deserialize)]
struct Missed {
    stream: String,
    from: u64,
    to: u64,
}

#[derive(Deserialize)]
struct Lost {
    count: u64,
}

impl Events {
    pub(super) const fn new(incoming: Incoming, handle: EventsHandle) -> Self {
        Self { incoming, handle }
    }

    /// Waits for the engine's response to the subscribe request.
    pub(super) fn accepted(&mut self) -> Result<(), SubscribeError> {
        match self.incoming.next(None)? {
            Frame::Control(topic, payload) if topic != b"$esc/ok" => Err(refused(&payload)),
            _ => Ok(()),
        }
    }

    /// Returns a handle that other threads can use.
    pub fn handle(&self) -> EventsHandle {
        self.handle.clone()
    }

    /// Returns the next item, or [`Timeout`](SubscribeError::Timeout) if none arrives within `timeout`. The
    /// subscription stays active after a timeout.
    pub fn next_within(&mut self, timeout: Duration) -> Result<Item, SubscribeError> {
        self.item(Instant::now().checked_add(timeout))
    }

    /// Acknowledges an event of a durable subscription or consumer group, so that the engine does not redeliver it.
    pub fn done(&self, event: &Delivered) -> Result<(), SubscribeError> {
        self.handle.done(event)
    }

    /// Rejects an event that cannot be processed. It becomes a dead letter, which can be replayed.
    pub fn reject(&self, event: &Delivered, reason: &str) -> Result<(), SubscribeError> {
        self.handle.reject(event, reason)
    }

    fn item(&mut self, deadline: Option<Instant>) -> Result<Item, SubscribeError> {
        loop {
            if self.handle.0.is_closed.load(Ordering::Acquire) {
                return Err(SubscribeError::Ended);
            }
            return Ok(match self.incoming.next(deadline)? {
                Frame::Event(event) => Item::Event(event),
                Frame::Control(topic, payload) => match &*topic {
                    b"$esc/gap" => {
                        let Missed { stream, from, to } = read(&payload)?;
                        Item::Gap { stream, from, to }
                    }
                    b"$esc/dropped" => Item::Dropped(read::<Lost>(&payload)?.count),
                    b"$esc/error" => return Err(refused(&payload)),
                    b"$esc/taken_over" => {
                        let message = "another subscriber has taken over the durable subscription".to_owned();
                        return Err(SubscribeError::Refused { code: "taken_over".to_owned(), message });
                    }
                    _ => continue,
                },
            });
        }
    }
}

fn refused(payload: &[u8]) -> SubscribeError {
    let Refused { code, message } = read(payload).unwrap_or_else(|_| Refused {
        code: "unknown".to_owned(),
        message: String::from_utf8_lossy(payload).into_owned(),
    });
    SubscribeError::Refused { code, message }
}

fn read<'p, T: Deserialize<'p>>(payload: &'p [u8]) -> Result<T, SubscribeError> {
    serde_json::from_slice(payload).map_err(|error| SubscribeError::Socket(error.to_string()))
}

impl Iterator for Events {
    type Item = io::Result<Item>;

    fn next(&mut self) -> Option<Self::Item> {
        match self.item(None) {
            Err(SubscribeError::Ended) => None,
            item => Some(item.map_err(io::Error::other)),
        }
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.handle.close();
    }
}

impl EventsHandle {
    pub(super) fn new(link: SubscriptionLink, connection: u64, socket: UnixStream) -> Self {
        Self(Arc::new(HandleState { link, connection, socket, is_closed: AtomicBool::new(false) }))
    }

    /// Closes the subscription, even while another thread is waiting for its next event. A durable subscription keeps
    /// its position.
    pub fn close(&self) {
        if !self.0.is_closed.swap(true, Ordering::AcqRel) {
            self.0.link.send_surely(Message::Closed { connection: self.0.connection, stays: false });
        }
        // Wake any thread that is blocked reading the socket.
        let _ = self.0.socket.shutdown(Shutdown::Both);
    }

    /// Acknowledges an event of a durable subscription or consumer group, so that the engine does not redeliver it.
    pub fn done(&self, event: &Delivered) -> Result<(), SubscribeError> {
        self.respond(event, |offset| Response::Done(vec![offset]))
    }

    /// Rejects an event that cannot be processed. It becomes a dead letter, which can be replayed.
    pub fn reject(&self, event: &Delivered, reason: &str) -> Result<(), SubscribeError> {
        self.respond(event, |offset| Response::Reject { offset, reason: rejection_text(reason) })
    }

    /// Restarts the ack timeout of a consumer group's event, so that it is not redelivered to another member yet.
    pub fn working(&self, event: &Delivered) -> Result<(), SubscribeError> {
        self.respond(event, Response::Working)
    }

    fn respond(&self, event: &Delivered, response: impl FnOnce(u64) -> Response) -> Result<(), SubscribeError> {
        let message = "the event is not logged: only events of a durable subscription or group can be acknowledged";
        let position = event.position.ok_or_else(|| Refusal::new("bad_request", message))?;
        let request = Ok(ClientRequest::Respond(SUB, response(position.offset)));
        self.0.link.send_surely(Message::Requested { connection: self.0.connection, at_byte: 0, request });
        Ok(())
    }
}
