//! One connection of a subscription, for programs that have sockets of their own: bytes in, deliveries and bytes out.

use std::sync::Arc;

use crate::endpoint::Secret;
use crate::error::{Error, Failure};
use crate::subscribing::Subscribing;
use crate::subscription::Subscription;
use crate::types::Delivery;

/// The protocol of a subscription without a socket, a thread or a clock. [`Subscriber`](crate::Subscriber) has all three; use a session to serve
/// many subscriptions from one thread.
///
/// Connect to the engine. Then send what [`take_output`](Self::take_output) returns, first and after each other call, and pass on what the engine
/// sends. When the connection ends, so does the session.
#[derive(Debug)]
pub struct Session(Subscribing);

impl Session {
    /// With the token by which the engine knows the client, if it asks for one.
    pub fn new(subscription: Subscription, token: Option<&str>) -> Result<Self, Error> {
        let mut state = Subscribing::new(subscription)?;
        state.connection_made(token.map(|token| Secret(token.to_owned())))?;
        Ok(Self(state))
    }

    /// Takes the bytes to send.
    pub fn take_output(&mut self) -> Vec<u8> {
        self.0.take_output()
    }

    /// Handles received bytes. After an error the session is over.
    pub fn receive(&mut self, data: &[u8]) -> Result<(), Error> {
        self.0.receive(data).map_err(|failure| match failure {
            Failure::Final(error) => error,
            // A subscriber would reconnect to find out whether a denial is final. A session cannot.
            Failure::Broken(reason) => self.0.take_denial().unwrap_or(Error::Socket(reason)),
        })
    }

    /// Whether the engine has accepted the subscription.
    pub fn is_granted(&self) -> bool {
        self.0.is_granted()
    }

    pub fn next_delivery(&mut self) -> Option<Delivery> {
        self.0.next_delivery()
    }

    /// The stream of the event log that a durable or group subscription reads, if the engine names it.
    pub fn stream(&self) -> Option<&str> {
        self.0.streams().0.as_deref()
    }

    /// The identity of the engine's event log, if it keeps one.
    pub fn log(&self) -> Option<Arc<str>> {
        self.0.log()
    }

    /// Marks events of a durable or group subscription as done, by their offsets.
    pub fn done(&mut self, offsets: &[u64]) -> Result<(), Error> {
        self.0.done_at(offsets)
    }

    /// Restarts `ack_wait_ms` for events that take longer.
    pub fn working(&mut self, offsets: &[u64]) -> Result<(), Error> {
        self.0.working_at(offsets)
    }

    /// Rejects an event that cannot be processed. It becomes a dead letter.
    pub fn reject(&mut self, offset: u64, reason: &str) -> Result<(), Error> {
        self.0.reject_at(offset, reason)
    }
}
