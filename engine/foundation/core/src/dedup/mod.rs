//! Deduplication by event id.
//!
//! The table decides whether an event's id is new, and remembers the id for a configured time window.
//!
//! - **Threads**: the table is shared and lock-free. Each worker accesses it through its own `Claimer`.
//! - **Input**: ids, and the current duty cycle's timestamp.
//! - **Output**: `Claim`s. The winner of a claim gets a token with which to record the outcome.
//! - **Overload**: a full table evicts its oldest ids before they expire, and counts them in `evicted_early`.
//!   `effective_window_ns` reports the shortened window. Pending claims are never evicted. If a claimer finds only
//!   pending cells, the event is admitted without being recorded, and counted in `unremembered`. The table never
//!   blocks, and never allocates after setup.
//! - **Invariant**: exactly one claim of an id wins, and no later claim wins while the id is in the table.
//!
//! ```text
//!     id ─ hash ─► bucket: one cache line, a ring of 8 words; an insertion is one compare-and-swap
//!                    │ word = fingerprint, cell number, lap of the cell
//!                    ▼
//!                  cell: id, state, time, link to an older entry   (32 bytes, in an arena that the claimer owns,
//!                                                                   reused oldest first)
//! ```

mod arenas;
mod bucket;
mod cell;
mod claimer;
mod id;
mod layout;
mod ring;
mod scope;
mod table;
mod types;

#[cfg(all(test, loom_model))]
mod models;
#[cfg(all(test, not(loom_model)))]
mod tests;

pub use claimer::{Claim, Claimer};
pub use id::EventId;
pub use scope::Scope;
pub use table::DedupTable;
pub use types::{ClaimState, ClaimToken, DedupConfig, DedupError, DedupStats, Outcome, PendingClaim, Settled};
