//! Limits for searches of the event log.

use std::time::Duration;

use eventstream_settings::{range, settings};

settings! {
    /// Limits on the searches that a running engine serves.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Search: Default, Serialize {
        /// Maximum number of searches that run at the same time, each on a low-priority thread. Others wait. One user
        /// gets at most half of them, rounded up.
        pub concurrent: u32 = 4 => range(1, 64, "searches");
        /// Memory that one search may use for its groups, or for the events of `--last`.
        pub memory_bytes: u64 = 128 << 20 => range(1 << 20, 1 << 36, "bytes");
        /// Maximum number of events or rows that one search returns.
        pub max_results: u64 = 10_000_000 => range(1, 1_000_000_000_000, "events or rows");
        /// A search is stopped if its client does not read for this long.
        pub stall as "stall_ms": Duration = Duration::from_secs(60) => range(100, 86_400_000, "ms");
    }
}
