//! What a runner does when none of its agents had work.

use crate::clock::Nanos;

/// How to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdleStrategy {
    /// Never lets go of the core: lowest latency, one whole core.
    BusySpin,
    /// Lets others of the same core run, but never sleeps.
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

/// Idle rounds a backing-off runner spins before it yields. A round takes 100 ns to 3 µs, depending on its system calls, so this
/// bridges the gaps between packets at 100 k/s. Fewer spins after long gaps halved the rate of some rounds with ten subscribers.
pub(super) const SPINS: u32 = 100;
/// It blocks at once when its spins have taken this long. A round over a thousand durable names takes as long as a hundred ordinary ones.
pub(super) const SPIN_NS: Nanos = 500_000;
/// Idle rounds it yields before it blocks.
pub(super) const YIELDS: u32 = 10;
