//! A single-connection subscription for callers that manage their own sockets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use eventstream_protocol::FOLLOWED_STREAM_SHIFT;

use crate::endpoint::Secret;
use crate::error::{Error, Failure};
use crate::heartbeat::Watch;
use crate::subscribing::Subscribing;
use crate::subscription::Subscription;
use crate::types::{Delivery, Event, StreamStart};

/// The subscription protocol without any socket, thread or clock. Use it instead of [`Subscriber`](crate::Subscriber)
/// to serve many subscriptions from one thread.
///
/// Connect to the engine and send the bytes from [`take_output`](Self::take_output), both initially and after every
/// other call. Pass all received bytes to the session. A session cannot be reused after its connection closes.
#[derive(Debug)]
pub struct Session {
    state: Subscribing,
    /// Once the name has been moved, the highest offset in each stream that has been returned since. A higher one in an
    /// outcome is from before the move.
    returned_since_move: Option<BTreeMap<u64, u64>>,
}

impl Session {
    /// Creates a session. The token is sent if the engine requires authentication.
    pub fn new(subscription: Subscription, token: Option<&str>) -> Result<Self, Error> {
        Self::start(subscription, token, Watch::Off)
    }

    /// Creates a session that requests heartbeats. Close its connection if nothing arrives within
    /// [`idle_timeout`](Self::idle_timeout). If there is another node to try, set `can_fail_over`: the timeout is then
    /// shorter, and the session also fails if the node cannot serve its replicated topics.
    pub fn with_heartbeats(
        subscription: Subscription,
        token: Option<&str>,
        can_fail_over: bool,
    ) -> Result<Self, Error> {
        Self::start(subscription, token, if can_fail_over { Watch::SeveralAddresses } else { Watch::OneAddress })
    }

    fn start(subscription: Subscription, token: Option<&str>, watch: Watch) -> Result<Self, Error> {
        let mut state = Subscribing::new(subscription)?.with_watch(watch);
        state.positions.keeps_tags = true;
        state.connection_made(token.map(|token| Secret(token.to_owned())))?;
        Ok(Self { state, returned_since_move: None })
    }

    /// Takes the bytes to send.
    pub fn take_output(&mut self) -> Vec<u8> {
        self.state.take_output()
    }

    /// Handles received bytes. The session cannot be used after an error.
    pub fn receive(&mut self, data: &[u8]) -> Result<(), Error> {
        let earlier = self.is_granted().then(|| self.state.log_ids().clone());
        let received = self.state.receive(data);
        if earlier.is_some_and(|earlier| self.state.log_ids().has_moved_since(&earlier)) {
            self.returned_since_move = Some(BTreeMap::new());
        }
        received.map_err(|failure| match failure {
            Failure::Final(error) => error,
            // A `Subscriber` would reconnect to check whether the denial is permanent, but a session cannot reconnect.
            Failure::Broken(reason) => self.state.take_denial().unwrap_or(Error::Socket(reason)),
        })
    }

    /// Whether the engine has accepted the subscription.
    pub fn is_granted(&self) -> bool {
        self.state.is_granted()
    }

    pub fn next_delivery(&mut self) -> Option<Delivery> {
        let delivery = self.state.next_delivery()?;
        if let Some(returned) = &mut self.returned_since_move
            && let Delivery::Event(Event { offset: Some(offset), .. }) = delivery
        {
            let highest = returned.entry(offset >> FOLLOWED_STREAM_SHIFT).or_default();
            *highest = offset.max(*highest);
        }
        Some(delivery)
    }

    /// Returns the offsets that can belong to deliveries since the last move.
    fn current(&self, offsets: &[u64]) -> Vec<u64> {
        let is_current = |offset: &u64| {
            let returned = self.returned_since_move.as_ref();
            returned.is_none_or(|returned| returned.get(&(offset >> FOLLOWED_STREAM_SHIFT)) >= Some(offset))
        };
        offsets.iter().copied().filter(is_current).collect()
    }

    /// Returns the streams of a subscription that reads the log without a name. An event's `node` is an index into them.
    pub fn starts(&self) -> &[StreamStart] {
        &self.state.positions.starts
    }

    /// Returns the first stream of a durable or group subscription, if the engine reported it.
    pub fn stream(&self) -> Option<&str> {
        self.state.stream.as_deref()
    }

    /// Returns the streams that contain topics matching the filter, but are not read by this subscription.
    pub fn left_out(&self) -> &[String] {
        &self.state.left_out
    }

    /// Returns the idle timeout after which the engine is considered dead, or `None` if no timeout applies yet.
    pub fn idle_timeout(&self) -> Option<Duration> {
        self.state.heartbeats().idle_timeout()
    }

    /// Returns the unique id of the engine's event log, if the engine has a log.
    pub fn log(&self) -> Option<Arc<str>> {
        self.state.log.clone()
    }

    /// Acks the events at these offsets on a durable or group subscription.
    pub fn done(&mut self, offsets: &[u64]) -> Result<(), Error> {
        self.state.done_at(&self.current(offsets))
    }

    /// Restarts the `ack_wait_ms` timer for events that need more time.
    pub fn working(&mut self, offsets: &[u64]) -> Result<(), Error> {
        self.state.working_at(&self.current(offsets))
    }

    /// Rejects an event that cannot be processed. It becomes a dead letter.
    pub fn reject(&mut self, offset: u64, reason: &str) -> Result<(), Error> {
        self.current(&[offset]).pop().map_or(Ok(()), |offset| self.state.reject_at(offset, reason))
    }

    /// See [`Subscriber::retry`](crate::Subscriber::retry).
    pub fn retry(&mut self, offset: u64, delay: Duration) -> Result<(), Error> {
        self.state.retry_at(self.current(&[offset]).pop(), delay)
    }
}
