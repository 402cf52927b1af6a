//! The event log of one stream: append-only segments with a single writer and any number of readers.
//!
//! - **Thread**: the owner's. It calls `append` for each record, `write` once per burst, and `sync` when it is `due`.
//!   `append` makes no system calls, and the others block on disk I/O. After `sync_beside`, `begin_sync` starts a sync
//!   on a background thread and `end_sync` returns its result.
//! - **In**: records.
//! - **Out**: records in offset order, through [`View`] and [`Reader`]. A record becomes visible once it is synced or,
//!   with the `never` policy, once it is written.
//! - **Overload**: records stay in a bounded buffer until they are durable, and `append` fails when it is full. After a
//!   failed write or sync, the log abandons the segment at its last durable record and rewrites the remaining records
//!   to a new segment. It retries with a backoff of up to one second, and [`EventLog::writable`] returns `false` until
//!   it succeeds.
//! - **Invariant**: a record's offset never changes, and within an epoch an offset never refers to two records.

mod append;
mod catalog;
mod closing;
mod compress;
mod compressed;
mod copying;
mod encoding;
mod event_log;
mod expected;
mod files;
mod index;
mod inspect;
mod listing;
mod merge;
mod outline;
mod overlap;
mod pending;
mod pool;
mod presence;
mod prewrite;
mod reader;
mod recent;
mod recovery;
mod repair;
mod retention;
mod runs;
mod scan;
mod search;
mod start_marker;
mod sums;
mod survey;
mod syncer;
mod syncing;
#[cfg(test)]
mod tests;
mod times;
mod unwritten;
mod view;

pub use append::{Appended, Refused};
pub(crate) use compress::CompressionBuffers;
pub(crate) use compressed::trailer;
pub use event_log::{EventLog, LogCounts, Recovery};
use eventstream_core::log_options::{Fsync, LogOptions};
pub(crate) use expected::expected_start;
pub(crate) use files::{RESERVE, write_index};
pub use index::{Index, Quarantined};
pub(crate) use inspect::{inspect_segment, summarize_segment, verify_segment};
pub use overlap::Overlap;
pub use reader::{Gap, Item, Reader, Start, Truncated};
pub use repair::{CopyState, Fetch};
pub(crate) use retention::{AgeClock, Limit, OldestSegment};
pub(crate) use runs::logged_id;
pub use runs::{RunBuilder, RunCompressor};
pub use search::{Query, Search, SearchProgress, Searched};
pub(crate) use start_marker::remove_start_markers;
pub use survey::{Cut, Damaged, Findings, Missing, Survey, Surveyed, Trust};
pub(crate) use syncing::PROMPT_SYNC_NS;
pub(crate) use times::AppendClock;
pub use unwritten::encoded_records;
pub(crate) use unwritten::records_in;
pub use view::{SYNC_WAIT, Segment, View};

pub use crate::format::Position;
