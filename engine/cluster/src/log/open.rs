//! Making a node's directory, and opening it after any kind of end.
//!
//! What a start finds at the end of the log may be in the page cache only: the process may have been killed before a sync, or a sync may have
//! failed, after which the kernel takes the pages for clean. Each entry says what was durable before it. So what no entry vouches for is
//! written once more, to a new segment, before the node says that it has it.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;

use fastrand::Rng;

use super::plan::Plan;
use super::segment::{Scan, Segment};
use super::{Item, Log, LogOptions};
use crate::disk::{Disk, read_all};
use crate::format::{
    HEADER_BYTES, IDENTITY_FILE, Identity, Index, SegmentHeader, SegmentName, Stamp, State, VOTE_COPY_POSITIONS,
    VOTE_FILE, Vote, first_term,
};
use crate::mend::{Mend, in_place};

/// Why a directory cannot be opened.
#[derive(Debug)]
pub enum OpenError {
    /// The disk refuses. Another try may succeed.
    Io(io::Error),
    /// There is no identity: the directory has never been a member's, or has been emptied.
    NoIdentity,
    /// The directory has lost something that was durable. The node may have voted or answered by it, so it must not go on as the same member.
    Damaged(String),
    /// A later version wrote it.
    LaterVersion(u32),
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => write!(f, "cannot read or write the replicated log: {error}"),
            Self::NoIdentity => {
                f.write_str("the directory has no node identity; the node has to join the cluster as a new member")
            }
            Self::Damaged(what) => {
                write!(f, "the replicated log is damaged ({what}); the node has to join the cluster as a new member")
            }
            Self::LaterVersion(version) => {
                write!(f, "the replicated log is of format {version}, which this version does not know")
            }
        }
    }
}

impl std::error::Error for OpenError {}

impl From<io::Error> for OpenError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

fn damaged<T>(what: impl Into<String>) -> Result<T, OpenError> {
    Err(OpenError::Damaged(what.into()))
}

/// Makes the directory of a new node. `state` has the first members of a new cluster, or nothing on a node that is to join one.
pub fn create(disk: &mut dyn Disk, identity: &Identity, state: &State) -> io::Result<()> {
    let mut plan = Plan::default();
    let index = Index { resets: true, state: state.clone(), ..Index::default() };
    plan.write_file(Index::file(0).into(), index.encode());
    let vote = Vote { number: 0, term: state.tip.term, candidate: 0 }.encode();
    let mut copies = vec![0; VOTE_COPY_POSITIONS[1] as usize + Vote::BYTES];
    VOTE_COPY_POSITIONS.iter().for_each(|at| copies[*at as usize..][..Vote::BYTES].copy_from_slice(&vote));
    plan.write_file(VOTE_FILE.into(), copies);
    plan.sync_names();
    plan.write_file(IDENTITY_FILE.into(), identity.encode());
    plan.sync_names();
    plan.into_job(0).perform(disk)
}

/// Which node of which cluster the directory belongs to.
pub fn read_identity(disk: &dyn Disk) -> Result<Identity, OpenError> {
    match read_all(disk, IDENTITY_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(OpenError::NoIdentity),
        bytes => Identity::decode(&bytes?).map_or_else(|| damaged("identity"), Ok),
    }
}

/// The newer of the copies that are whole.
fn read_vote(disk: &dyn Disk) -> Result<Vote, OpenError> {
    let mut newest = None;
    for position in VOTE_COPY_POSITIONS {
        let mut bytes = [0; Vote::BYTES];
        let count = disk.read(VOTE_FILE, position, &mut bytes)?;
        newest = newest.max(Vote::decode(&bytes[..count]));
    }
    newest.map_or_else(|| damaged("both copies of the vote"), Ok)
}

/// What the directory holds.
#[derive(Default)]
struct Survey {
    base: Index,
    base_number: u64,
    /// Oldest first.
    segments: VecDeque<Segment>,
    terms: VecDeque<(u64, u64)>,
    last_number: u64,
    /// The highest index that some entry says is committed.
    commit: u64,
    /// The highest index that some entry says is durable.
    synced: u64,
    /// Segments that were begun and came to nothing.
    unfinished: Vec<String>,
    /// Files that others have replaced.
    needless: Vec<String>,
}

impl Survey {
    fn of(disk: &dyn Disk) -> Result<Self, OpenError> {
        let mut this = Self::default();
        let (mut indexes, mut names) = (BTreeMap::new(), Vec::new());
        for file in disk.list()? {
            if let Some(number) = Index::number_of_file(&file) {
                this.last_number = this.last_number.max(number);
                // One that is not whole is needless, unless it is the base.
                match Index::decode(&read_all(disk, &file)?) {
                    Some(index) => drop(indexes.insert(number, index)),
                    None => this.needless.push(file),
                }
            } else if let Some(name) = SegmentName::of_file(&file) {
                names.push(name);
            }
        }
        names.sort_unstable_by_key(|name| name.number);
        this.last_number = this.last_number.max(names.last().map_or(0, |name| name.number));
        if let Some(floor) = indexes.iter().rev().find(|(_, index)| index.resets).map(|(number, _)| *number) {
            let replaced = indexes.range(..floor).map(|(number, _)| Index::file(*number));
            this.needless
                .extend(replaced.chain(names.extract_if(.., |name| name.number < floor).map(|name| name.to_string())));
            indexes = indexes.split_off(&floor);
        }
        let headers = this.headers(disk, names)?;
        let first = headers.first().map_or(u64::MAX, |header| header.name.number);
        let Some((number, base)) = indexes.range(..first).next_back() else {
            return damaged("the state before the first segment");
        };
        (this.base_number, this.base) = (*number, base.clone());
        this.needless.extend(indexes.range(..number).map(|(number, _)| Index::file(*number)));
        (this.commit, this.synced) = (this.base.state.tip.index, this.base.state.tip.index);
        for (at, header) in headers.iter().enumerate() {
            let until = headers.get(at + 1).map(|next| next.name.base_index - 1);
            let index = indexes.get(&header.name.number);
            this.add_segment(disk, header, until, index)?;
        }
        Ok(this)
    }

    /// Headers of the segments that count, oldest first. Each supersedes what earlier ones have from its first index on.
    fn headers(&mut self, disk: &dyn Disk, names: Vec<SegmentName>) -> Result<Vec<SegmentHeader>, OpenError> {
        let mut headers: Vec<SegmentHeader> = Vec::new();
        for name in names.into_iter().rev() {
            let file = name.to_string();
            if headers.last().is_some_and(|next| next.name.base_index <= name.base_index) {
                self.needless.push(file);
                continue;
            }
            let mut bytes = [0; HEADER_BYTES];
            disk.read(&file, 0, &mut bytes)?;
            if let Some(version) = SegmentHeader::other_version(&bytes) {
                return Err(OpenError::LaterVersion(version));
            }
            if let Some(header) = SegmentHeader::decode(&bytes).filter(|header| header.name == name) {
                headers.push(header);
                continue;
            }
            // A header is durable before the segment gets a second job, or a successor.
            let mut scan = Scan::new(disk, &file, name.salt, HEADER_BYTES as u64);
            if !headers.is_empty() || scan.proves_damage(name.base_index)? {
                return damaged(format!("header of {file}"));
            }
            self.unfinished.push(file);
        }
        headers.reverse();
        Ok(headers)
    }

    /// Takes in a segment up to the entry `until`, where the next segment takes over.
    fn add_segment(
        &mut self,
        disk: &dyn Disk,
        header: &SegmentHeader,
        until: Option<u64>,
        index: Option<&Index>,
    ) -> Result<(), OpenError> {
        let mut segment = Segment::new(header);
        let before = self.segments.back().map_or(self.base.state.tip, |last| last.last);
        if before != header.before {
            return damaged(format!("{} does not follow on entry {}", segment.file, before.index));
        }
        if let Some(index) = index {
            (segment.last, segment.end, segment.marks) = (index.state.tip, index.end, index.marks.clone());
            segment.index = Some(index.clone());
            index.terms.iter().for_each(|(first, term)| self.add_term(*first, *term));
            self.commit = self.commit.max(index.state.tip.index);
            self.synced = self.synced.max(index.state.tip.index);
        } else {
            self.go_through(disk, &mut segment, until)?;
        }
        // The next segment was begun once everything before it was durable.
        self.synced = self.synced.max(until.unwrap_or(0));
        self.segments.push_back(segment);
        Ok(())
    }

    fn go_through(&mut self, disk: &dyn Disk, segment: &mut Segment, until: Option<u64>) -> Result<(), OpenError> {
        let file = segment.file.clone();
        let mut scan = Scan::new(disk, &file, segment.name.salt, segment.end);
        while until.is_none_or(|until| segment.last.index < until) {
            let Some((head, _)) = scan.next()? else { break };
            let stamp = Stamp { kind: head.kind, events: head.events, time_ns: head.tip.time_ns };
            let follows = segment.last.after(segment.last.index + 1, head.tip.term, &stamp, head.payload_checksum);
            if follows != head.tip {
                break;
            }
            segment.add(head.tip, head.entry_bytes());
            self.add_term(head.tip.index, head.tip.term);
            self.commit = self.commit.max(head.commit);
            self.synced = self.synced.max(head.synced);
        }
        let next = segment.last.index + 1;
        scan.position = segment.end;
        let is_damaged = match until {
            Some(until) => segment.last.index < until,
            None => scan.proves_damage(next)?,
        };
        if is_damaged { damaged(format!("entry {next} in {file}")) } else { Ok(()) }
    }

    fn add_term(&mut self, first: u64, term: u64) {
        if self.terms.back().is_none_or(|(_, last)| *last != term) {
            self.terms.push_back((first, term));
        }
    }
}

impl Log {
    /// Opens a node's directory. `reader` reads the same files later, while jobs are performed on `disk`.
    pub fn open(
        disk: &mut dyn Disk,
        reader: Box<dyn Disk>,
        options: LogOptions,
        seed: u64,
    ) -> Result<(Self, u64), OpenError> {
        let (identity, mut vote) = (read_identity(disk)?, read_vote(disk)?);
        // A node never leads in a term of an earlier epoch than its cluster's.
        if vote.term < first_term(identity.epoch) {
            vote = Vote { number: vote.number + 1, term: first_term(identity.epoch), candidate: 0 };
        }
        let survey = Survey::of(disk)?;
        let last = survey.segments.back().map_or(survey.base.state.tip, |last| last.last);
        let commit = if in_place(Mend::StartKnowsCommitted) { survey.commit.min(last.index) } else { last.index };
        let mut log = Self {
            options,
            identity,
            random: Rng::with_seed(seed),
            reader,
            unreadable: RefCell::new(None),
            vote,
            start: State::default(),
            before_tail: survey.base.state.tip,
            before_tail_end: 0,
            base: survey.base.state.clone(),
            base_number: survey.base_number,
            indexed: survey.segments.iter().take_while(|segment| segment.index.is_some()).count(),
            segments: survey.segments,
            is_open: false,
            next_number: survey.last_number + 1,
            terms: survey.terms,
            tail: VecDeque::new(),
            tail_bytes: 0,
            plan: Plan::default(),
            next_job: 1,
            synced: survey.synced,
            changes: 0,
        };
        log.load_tail(commit.min(survey.synced), last.index)?;
        // Behind a later segment they would look like damage.
        survey.unfinished.into_iter().for_each(|file| log.plan.remove(file.into()));
        log.plan.sync_names();
        log.plan.write_vote(&vote);
        // The only state that this node can begin with may be in the page cache only.
        log.plan.write_file(Index::file(log.base_number).into(), survey.base.encode());
        log.plan.sync_names();
        log.write_again(survey.synced + 1, commit);
        survey.needless.into_iter().for_each(|file| log.plan.remove_afterwards(file.into()));
        log.plan.sync_names_afterwards();
        if let Some(job) = log.take_job() {
            job.perform(disk)?;
        }
        Ok((log, commit))
    }

    /// Takes the entries behind `before` into memory.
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

    /// Moves the entries from `first` on to a new segment.
    fn write_again(&mut self, first: u64, commit: u64) {
        let entries: Vec<_> =
            self.tail.iter().filter(|item| item.tip.index >= first).map(|item| item.entry.clone()).collect();
        if !entries.is_empty() && in_place(Mend::StartWritesAgain) {
            self.append(entries, commit);
        }
    }

    /// The latest state from which the entries up to now have all ids that are remembered, which is for two windows. What follows it has to be applied again.
    pub fn state_before_window(&self, commit: u64) -> State {
        let now_ns = self.tip_at(commit).map_or(0, |tip| tip.time_ns);
        let indexes = self.segments.iter().take(self.indexed).filter_map(|segment| segment.index.as_ref());
        let kept_ns = self.options.window_ns.saturating_mul(2);
        let is_old = |index: &&Index| index.state.tip.time_ns.saturating_add(kept_ns) < now_ns;
        indexes.take_while(is_old).last().map_or_else(|| self.base.clone(), |index| index.state.clone())
    }

    /// Sets the state that raft starts with.
    pub fn set_start(&mut self, state: State) {
        self.start = state;
    }
}
