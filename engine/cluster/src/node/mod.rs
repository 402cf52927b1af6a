//! One node of the cluster: raft, and what it keeps for the stream.
//!
//! - **Thread**: one, which calls the methods below. None of them blocks, except for reading entries that a follower is far behind with.
//! - **In**: the time, messages of other nodes, results of jobs, and on the leader events. **Out**: [`Output`], to be taken after each call.
//! - **Overload**: the leader refuses events while too many bytes are not committed.
//! - **Invariants**: messages that vouch for something leave after it is durable. Ids are committed only by applying entries, in order. Claims and
//!   open answers belong to one term and end with it, before anything of the next term is applied.

mod apply;
mod lead;
mod ready;
#[cfg(test)]
mod tests;
mod view;

pub use lead::{Change, Claim, Place, Refused};
pub use view::Role;

use std::collections::VecDeque;
use std::fmt;
use std::io;

use fastrand::Rng;
use raft::eraftpb::{Message, MessageType};
use raft::{Config, RawNode, StateRole};

use crate::disk::Disk;
use crate::format::{Identity, State};
use crate::ids::{CommittedIds, EventId};
use crate::log::{Job, Log, LogOptions, OpenError, Retention};
use crate::mend::{Mend, in_place};
use lead::Lead;

#[derive(Clone, Debug)]
pub struct NodeOptions {
    pub log: LogOptions,
    /// How many ids are remembered at most. Where that is less than the window has, the window shortens.
    pub ids_max: usize,
    /// Calls of [`Node::tick`] without a leader until an election. Each node waits up to twice as long, at random, so there should be about 50:
    /// with fewer, nodes often stand for election at the same time.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// Bytes of events that the leader takes before they are committed.
    pub uncommitted_bytes: usize,
    /// Entries in one message, and committed entries applied at a time. One entry may be larger.
    pub message_bytes: u64,
    /// The largest entry. Each node has to take what any leader proposes, so it is the same on all of them.
    pub entry_bytes_max: usize,
    /// Messages with entries that a follower has not answered yet.
    pub messages_in_flight: usize,
    /// Different on each start of each node.
    pub seed: u64,
}

/// What the node has to know of the records in an entry, which are otherwise bytes to it.
pub trait Records {
    /// Writes the offsets of the records, from `first` on, and the log's time.
    fn place(&self, records: &mut [u8], first: u64, time_ns: u64);
    /// Calls `each` with the id of each event that has one, in order.
    fn for_each_id(&self, records: &[u8], each: &mut dyn FnMut(&EventId));
}

#[derive(Debug, Default)]
pub struct Output {
    /// In the order in which they are to be sent.
    pub messages: Vec<Message>,
    /// To be performed on another thread. [`Node::job_done`] takes the result; there is no second job before.
    pub job: Option<Job>,
    /// Entries that this leader proposed and that are committed: their events can be answered as replicated.
    pub settled: Vec<Place>,
    /// The node is not the leader of this term any more. Whatever was claimed or proposed in it and is not settled, here or before, has to be
    /// sent again.
    pub lost_term: Option<u64>,
}

/// Why a node cannot go on. It has to be dropped; opening its directory again tells whether it can come back.
#[derive(Debug)]
pub enum Stopped {
    Disk(io::Error),
    /// Committed entries cannot be read back.
    Damaged(String),
}

impl fmt::Display for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(error) => write!(f, "the replicated log cannot be written: {error}"),
            Self::Damaged(what) => f.write_str(what),
        }
    }
}

impl std::error::Error for Stopped {}

impl From<OpenError> for Stopped {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Io(error) => Self::Disk(error),
            error => Self::Damaged(error.to_string()),
        }
    }
}

/// What raft handed out and what is not durable yet.
struct Unpersisted {
    /// Raft's number of it.
    ready: u64,
    /// The job after which it is durable.
    job: u64,
    /// They say that it is durable, so they wait for that.
    messages: Vec<Message>,
    /// A state that the leader sent, which takes the place of this node's own.
    state: Option<State>,
}

pub struct Node<R> {
    raft: RawNode<Log>,
    records: R,
    options: NodeOptions,
    random: Rng,
    /// By the clock of this node, which has nothing to do with that of any other.
    now_ns: u64,
    /// The term and role for which the election timeout was drawn.
    timeout_for: (u64, StateRole),
    timeout_ticks: usize,
    /// After the last applied entry.
    state: State,
    /// The time of the last applied entry, and this node's clock at the first tick that saw it.
    applied_at: (u64, Option<u64>),
    ids: CommittedIds,
    lead: Lead,
    unpersisted: VecDeque<Unpersisted>,
    /// The job after which the latest vote is durable, until then.
    vote_job: Option<u64>,
    /// The job that is being performed, and for how many ticks.
    job: Option<(u64, usize)>,
    output: Output,
}

impl<R: Records> Node<R> {
    /// Opens the node's directory. `reader` reads the same files as `disk`, which is used for nothing but the start.
    pub fn open(
        disk: &mut dyn Disk,
        reader: Box<dyn Disk>,
        records: R,
        options: NodeOptions,
    ) -> Result<Self, OpenError> {
        let (mut log, commit) = Log::open(disk, reader, options.log.clone(), options.seed)?;
        let mut state = log.state_before_window(commit);
        let mut ids = CommittedIds::new(options.log.window_ns, options.ids_max, &state.tip);
        let first = state.tip.index + 1;
        let mut states = Vec::new();
        let replayed = log.walk(first, commit, |head, payload, _| {
            state.apply(head.kind, payload);
            state.tip = head.tip;
            if head.events > 0 {
                records.for_each_id(payload, &mut |id| ids.insert(*id, head.tip.time_ns));
            }
            // The log takes note of them below: it cannot while it is read.
            states.extend(log.ends_segment(head.tip.index).then(|| state.clone()));
            true
        });
        replayed?;
        states.iter().for_each(|state| log.note_applied(state));
        log.set_start(state.clone());
        let (id, random) = (log.identity().node, Rng::with_seed(options.seed ^ 0x5eed));
        let raft = RawNode::new(&config(id, commit, &options), log, &slog::Logger::root(slog::Discard, slog::o!()))
            .map_err(|error| OpenError::Damaged(error.to_string()))?;
        let mut this = Self {
            raft,
            records,
            options,
            random,
            now_ns: 0,
            timeout_for: (u64::MAX, StateRole::Follower),
            timeout_ticks: 0,
            state,
            applied_at: (0, None),
            ids,
            lead: Lead::default(),
            unpersisted: VecDeque::new(),
            vote_job: None,
            job: None,
            output: Output::default(),
        };
        this.set_timeout();
        Ok(this)
    }

    pub fn identity(&self) -> &Identity {
        self.raft.store().identity()
    }

    /// Members, positions, and where the log stands, after the last applied entry. Readers see what is before its offset.
    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn log(&self) -> &Log {
        self.raft.store()
    }

    pub fn term(&self) -> u64 {
        self.raft.raft.term
    }

    /// Whether this node leads, and would still know it after a power cut.
    pub fn is_leader(&self) -> bool {
        self.leads() && (self.vote_job.is_none() || !in_place(Mend::LeadFollowsVote))
    }

    fn leads(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    /// The leader as far as this node knows.
    pub fn leader(&self) -> Option<u64> {
        Some(self.raft.raft.leader_id).filter(|leader| *leader != raft::INVALID_ID)
    }

    /// Takes what has to be done since the last call.
    pub fn take_output(&mut self) -> Output {
        std::mem::take(&mut self.output)
    }

    /// Time has passed. `now_ns` is that of a clock that never goes back while the node runs.
    pub fn tick(&mut self, now_ns: u64) -> Result<(), Stopped> {
        self.set_time(now_ns);
        // Raft panics where a node wins an election while a part of its log is not durable. Such a node could not send its vote requests anyway.
        let would_stand = self.raft.raft.election_elapsed + 1 >= self.timeout_ticks;
        if would_stand && self.abstains() {
            // It still has to forget a leader that has gone silent.
            self.step_down();
        } else if (self.leads() || self.unpersisted.is_empty() || !would_stand) && self.raft.tick() && !self.leads() {
            self.timeout_for.0 = u64::MAX;
        }
        if let Some((_, ticks)) = &mut self.job {
            *ticks += 1;
            let ticks = *ticks;
            self.watch_disk(ticks);
        }
        self.apply_retention();
        self.process()
    }

    /// Takes effect at the next tick.
    pub fn set_retention(&mut self, retention: Retention) {
        self.raft.mut_store().set_retention(retention);
    }

    /// The log's time advances only with entries, but segments also age while there are none.
    fn apply_retention(&mut self) {
        let time_ns = self.state.tip.time_ns;
        if self.applied_at.0 != time_ns {
            self.applied_at = (time_ns, None);
        }
        let idle_ns = self.now_ns - *self.applied_at.1.get_or_insert(self.now_ns);
        self.raft.mut_store().delete_old(time_ns.saturating_add(idle_ns));
    }

    /// A node that has lost entries could elect a leader that lacks them, so it neither votes nor stands for election.
    fn abstains(&self) -> bool {
        self.log().is_catching_up() && in_place(Mend::LostTailForbidsVoting)
    }

    /// A message of another node has arrived. The caller has checked that its sender belongs to this cluster.
    pub fn step(&mut self, mut message: Message) -> Result<(), Stopped> {
        match message.get_msg_type() {
            // Only a leader proposes, by itself: a claim is good for its own term, and a follower's raft would forward the event without one.
            MessageType::MsgPropose | MessageType::MsgTransferLeader | MessageType::MsgReadIndex => return Ok(()),
            MessageType::MsgSnapshot if State::decode(&message.get_snapshot().data).is_none() => return Ok(()),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote | MessageType::MsgTimeoutNow
                if self.abstains() =>
            {
                return Ok(());
            }
            // See `tick`. The leader that wants to hand over tries again or goes on.
            MessageType::MsgTimeoutNow if !self.unpersisted.is_empty() => return Ok(()),
            // Raft drops the refusal of a node that is a term behind, and with it the news of what is committed. That may be the removal of just
            // that node, after which this one needs its vote no more.
            MessageType::MsgRequestPreVoteResponse if message.reject && in_place(Mend::RefusalsAreHeard) => {
                message.term = message.term.max(self.term());
            }
            // The leader never tells a node of a later entry than the node has vouched for. Raft would panic.
            MessageType::MsgHeartbeat if message.term >= self.term() && message.commit > self.last_index() => {
                // This leader counts on the lost entries, and would never send them again. A higher term makes it step down, and the
                // next leader finds out what each node has.
                self.raft.mut_store().note_loss(message.term);
                self.raft.raft.become_follower(message.term + 1, raft::INVALID_ID);
            }
            _ => {}
        }
        // An error here means that the message is of no use, as one of a node that has been removed.
        let _ = self.raft.step(message);
        self.process()
    }

    /// Messages to a node were lost, or there is no way to it. The leader then sends carefully until it hears from the node.
    pub fn note_unreachable(&mut self, node: u64) -> Result<(), Stopped> {
        self.raft.report_unreachable(node);
        self.process()
    }

    /// Lets another node lead, if this one does and there is one that can.
    pub fn hand_over(&mut self) -> Result<(), Stopped> {
        if self.leads() {
            self.choose_successor();
        }
        self.process()
    }

    /// Lets this node lead, which has to have a vote.
    pub fn hand_over_to(&mut self, node: u64) -> Result<(), Refused> {
        if !self.leads() {
            return Err(Refused::NotLeading);
        }
        if !self.votes(node) {
            return Err(Refused::Pointless("the node has no vote"));
        }
        self.raft.transfer_leader(node);
        self.process().map_err(Refused::Stopped)
    }

    /// A job has ended. After an error the node has to be dropped.
    pub fn job_done(&mut self, number: u64, result: io::Result<()>) -> Result<(), Stopped> {
        result.map_err(Stopped::Disk)?;
        self.job = None;
        self.release_persisted(number);
        self.process()
    }

    fn last_index(&self) -> u64 {
        self.raft.raft.raft_log.last_index()
    }

    /// A leader whose disk hangs answers no event, and its followers do not notice: they commit without it. So another node has to lead.
    fn watch_disk(&mut self, ticks: usize) {
        if !self.leads() || !in_place(Mend::HangingLeaderHandsOver) {
            return;
        }
        if ticks == self.options.election_ticks {
            self.choose_successor();
        } else if ticks >= 2 * self.options.election_ticks {
            self.step_down();
        }
    }

    fn choose_successor(&mut self) {
        let progress = self.raft.raft.prs().iter().filter(|(id, _)| self.votes(**id) && **id != self.identity().node);
        let successor = progress.max_by_key(|(id, progress)| (progress.recent_active, progress.matched, **id));
        if let Some(successor) = successor.map(|(id, _)| *id) {
            self.raft.transfer_leader(successor);
        }
    }

    fn votes(&self, id: u64) -> bool {
        self.state.members.get(&id).is_some_and(|member| member.votes)
    }

    fn step_down(&mut self) {
        let term = self.term();
        self.raft.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Raft draws election timeouts from a random source of the thread, after which no seed would replay. So each is replaced at once.
    fn set_timeout(&mut self) {
        let current = (self.term(), self.raft.raft.state);
        if self.timeout_for != current {
            self.timeout_for = current;
            let ticks = self.options.election_ticks;
            self.timeout_ticks = ticks + self.random.usize(..ticks);
        }
        self.raft.raft.set_randomized_election_timeout(self.timeout_ticks);
    }
}

fn config(id: u64, applied: u64, options: &NodeOptions) -> Config {
    Config {
        id,
        election_tick: options.election_ticks,
        heartbeat_tick: options.heartbeat_ticks,
        applied,
        max_size_per_msg: options.message_bytes,
        max_committed_size_per_ready: options.message_bytes,
        max_inflight_msgs: options.messages_in_flight,
        // A node that was cut off neither disturbs the others on its return, nor leads for longer than it reaches a majority.
        check_quorum: true,
        pre_vote: true,
        // Raft's own bound counts what it is handed back, and drops proposals for good where the two differ: see `Lead`.
        max_uncommitted_size: raft::NO_LIMIT,
        ..Config::default()
    }
}
