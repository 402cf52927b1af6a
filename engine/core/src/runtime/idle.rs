//! Idle strategies, which control what a runner does when none of its agents has work.

use crate::clock::Nanos;

/// How an idle runner waits for work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdleStrategy {
    /// Spins without yielding. This has the lowest latency, but uses a whole core.
    BusySpin,
    /// Yields to other threads on the same core, but never sleeps.
    Yield,
    /// Spins, yields, then blocks until there is work.
    Backoff,
}

impl IdleStrategy {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::BusySpin => "busy_spin",
            Self::Yield => "yield",
            Self::Backoff => "backoff",
        }
    }
}

/// Number of idle rounds that a `Backoff` runner spins before yielding. A round takes 100 ns to 3 µs, depending on its
/// system calls, so this covers the gaps between packets at 100,000 per second. Spinning less after long gaps halved
/// throughput in some runs with ten subscribers.
pub(super) const SPINS: u32 = 100;
/// Maximum time to spin before blocking. This bounds the cost of slow rounds: one with a thousand durable subscriptions
/// takes as long as a hundred ordinary rounds.
pub(super) const SPIN_NS: Nanos = 500_000;
/// Number of idle rounds that a `Backoff` runner yields before blocking.
pub(super) const YIELDS: u32 = 10;
