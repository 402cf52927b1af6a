//! Settings for the lists of the inputs' senders.

use std::time::Duration;

use eventstream_settings::{range, settings};

settings! {
    /// The lists of senders, and the detection of those that have stopped.
    #[derive(Clone, Debug, PartialEq)]
    #[non_exhaustive]
    pub struct SenderTracking: Default, Serialize {
        /// Maximum number of senders in each input's list. Each takes about 1 KiB of memory.
        pub max_per_input: u32 = 10_000 => range(1, 100_000, "senders");
        /// Minimum time without a message after which a steady sender is reported as silent. A sender with longer
        /// pauses gets more time.
        pub silent_after as "silent_after_ms": Duration = Duration::from_secs(10) => range(1000, 604_800_000, "ms"), live;
    }
}
