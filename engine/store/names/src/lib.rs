//! The logic of durable subscriptions and consumer groups, which are both called *names*.
//!
//! A name has one cursor in each stream that it reads. The position of a cursor in a replicated stream belongs to the
//! cluster's leader, which leases it to one node at a time.
//!
//! ```text
//!   members ◄─► pending ◄─► lease ── claims ──► registry ── entries ──► the cluster's log
//!               └ on any node ──┘ ◄─ answers ── └ on the leader
//! ```
//!
//! - **Thread**: the caller's. Nothing here uses a clock, a disk or the network. Each part takes operations with their
//!   time, and returns what to send and to save, so the delivery agent and the cluster's simulator run the same code.
//! - **Invariant**: a saved position may list a record as open that is acknowledged, but never the reverse.
#![forbid(unsafe_code)]

pub mod calls;
mod definition;
pub mod lease;
mod line;
pub mod pending;
mod position;
pub mod registry;

pub use definition::{BridgeSelection, Definition, NameKind, Span};
pub use line::Line;
pub use position::{Changes, Run, SavedPosition};

/// Delay before changed positions are saved. Records acknowledged within this time are redelivered after a crash.
pub const SAVE_AFTER_NS: eventstream_core::runtime::clock::Nanos = 500_000_000;

/// Returns whether a number has its default value, which is not stored.
pub const fn is_zero(number: &u64) -> bool {
    *number == 0
}
