//! Uses the engine's heartbeats to decide when to abandon a connection. This module does no I/O and reads no clock.
//!
//! An engine that is paused or applying backpressure keeps sending heartbeats, but may not reply to the greeting on a
//! new connection. The greeting therefore has a deadline only if the client has several addresses, and a missed
//! deadline never counts towards `give_up_after`.

use std::time::Duration;

use crate::error::Error;
use crate::wire;

/// The notice that the client announces to request heartbeats.
pub(crate) const NOTICE: &str = "heartbeat";
/// Timeout that applies separately to the TCP connect, the TLS handshake and the greeting. Used when the client has
/// several addresses.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Idle timeout after which a client with several addresses fails over. Engines send a heartbeat every second.
pub(crate) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout for a client with one address. It is longer because reconnecting early gains little, and resent events
/// may be processed twice.
const SINGLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a waiting reader checks its deadline.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive `unavailable` heartbeats before the client tries another node. Most elections finish sooner.
const UNAVAILABLE_MAX: u32 = 3;
pub(crate) const UNAVAILABLE: &str = "the node cannot serve the replicated stream";

/// How a client monitors the liveness of its connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Watch {
    /// No monitoring, because the engine is in this process or the caller owns the socket.
    #[default]
    Off,
    OneAddress,
    SeveralAddresses,
}

/// Heartbeat state of one connection.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    watch: Watch,
    received: u32,
    /// Number of consecutive `unavailable` heartbeats since the client last made progress.
    unavailable: u32,
}

impl Heartbeats {
    pub fn new(watch: Watch) -> Self {
        Self { watch, ..Self::default() }
    }

    /// Returns whether the client should request heartbeats.
    pub fn are_wanted(&self) -> bool {
        self.watch != Watch::Off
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

    /// Records that the client is making progress, which resets the count of `unavailable` heartbeats.
    pub fn note_progress(&mut self) {
        self.unavailable = 0;
    }

    /// Returns whether the node has been unavailable long enough to try another one.
    pub fn should_fail_over(&self) -> bool {
        self.watch == Watch::SeveralAddresses && self.unavailable >= UNAVAILABLE_MAX
    }

    /// Returns whether the client is still waiting for this node's first heartbeat. Always false if the client has a
    /// single address.
    pub fn is_probing(&self) -> bool {
        self.watch == Watch::SeveralAddresses && self.received == 0
    }

    /// Returns how long the connection may be idle, or `None` if no limit applies yet.
    pub fn idle_timeout(&self) -> Option<Duration> {
        Some(match self.watch {
            _ if self.is_probing() => ATTEMPT_TIMEOUT,
            _ if self.received == 0 => return None,
            Watch::SeveralAddresses => FAILOVER_TIMEOUT,
            Watch::OneAddress | Watch::Off => SINGLE_TIMEOUT,
        })
    }

    /// Returns an error message if the connection has been idle for too long.
    pub fn timed_out(&self, silence: Duration) -> Option<String> {
        let limit = self.idle_timeout()?;
        (silence >= limit).then(|| format!("the engine has sent nothing for {} s", limit.as_secs()))
    }
}
