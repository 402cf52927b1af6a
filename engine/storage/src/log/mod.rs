//! The event log of one stream: append-only segments, written by one owner and read by any number.
//!
//! - **Thread**: that of the owner, which calls `append` for each record, `write` once a burst, and `sync` when it is `due`.
//!   `append` makes no system call; the others block for as long as the disk takes. After `sync_beside`, `begin_sync` hands the sync to
//!   another thread, and `end_sync` returns its result.
//! - **In**: records. **Out**: through [`View`] and [`Reader`], in the order of their offsets, once the policy's point has been
//!   reached: after the covering sync, or for `never` after the write.
//! - **Overload**: records stay in bounded memory until they are durable; when that is full, `append` refuses. After a failed write or sync
//!   the log abandons the segment after its last durable record, and writes the other records to a new segment. It retries with pauses that
//!   grow to a second. Until that works, [`EventLog::writable`] is false.
//! - **Invariant**: a record keeps its offset, and an offset in an epoch never means two records.

mod append;
mod event_log;
mod files;
mod index;
mod options;
mod pending;
mod prewrite;
mod reader;
mod recovery;
mod repair_wait;
mod replicated;
mod retention;
mod scan;
mod sums;
mod survey;
mod syncer;
mod syncing;
#[cfg(test)]
mod tests;
mod view;

pub use append::{Appended, Refused};
pub use event_log::{EventLog, LogCounts, Recovery};
pub use index::{INDEX_INTERVAL_BYTES, Index, Quarantined};
pub use options::{Fsync, LogOptions};
pub use reader::{Gap, Item, Reader, Start, Truncated};
pub use replicated::{EventRecords, ReplicatedView, entries_of};
pub use retention::AgeClock;
pub(crate) use retention::Limit;
pub use survey::{Cut, Damaged, Findings, Missing, Survey, Surveyed, Trust};
pub use view::{Segment, View};

pub use crate::format::Position;
