//! Guards that this crate's tests can take out, one at a time, to prove that the simulator finds what each prevents.
//!
//! In every other build all of them are in place, and the compiler sees a constant.

/// What keeps a replicated stream from losing events, logging them twice, or stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Mend {
    /// Messages that vouch for entries wait until the entries are synced.
    AnswersFollowSync,
    /// A new leader admits events only after it has applied the first entry of its term.
    AdmissionFollowsFirstEntry,
    /// An event is answered by the index and term of its entry, not by its offset.
    AnswersByTerm,
    /// A node that is the only voter sends nothing as the leader before its vote is durable.
    LeadFollowsVote,
    /// A start takes for committed only what it knows to be.
    StartKnowsCommitted,
    /// A start writes again what may be in the page cache only.
    StartWritesAgain,
    /// A start notices that the log has lost entries that were durable.
    LostTailIsNoticed,
    /// A node that has lost entries does not vote until it has caught up.
    LostTailForbidsVoting,
    /// Entries that replace others begin a new segment.
    CutBeginsSegment,
    /// Both copies of the vote are written each time.
    BothVoteCopies,
    /// An event is proposed only in the term in which its id was claimed.
    ClaimsHaveTerms,
    /// Releasing a claim leaves the committed ids alone.
    ClaimsApart,
    /// A node that loses the lead drops its claims.
    ClaimsEndWithTerm,
    /// A forwarded batch has a term even if none of its claims is new.
    BatchesHaveTerms,
    /// An event is checked for duplicates as of its arrival, however long it has waited since.
    WaitingCounts,
    /// Ids expire by the time in the log.
    LogTime,
    /// The leader looks at the clock for each entry. Its last tick may be long ago: it may have been paused.
    EntriesAreDated,
    /// Segments with ids of the window are kept.
    WindowIsKept,
    /// A table that had to forget ids says so.
    WindowIsHonest,
    /// A segment may end with entries that are not committed.
    SegmentsEndUncommitted,
    /// A leader that applies its own removal steps down.
    RemovedLeaderStepsDown,
    /// A change of members is followed by an entry that makes it known on disk.
    ChangesAreConfirmed,
    /// A node that stands for election learns from refusals what is committed.
    RefusalsAreHeard,
    /// A start tells raft a commit index that is within the log.
    StartWithinLog,
    /// A leader whose disk hangs hands over.
    HangingLeaderHandsOver,
    /// Raft is told that a snapshot was sent.
    SnapshotsAreReported,
}

#[cfg(not(test))]
#[inline(always)]
pub const fn in_place(_: Mend) -> bool {
    true
}

#[cfg(test)]
pub use removed::{in_place, without};

#[cfg(test)]
mod removed {
    use std::cell::Cell;

    use super::Mend;

    thread_local!(static REMOVED: Cell<Option<Mend>> = const { Cell::new(None) });

    /// Runs `run` on this thread without the mend.
    pub fn without<T>(mend: Option<Mend>, run: impl FnOnce() -> T) -> T {
        REMOVED.set(mend);
        let result = run();
        REMOVED.set(None);
        result
    }

    pub fn in_place(mend: Mend) -> bool {
        REMOVED.get() != Some(mend)
    }
}
