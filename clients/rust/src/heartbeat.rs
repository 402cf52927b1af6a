//! Decides from an engine's heartbeats when to give up a connection. No sockets, no clock.
//!
//! An engine that is paused or applies backpressure keeps sending heartbeats, but may leave the greeting of a new connection
//! unanswered. So only a client with several addresses has a deadline for the greeting, and missing it never counts towards
//! `give_up_after`.

use std::time::Duration;

use crate::error::Error;
use crate::wire;

/// Name of the feature, and of the notice in an announcement.
pub(crate) const FEATURE: &str = "heartbeat";
/// With several addresses: time for connecting, for the TLS handshake, and for the greeting.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// With several addresses: silence after which the client fails over. Engines send a heartbeat every second.
pub(crate) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The same with one address. Reconnecting early gains little there, and events that are sent again may be processed twice.
const SINGLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a waiting reader checks its deadline.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Heartbeats in a row that report `unavailable` before the client tries another node. Most elections take less.
const UNAVAILABLE_MAX: u32 = 3;
pub(crate) const UNAVAILABLE: &str = "the node cannot serve the replicated stream";

/// How a client watches its connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Watch {
    /// Not at all: the engine is in this process, or the caller owns the socket.
    #[default]
    Off,
    OneAddress,
    SeveralAddresses,
}

/// Heartbeats of one connection.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    watch: Watch,
    /// Whether the engine will send heartbeats. `None` before its greeting.
    are_expected: Option<bool>,
    received: u32,
    /// The latest heartbeats that reported `unavailable`, with no progress between them.
    unavailable: u32,
}

impl Heartbeats {
    pub fn new(watch: Watch) -> Self {
        Self { watch, ..Self::default() }
    }

    /// Notes the engine's features. Returns whether to announce `heartbeat`.
    pub fn greeted(&mut self, features: &[String]) -> bool {
        let offers = |name| features.iter().any(|feature| feature == name);
        *self.are_expected.insert(self.watch != Watch::Off && offers("announce") && offers(FEATURE))
    }

    pub fn receive(&mut self, payload: &[u8]) -> Result<(), Error> {
        let is_unavailable = wire::decode_json(payload)?.get("unavailable").is_some_and(|flag| *flag == true);
        self.received = self.received.saturating_add(1);
        self.unavailable = if is_unavailable { self.unavailable.saturating_add(1) } else { 0 };
        Ok(())
    }

    pub fn received(&self) -> u32 {
        self.received
    }

    /// Whether the latest heartbeat reported `unavailable`.
    pub fn is_unavailable(&self) -> bool {
        self.unavailable > 0
    }

    /// Notes that the client is not held up by the cluster.
    pub fn note_progress(&mut self) {
        self.unavailable = 0;
    }

    /// Whether the node has been unavailable for so long that another one should be tried.
    pub fn should_fail_over(&self) -> bool {
        self.watch == Watch::SeveralAddresses && self.unavailable >= UNAVAILABLE_MAX
    }

    /// Whether a client with several addresses still waits for the first sign that this node reads the connection.
    pub fn is_probing(&self) -> bool {
        self.watch == Watch::SeveralAddresses && self.received == 0 && self.are_expected != Some(false)
    }

    /// Returns why the connection has to be given up, if it has been silent for too long.
    pub fn timed_out(&self, silence: Duration) -> Option<String> {
        let limit = match self.watch {
            _ if self.is_probing() => ATTEMPT_TIMEOUT,
            _ if self.received == 0 => return None,
            Watch::SeveralAddresses => FAILOVER_TIMEOUT,
            Watch::OneAddress | Watch::Off => SINGLE_TIMEOUT,
        };
        (silence >= limit).then(|| format!("the engine has sent nothing for {} s", limit.as_secs()))
    }
}
