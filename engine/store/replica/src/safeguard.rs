//! Safeguards that the cluster's tests disable one at a time, to prove that the simulator detects the failure that each
//! one prevents.
//!
//! Outside tests, all safeguards are enabled and the checks compile to a constant.

/// A safeguard that prevents the replicated stream from losing events, duplicating them or stalling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Safeguard {
    /// Messages that acknowledge entries are held until the entries are synced.
    AcksFollowSync,
    /// A new leader admits events only after it has applied the first entry of its term.
    AdmissionFollowsFirstEntry,
    /// An event is acknowledged only when an entry with the proposed index and term is committed. A matching offset is
    /// not enough.
    AcksByTerm,
    /// A node that is the only voter does not send messages as leader until its own vote is durable.
    LeadFollowsVote,
    /// At startup, only entries known to be committed are treated as committed.
    StartKnowsCommitted,
    /// At startup, entries that may exist only in the page cache are rewritten.
    StartRewritesTail,
    /// At startup, the loss of previously durable entries is detected.
    LostTailIsNoticed,
    /// A node that has lost entries does not vote until it has caught up.
    LostTailForbidsVoting,
    /// Entries that replace existing entries are written to a new segment.
    CutBeginsSegment,
    /// Both copies of the vote are written each time.
    BothVoteCopies,
    /// An event is proposed only in the term in which its id was claimed.
    ClaimsHaveTerms,
    /// Claims are tracked separately from committed ids, so releasing a claim never affects a committed id.
    ClaimsApart,
    /// A node drops its claims when it loses leadership.
    ClaimsEndWithTerm,
    /// Every forwarded batch is assigned a term, even if it makes no new claims.
    BatchesHaveTerms,
    /// The deduplication window is measured from an event's arrival, regardless of how long the event has been queued.
    WaitingCounts,
    /// A forwarded event without an id is not logged if the log has a receipt for it.
    ReceiptsAreChecked,
    /// The leader also checks the receipts that it has proposed and that are not committed yet.
    ProposedReceiptsCount,
    /// A receipt has no effect if a new leader has replaced the entry with its events.
    ReceiptsNeedTheirEvents,
    /// Index files and snapshots include the table of receipts.
    ReceiptsAreSaved,
    /// At startup, the ids of the entries that a checkpoint covers are loaded from it.
    CheckpointsHaveIds,
    /// Ids expire by log time.
    LogTime,
    /// The leader reads the clock for each entry. The time of the last tick may be stale if the process was paused.
    EntriesAreDated,
    /// Segments with ids inside the deduplication window are retained.
    WindowIsKept,
    /// A new segment can be written before all entries in the previous segment are committed.
    SegmentsEndUncommitted,
    /// A leader that applies its own removal steps down.
    RemovedLeaderStepsDown,
    /// A membership change is followed by another entry, which records on disk that the change is committed.
    ChangesAreConfirmed,
    /// A candidate learns the commit index from vote rejections.
    RejectionsCarryCommit,
    /// At startup, raft is given a commit index that is within the log.
    StartWithinLog,
    /// A leader whose disk hangs transfers leadership.
    HangingLeaderHandsOver,
    /// Raft is notified when a snapshot has been sent.
    SnapshotsAreReported,
    /// A segment is deleted only once the streams have synced its events.
    CutsFollowStreams,
}

#[cfg(not(feature = "fault-injection"))]
#[inline(always)]
pub const fn is_enabled(_: Safeguard) -> bool {
    true
}

#[cfg(feature = "fault-injection")]
pub use removed::{is_enabled, without};

#[cfg(feature = "fault-injection")]
mod removed {
    use std::cell::Cell;

    use super::Safeguard;

    thread_local!(static REMOVED: Cell<Option<Safeguard>> = const { Cell::new(None) });

    /// Runs `run` on this thread with the given safeguard disabled.
    pub fn without<T>(safeguard: Option<Safeguard>, run: impl FnOnce() -> T) -> T {
        REMOVED.set(safeguard);
        let result = run();
        REMOVED.set(None);
        result
    }

    pub fn is_enabled(safeguard: Safeguard) -> bool {
        REMOVED.get() != Some(safeguard)
    }
}
