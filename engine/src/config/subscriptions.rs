//! Limits for subscribers.

use serde::Serialize;

use super::limit::range;
use super::reader::Section;

/// Limits on subscriptions and on the data buffered for slow subscribers.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Subscriptions {
    /// Maximum number of subscriptions per connection.
    pub per_connection: u32,
    /// Maximum number of bytes buffered for a connection that is not reading.
    pub backlog_bytes: u32,
    /// Maximum number of durable subscriptions and consumer groups.
    pub names: u32,
}

impl Default for Subscriptions {
    fn default() -> Self {
        Self {
            per_connection: 1024,
            // About one second of data for a typical client. A larger backlog would only add latency.
            backlog_bytes: 4 << 20,
            // All positions are stored in one file, which is rewritten every second while any of them changes.
            names: 1024,
        }
    }
}

impl Subscriptions {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            per_connection: s.integer("per_connection", range(1, 1_000_000, "subscriptions"), d.per_connection),
            backlog_bytes: s.integer("backlog_bytes", range(65_536, 1 << 30, "bytes"), d.backlog_bytes),
            names: s.integer("names", range(1, 65_536, "names"), d.names),
        }
    }
}
