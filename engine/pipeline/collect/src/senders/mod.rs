//! Tracks the senders of each input, and detects the steady ones that have stopped.
//!
//! ```text
//!   decoders, TCP connections ─────────────┐
//!   other datagrams, dispatchers ─► recent ─► table ─► list ─► findings, metrics, `eventstream senders`, the page
//!                                                       └ rhythm
//! ```
//!
//! - **Threads**: data threads add to the [`SenderTable`]. The control thread empties it into the [`SenderList`].
//! - **Overload**: both have a fixed size. The list evicts its least active senders, but never a steady one.
//! - **Invariant**: a message counts for its sender or as unlisted, until the operator forgets the sender.

mod list;
mod recent;
mod rhythm;
mod skew;
mod table;
#[cfg(test)]
mod tests;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use self::list::{Interval, SavedList, SenderList};
pub use self::recent::{RecentSenders, SenderRun};
pub use self::table::{Loss, SenderTable};

/// The senders of one input. They are preserved across reloads.
#[derive(Default)]
pub struct InputSenders {
    pub table: SenderTable,
    list: Mutex<SenderList>,
}

impl std::fmt::Debug for InputSenders {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InputSenders").finish_non_exhaustive()
    }
}

impl InputSenders {
    pub fn new(max_senders: usize) -> Self {
        Self { table: SenderTable::new(max_senders), list: Mutex::new(SenderList::new(max_senders)) }
    }

    /// Locks the list. Data threads must not call this.
    pub fn list(&self) -> MutexGuard<'_, SenderList> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
