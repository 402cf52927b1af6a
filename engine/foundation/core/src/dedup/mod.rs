//! Deduplication and gap tracking by event id.
//!
//! Most ids are a producer's number and a counter, so the table remembers *runs* of them for each producer.
//!
//! ```text
//!   table      the ids of a window, in stripes that a producer's number selects
//!   stripe     the producers of one stripe, and single entries for all other ids
//!   runs       one producer's numbers, each with its topic
//!   progress   one producer's first and highest number, which reveal reboots and gaps
//!   boots      the ids of a device that has rebooted
//!   gaps       the skipped numbers that may still arrive
//!   claims     the workers' view: ids whose events are in flight, or are dead letters
//!   slots      the lock-free marks of the events in flight
//!   growing    the maps, whose entries a batch of ids prefetches together
//!   upkeep     expiry, limits and growth, off the data path
//!   snapshot   the table as bytes, for the next run
//! ```
//!
//! - **Threads**: any. A thread holds one stripe at a time, for one producer's consecutive events, so two threads meet
//!   only if their producers share a stripe. Completing an event takes no stripe. One thread at a time does the upkeep.
//! - **Input**: ids, and a time: the duty cycle's for the workers, and the log's in a cluster.
//! - **Overload**: each [kind of id](upkeep) has its own limit, at which it forgets its oldest ids early.
//! - **Invariant**: an id is known from its insertion until the window has passed, and for at most a tenth longer.
//!   Exactly one claim of an id wins in that time, and none while another is in flight.

mod boots;
mod claimer;
mod claims;
mod flat;
mod gaps;
mod growing;
mod key;
mod prefetching;
mod progress;
mod runs;
mod slots;
mod snapshot;
mod stripe;
mod table;
mod upkeep;

#[cfg(all(test, not(any(loom_model, shuttle_model))))]
mod tests;

pub use claimer::{Claimer, KeyBatch};
pub use claims::{Claim, ClaimToken, DedupTable, Delivery, Settled};
pub use gaps::{GapReview, SkippedNumbers};
pub use key::{EventId, IdKey, Scope};
pub use progress::Arrival;
pub use snapshot::{Checkpoint, Restore};
pub use table::{DedupConfig, IdTable};
pub use upkeep::DedupStats;
