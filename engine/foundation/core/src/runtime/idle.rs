//! Idle strategies, which control what a runner does when none of its agents has work.

/// How an idle runner waits for work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum IdleStrategy {
    /// Spins without yielding. This has the lowest latency, but uses a whole core.
    BusySpin,
    /// Yields to other threads on the same core, but never sleeps.
    Yield,
    /// Blocks until there is work. Spins briefly first if recent spins have found work.
    Backoff,
}

impl IdleStrategy {
    pub const fn as_str(self) -> &'static str {
        self.into_str()
    }
}
