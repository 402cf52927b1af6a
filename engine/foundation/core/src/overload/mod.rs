//! The parts of overload handling that the ingest agents, the dispatchers and the control thread share.
//!
//! The engine responds to a bottleneck in three steps:
//!
//! 1. Datagram events wait in the dispatcher's backlog, which rides out stalls and bursts.
//! 2. The excess is shed: by the dispatcher if a worker, the log or the cluster is too slow, and by the ingest agent if
//!    its decoders are. [`FairShare`] selects the senders that lose.
//! 3. The kernel drops the packets that the engine cannot even read.

mod fair_share;
mod total;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};

pub use self::fair_share::{FairShare, Origin, SenderSlot, SharedDemand, WINDOW_S};
pub use self::total::Total;
use crate::frame::Priority;
use crate::queue::spsc;

/// A number of events that one sender has lost to shedding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShedNote {
    /// The sender's address. `None` for the sum of the senders that lost less.
    pub address: Option<[u8; 16]>,
    /// The highest priority among the events.
    pub priority: Priority,
    pub count: u64,
}

/// Creates the ring on which an agent tells the control thread what it sheds. It holds the notes of several seconds.
pub fn shed_notes() -> (spsc::Producer<ShedNote>, spsc::Consumer<ShedNote>) {
    spsc::ring(1024)
}

/// The state of one dispatcher's backlog. Only the dispatcher writes it.
#[derive(Debug, Default)]
pub struct BacklogGauges {
    /// Number of waiting events. Stored with Release, like the ledger's other gauges. The other fields are Relaxed.
    pub events: AtomicU64,
    /// Memory that the waiting events use.
    pub bytes: AtomicU64,
    /// Time for which the oldest event has waited.
    pub age_ns: AtomicU64,
    /// The longest time for which a worker has had events in its ring, but has completed none.
    pub idle_ns: AtomicU64,
    /// Whether a worker has recently completed nothing for `workers.stall_ms`, whatever the cause.
    pub is_stalled: AtomicBool,
    /// The classes whose summary rows should stay in their outbox, as one bit per class. Their workers are behind, and
    /// the rest of the backlog is reserved.
    pub defers_rows: AtomicU8,
}
