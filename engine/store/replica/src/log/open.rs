//! Creates a node's directory, and opens it after a clean shutdown or a crash.
//!
//! At startup, the end of the log may exist only in the page cache. The process may have been killed before a sync, or
//! a sync may have failed, after which the kernel treats the pages as clean. Each entry records the last index that was
//! durable before it was written. Entries that are not proven durable in this way are rewritten to a new segment before
//! the node acknowledges them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;

use fastrand::Rng;

use super::checkpoints::PendingCheckpoint;
use super::plan::Plan;
use super::survey::{Strictness, Survey};
use super::{Item, Log, LogOptions, Retention};
use crate::Directory;
use crate::format::{
    CATCHING_UP_FILE, IDENTITY_FILE, Identity, Index, SYNCED_FILE, State, VOTE_COPY_POSITIONS, VOTE_FILE, Vote,
    first_term,
};
use crate::safeguard::{Safeguard, is_enabled};

/// An error that prevents a directory from being opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O error occurred. Retrying may succeed.
    #[error("cannot read or write the replicated log: {0}")]
    Io(#[from] io::Error),
    /// The identity file is missing. The directory was never initialized or has been emptied.
    #[error("the directory has no node identity file; the node has to join the cluster as a new member")]
    NoIdentity,
    /// Data that was durable is corrupt or missing. The node may have voted or acknowledged entries based on it, so it
    /// must not participate until it is repaired.
    #[error("the replicated log is corrupt ({0})")]
    Corrupt(String),
    /// The log was written by a newer version, in the given format.
    #[error("the replicated log uses format {0}, which this engine version does not support")]
    LaterVersion(u32),
}

pub(super) fn corrupt<T>(what: impl Into<String>) -> Result<T, OpenError> {
    Err(OpenError::Corrupt(what.into()))
}

/// Initializes the directory of a new node. `state` holds the initial members of a new cluster, or is empty if the node
/// will join an existing cluster.
pub fn create(disk: &mut Directory, identity: &Identity, state: &State) -> io::Result<()> {
    let mut plan = Plan::default();
    let index = Index { resets: true, state: state.clone(), ..Index::default() };
    plan.main.write_file(&Index::file(0), index.encode());
    let vote = Vote { number: 0, term: state.tip.term, candidate: 0 }.encode();
    let mut copies = vec![0; VOTE_COPY_POSITIONS[1] as usize + Vote::BYTES];
    VOTE_COPY_POSITIONS.iter().for_each(|at| copies[*at as usize..][..Vote::BYTES].copy_from_slice(&vote));
    plan.main.write_file(VOTE_FILE, copies);
    plan.main.sync_names();
    plan.main.write_file(IDENTITY_FILE, identity.encode());
    plan.main.sync_names();
    plan.into_job(0).perform(disk)
}

/// Reads the identity file, which records the cluster and node that the directory belongs to.
pub fn read_identity(disk: &Directory) -> Result<Identity, OpenError> {
    match disk.read_all(IDENTITY_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(OpenError::NoIdentity),
        bytes => Identity::decode(&bytes?).map_or_else(|| corrupt("identity"), Ok),
    }
}

/// Reads the newest intact copy of the vote.
fn read_vote(disk: &Directory) -> Result<Vote, OpenError> {
    let mut newest = None;
    for position in VOTE_COPY_POSITIONS {
        let mut bytes = [0; Vote::BYTES];
        let count = disk.read(VOTE_FILE, position, &mut bytes)?;
        newest = newest.max(Vote::decode(&bytes[..count]));
    }
    newest.map_or_else(|| corrupt("both copies of the vote record"), Ok)
}

impl Log {
    /// Opens a node's directory, and returns the log with its commit index. `disk` is used only during this call.
    pub fn open(disk: &mut Directory, options: LogOptions, seed: u64) -> Result<(Self, u64), OpenError> {
        // Check the identity first, so that an emptied directory is not reported as corrupt.
        read_identity(disk)?;
        let survey = Survey::of(disk, Strictness::Strict)?;
        let mut log = Self::load(&survey, disk.reader(), options, seed)?;
        if let Some(lost) = &survey.lost_start {
            tracing::error!(
                target: "eventstream_cluster::log::open",
                "the oldest segments of this node's replicated log, with offsets {} to {}, are missing; restore them \
                 from this node's backup, or replace the node",
                lost.start,
                lost.end - 1
            );
        }
        let last = survey.last();
        let commit =
            if is_enabled(Safeguard::StartKnowsCommitted) { survey.commit.min(last.index) } else { last.index };
        let has_lost = survey.has_lost_tail && is_enabled(Safeguard::LostTailIsNoticed);
        if has_lost || disk.list()?.iter().any(|file| file == CATCHING_UP_FILE) {
            log.note_loss(log.vote.term);
            // See `Node::step` for why the term changes.
            log.vote = Vote { number: log.vote.number + 1, term: log.vote.term + 1, candidate: 0 };
        }
        log.load_tail(commit.min(survey.synced), last.index)?;
        // Unfinished segments would look like corruption once a later segment exists.
        survey.unfinished.into_iter().for_each(|file| log.plan.main.remove(&file));
        log.plan.main.sync_names();
        log.plan.main.write_vote(&log.vote);
        // Rewrite the base state, because it may exist only in the page cache and the node cannot start without it.
        log.plan.main.write_file(&Index::file(log.base_number), survey.base.encode());
        log.plan.main.sync_names();
        log.rewrite_tail(survey.synced + 1, commit);
        survey.obsolete.into_iter().for_each(|file| log.plan.afterwards.remove(&file));
        log.plan.afterwards.sync_names();
        // Sync the file this time, so that its old contents cannot reappear after entries were lost.
        log.plan.afterwards.write_file(SYNCED_FILE, log.synced_record());
        log.plan.afterwards.sync_names();
        if let Some(job) = log.take_job() {
            job.perform(disk)?;
        }
        Ok((log, commit))
    }

    /// Applies retention to a closed log. Unlike opening the log, this needs no free space. `idle_ns` is a lower bound
    /// on the time since the last entry was written.
    pub fn trim(
        disk: &mut Directory,
        options: LogOptions,
        retention: Retention,
        idle_ns: u64,
    ) -> Result<(), OpenError> {
        let survey = Survey::of(disk, Strictness::Strict)?;
        let mut log = Self::load(&survey, disk.reader(), options, 0)?;
        log.retention = retention;
        log.delete_old(survey.last().time_ns.saturating_add(idle_ns));
        if log.base_number != survey.base_number {
            // These files would become valid again once the files that supersede them are deleted. File names sort by
            // number.
            let older = survey.obsolete.into_iter().filter(|file| *file < Index::file(log.base_number));
            older.for_each(|file| log.plan.main.remove(&file));
            log.plan.main.sync_names();
        }
        Ok(log.plan.into_job(0).perform(disk)?)
    }

    /// Builds the log from a survey, with no entries in memory and no writes planned.
    fn load(survey: &Survey, reader: Directory, options: LogOptions, seed: u64) -> Result<Self, OpenError> {
        let (identity, mut vote) = (read_identity(&reader)?, read_vote(&reader)?);
        // A node must never lead in a term from an epoch earlier than its cluster's.
        if vote.term < first_term(identity.epoch) {
            vote = Vote { number: vote.number + 1, term: first_term(identity.epoch), candidate: 0 };
        }
        Ok(Self {
            retention: Retention { bytes: options.retention_bytes, age_ns: None },
            options,
            identity,
            random: Rng::with_seed(seed),
            reader,
            unreadable: RefCell::new(None),
            vote,
            lost_in_term: None,
            before_tail: survey.base.state.tip,
            before_tail_end: 0,
            base: survey.base.state.clone(),
            base_number: survey.base_number,
            orphans: survey.orphans.clone(),
            indexed: survey.segments.iter().take_while(|segment| segment.index.is_some()).count(),
            segments: survey.segments.clone(),
            is_open: false,
            next_number: survey.last_number + 1,
            terms: survey.terms.clone(),
            tail: VecDeque::new(),
            tail_bytes: 0,
            checkpoint: PendingCheckpoint::default(),
            checkpoint_files: survey.checkpoint_files.clone(),
            plan: Plan::default(),
            next_job: 1,
            synced: survey.synced,
        })
    }

    /// Loads the entries after index `before` into memory.
    fn load_tail(&mut self, before: u64, last: u64) -> Result<(), OpenError> {
        let (mut before_tail, mut end, mut tail) = (self.before_tail, 0, VecDeque::new());
        let walked = self.walk(before.max(self.base.tip.index + 1), last, |head, payload, position| {
            if head.tip.index <= before {
                (before_tail, end) = (head.tip, position + head.entry_bytes() as u64);
            } else {
                tail.push_back(Item { entry: head.to_entry(payload), tip: head.tip, position });
            }
            true
        });
        walked?;
        self.tail_bytes = tail.iter().map(Item::bytes).sum();
        (self.before_tail, self.before_tail_end, self.tail) = (before_tail, end, tail);
        Ok(())
    }

    /// Rewrites the entries starting at `first` to a new segment.
    fn rewrite_tail(&mut self, first: u64, commit: u64) {
        let entries: Vec<_> =
            self.tail.iter().filter(|item| item.tip.index >= first).map(|item| item.entry.clone()).collect();
        if !entries.is_empty() && is_enabled(Safeguard::StartRewritesTail) {
            self.append(entries, commit);
        }
    }

    /// Returns the most recent saved state that is more than two deduplication windows old. The table of committed ids
    /// is rebuilt from the checkpoints and entries after that state.
    pub fn state_before_window(&self, commit: u64) -> State {
        let now_ns = self.tip_at(commit).map_or(0, |tip| tip.time_ns);
        let last_old = self.segments.iter().take(self.segments_before_window(now_ns)).next_back();
        last_old.and_then(|segment| segment.index.as_ref()).map_or(&self.base, |index| &index.state).clone()
    }

    /// Returns the number of indexed segments that are more than two deduplication windows old.
    pub(super) fn segments_before_window(&self, now_ns: u64) -> usize {
        let kept_ns = self.options.window_ns.saturating_mul(2);
        let indexed = self.segments.iter().take(self.indexed);
        indexed.take_while(|segment| segment.last.time_ns.saturating_add(kept_ns) < now_ns).count()
    }
}
