//! Limits for searches of the event log.

use std::time::Duration;

use serde::Serialize;

use super::limit::range;
use super::reader::Section;

/// Limits on the searches that a running engine serves.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Search {
    /// Maximum number of searches that run at the same time. Others wait.
    pub concurrent: u32,
    /// Memory that one search may use for its groups, or for the events of `last`.
    pub memory_bytes: u64,
    /// Maximum number of events or rows that one search returns.
    pub max_results: u64,
    /// Time after which a search is stopped if its client does not read.
    #[serde(rename = "stall_ms", serialize_with = "super::millis")]
    pub stall: Duration,
}

impl Default for Search {
    fn default() -> Self {
        Self { concurrent: 4, memory_bytes: 128 << 20, max_results: 10_000_000, stall: Duration::from_secs(60) }
    }
}

impl Search {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            concurrent: s.integer("concurrent", range(1, 64, "searches"), d.concurrent),
            memory_bytes: s.integer("memory_bytes", range(1 << 20, 1 << 36, "bytes"), d.memory_bytes),
            max_results: s.integer("max_results", range(1, 1_000_000_000_000, "events or rows"), d.max_results),
            stall: s.millis("stall_ms", range(100, 86_400_000, "ms"), d.stall),
        }
    }
}
