//! Limits for subscribers.

use eventstream_settings::{range, settings};

settings! {
    /// Limits on subscriptions and on the data buffered for slow subscribers.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Subscriptions: Default, Serialize {
        /// Maximum number of subscriptions per connection.
        pub per_connection: u32 = 1024 => range(1, 1_000_000, "subscriptions");
        /// Maximum amount of data to buffer for a connection that is not reading. Beyond this limit, the engine either
        /// drops and counts live events or closes the connection, depending on the subscription's options. Stored
        /// events are reread from the event log later.
        // About one second of data for a typical client. A larger backlog would only add latency.
        pub backlog_bytes: u32 = 4 << 20 => range(65_536, 1 << 30, "bytes");
        /// Maximum number of durable subscriptions and consumer groups. Their positions are stored in one file, which
        /// the engine rewrites in full after changes.
        // All positions are stored in one file, which is rewritten every second while any of them changes.
        pub names: u32 = 1024 => range(1, 65_536, "names");
    }
}
