//! A cluster node: the raft state machine and the stream state built on it.
//!
//! - **Thread**: a single thread calls all methods. None of them block, except to read entries for a follower that is
//!   far behind.
//! - **In**: the time, peer messages, job results and, on the leader, events.
//! - **Out**: [`Output`], which must be taken after each call.
//! - **Overload**: the leader rejects events while too many bytes are uncommitted.
//! - **Invariants**: a message that acknowledges data is sent only after that data is durable. Ids are recorded as
//!   committed only by applying entries in order. Claims and pending proposals belong to one term, and are dropped
//!   before any entry of the next term is applied.

mod apply;
mod committed;
mod feed;
mod gaps;
mod lead;
mod ready;
mod replay;
#[cfg(test)]
mod tests;
mod view;

pub use committed::{Age, CommittedIds};
pub use gaps::AgreedGaps;
pub(crate) use lead::conf_change;
pub use lead::{Change, Claim, Events, Place, Refused};
pub use view::Role;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use fastrand::Rng;
use raft::eraftpb::{Message, MessageType};
use raft::{Config, RawNode, StateRole};

use crate::Directory;
use crate::Records;
use crate::format::{Identity, State};
use crate::log::{Job, Log, LogOptions, OpenError};
use crate::safeguard::{Safeguard, is_enabled};
use crate::storage::RaftLog;
use committed::IdWindow;
use lead::Lead;

#[derive(Clone, Debug)]
pub struct NodeOptions {
    pub log: LogOptions,
    /// Number of [`Node::tick`] calls without a leader before an election starts. Each node randomly waits up to twice
    /// this long. Use about 50: with fewer ticks, nodes often start elections simultaneously.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// Maximum bytes of uncommitted events on the leader.
    pub uncommitted_bytes: usize,
    /// Maximum bytes of entries per message, and per batch of applied entries. A single entry may exceed this.
    pub message_bytes: u64,
    /// Maximum size of an entry with plain records. Nodes of 0.6.0 accept no larger one.
    pub entry_bytes_max: usize,
    /// Maximum number of unacknowledged append messages per follower.
    pub messages_in_flight: usize,
    /// Random seed. It must differ between nodes and between restarts.
    pub seed: u64,
}

#[derive(Debug, Default)]
pub struct Output {
    /// Messages to send, in order.
    pub messages: Vec<Message>,
    /// A job to run on another thread. No further job is issued until its result is passed to [`Node::job_done`].
    pub job: Option<Job>,
    /// Committed entries that this leader proposed. Their events can be acknowledged as replicated.
    pub settled: Vec<Place>,
    /// The term in which this node lost leadership, if it did. Events claimed or proposed in that term must be resent,
    /// unless this or an earlier output listed them in `settled`.
    pub lost_term: Option<u64>,
}

/// A fatal node error. The node must be dropped, and may recover when its directory is reopened.
#[derive(Debug, thiserror::Error)]
pub enum Stopped {
    #[error("the replicated log cannot be written: {0}")]
    Disk(io::Error),
    /// Committed entries are corrupt and cannot be read.
    #[error("{0}")]
    Corrupt(String),
}

impl From<OpenError> for Stopped {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Io(error) => Self::Disk(error),
            error => Self::Corrupt(error.to_string()),
        }
    }
}

/// Output from raft that is not yet durable.
struct Unpersisted {
    /// The number of raft's `Ready`.
    ready: u64,
    /// The job that makes this output durable.
    job: u64,
    /// Acknowledgement messages that must not be sent until the data is durable.
    messages: Vec<Message>,
    /// A snapshot from the leader that replaces this node's state.
    state: Option<State>,
}

pub struct Node<R> {
    raft: RawNode<RaftLog>,
    records: R,
    options: NodeOptions,
    random: Rng,
    /// Current time on this node's clock, which is unrelated to the clocks of other nodes.
    now_ns: u64,
    /// The term and role for which the election timeout was chosen.
    timeout_for: (u64, StateRole),
    timeout_ticks: usize,
    /// The state after the last applied entry.
    state: State,
    /// The log time of the last applied entry, paired with this node's clock reading at the following tick.
    applied_at: (u64, Option<u64>),
    ids: IdWindow,
    /// The log time of the last review of gaps.
    reviewed_ns: u64,
    lead: Lead,
    fed: Option<feed::Fed>,
    unpersisted: VecDeque<Unpersisted>,
    /// The job that makes the latest vote durable, or `None` once it is durable.
    vote_job: Option<u64>,
    /// The number of the running job, and how many ticks it has been running.
    job: Option<(u64, usize)>,
    output: Output,
}

impl<R: Records> Node<R> {
    /// Opens the node's directory. `disk` is used only during this call. `ids` must have the log's window.
    pub fn open(
        disk: &mut Directory,
        records: R,
        ids: Arc<CommittedIds>,
        options: NodeOptions,
    ) -> Result<Self, OpenError> {
        let (mut log, commit) = Log::open(disk, options.log.clone(), options.seed)?;
        let (state, ids) = replay::replay(&mut log, commit, &records, ids)?;
        let (id, random) = (log.identity().node, Rng::with_seed(options.seed ^ 0x5eed));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config(id, commit, &options), RaftLog(log, state.clone()), &logger)
            .map_err(|error| OpenError::Corrupt(error.to_string()))?;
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
            reviewed_ns: 0,
            lead: Lead::default(),
            fed: None,
            unpersisted: VecDeque::new(),
            vote_job: None,
            job: None,
            output: Output::default(),
        };
        this.set_timeout();
        Ok(this)
    }

    pub fn identity(&self) -> &Identity {
        self.log().identity()
    }

    /// Returns the members, positions and tip after the last applied entry.
    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn log(&self) -> &Log {
        &self.raft.store().0
    }

    /// Returns the log, for changes that raft need not know of. Their writes become part of the next job.
    pub(crate) fn log_mut(&mut self) -> &mut Log {
        &mut self.raft.mut_store().0
    }

    pub fn term(&self) -> u64 {
        self.raft.raft.term
    }

    /// Returns whether this node is the leader and its vote is durable.
    pub fn is_leader(&self) -> bool {
        self.leads() && (self.vote_job.is_none() || !is_enabled(Safeguard::LeadFollowsVote))
    }

    fn leads(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    /// Returns the id of the current leader, if known.
    pub fn leader(&self) -> Option<u64> {
        Some(self.raft.raft.leader_id).filter(|leader| *leader != raft::INVALID_ID)
    }

    /// Takes the output produced since the last call.
    pub fn take_output(&mut self) -> Output {
        std::mem::take(&mut self.output)
    }

    /// Advances the node by one tick. `now_ns` must come from a clock that is monotonic while the node runs.
    pub fn tick(&mut self, now_ns: u64) -> Result<(), Stopped> {
        self.set_time(now_ns);
        // Raft panics if a node wins an election while part of its log is not durable. Such a node could not send vote
        // requests anyway.
        let would_stand = self.raft.raft.election_elapsed + 1 >= self.timeout_ticks;
        if would_stand && self.abstains() {
            // The node must still forget a leader that has stopped responding.
            self.step_down();
        } else if (self.leads() || self.unpersisted.is_empty() || !would_stand) && self.raft.tick() && !self.leads() {
            self.timeout_for.0 = u64::MAX;
        }
        if let Some((_, ticks)) = &mut self.job {
            *ticks += 1;
            let ticks = *ticks;
            self.watch_disk(ticks);
        }
        let log_time_ns = if self.leads() { self.lead.log_time_ns(self.now_ns) } else { self.state.tip.time_ns };
        self.ids.tick(log_time_ns);
        self.review_gaps(log_time_ns);
        self.propose_timestamp();
        self.apply_retention();
        self.process()
    }

    /// Applies retention. Log time advances only with new entries, so idle time is added to let segments age.
    fn apply_retention(&mut self) {
        let time_ns = self.state.tip.time_ns;
        if self.applied_at.0 != time_ns {
            self.applied_at = (time_ns, None);
        }
        let idle_ns = self.now_ns - *self.applied_at.1.get_or_insert(self.now_ns);
        self.raft.mut_store().0.delete_old(time_ns.saturating_add(idle_ns));
    }

    /// Returns whether the node must neither vote nor campaign. A node that has lost entries could otherwise help elect
    /// a leader that is missing those entries.
    fn abstains(&self) -> bool {
        self.log().is_catching_up() && is_enabled(Safeguard::LostTailForbidsVoting)
    }

    /// Processes a message from another node. The caller must have checked that the sender belongs to this cluster.
    pub fn step(&mut self, mut message: Message) -> Result<(), Stopped> {
        match message.get_msg_type() {
            // Only the leader proposes entries. A claim is valid only in its own term, and a proposal forwarded by a
            // follower carries no term.
            MessageType::MsgPropose | MessageType::MsgTransferLeader | MessageType::MsgReadIndex => return Ok(()),
            MessageType::MsgSnapshot if State::decode(&message.get_snapshot().data).is_none() => return Ok(()),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote | MessageType::MsgTimeoutNow
                if self.abstains() =>
            {
                return Ok(());
            }
            // See `tick`. The leader retries the transfer or remains the leader.
            MessageType::MsgTimeoutNow if !self.unpersisted.is_empty() => return Ok(()),
            // Raft ignores a rejection from a node in an earlier term, including its commit index. That index may cover
            // the removal of the rejecting node, in which case its vote is no longer needed.
            MessageType::MsgRequestPreVoteResponse
                if message.reject && is_enabled(Safeguard::RejectionsCarryCommit) =>
            {
                message.term = message.term.max(self.term());
            }
            // A leader never sends a commit index beyond what the follower has acknowledged, so this node has lost
            // entries. Raft would panic on this message.
            MessageType::MsgHeartbeat if message.term >= self.term() && message.commit > self.last_index() => {
                // This leader assumes that the node has the lost entries and would never resend them. A higher term
                // makes it step down, and the next leader probes each node's log again.
                self.raft.mut_store().0.note_loss(message.term);
                self.raft.raft.become_follower(message.term + 1, raft::INVALID_ID);
            }
            _ => {}
        }
        // An error only means that the message is irrelevant, for example because its sender has been removed.
        let _ = self.raft.step(message);
        self.process()
    }

    /// Reports that messages to `node` were lost or that it is unreachable. The leader then sends only probes until the
    /// node responds.
    pub(crate) fn note_unreachable(&mut self, node: u64) -> Result<(), Stopped> {
        self.raft.report_unreachable(node);
        self.process()
    }

    /// Starts a leadership transfer, if this node is the leader and another voter exists.
    pub fn hand_over(&mut self) -> Result<(), Stopped> {
        if self.leads() {
            self.choose_successor();
        }
        self.process()
    }

    /// Returns whether a stopping node still leads, and has a write to finish or another voter to hand over to.
    pub(crate) fn must_finish_leading(&self) -> bool {
        let is_successor = |id: &u64| self.votes(*id) && *id != self.identity().node;
        self.role() == Role::Leader && (self.job.is_some() || self.state.members.keys().any(is_successor))
    }

    /// Starts a leadership transfer to `node`, which must be a voter.
    pub(crate) fn hand_over_to(&mut self, node: u64) -> Result<(), Refused> {
        if !self.leads() {
            return Err(Refused::NotLeading);
        }
        if !self.votes(node) {
            return Err(Refused::Pointless("the node is not a voter"));
        }
        self.raft.transfer_leader(node);
        self.process().map_err(Refused::Stopped)
    }

    /// Reports that a job has completed. After an error, the node must be dropped.
    pub fn job_done(&mut self, number: u64, result: io::Result<()>) -> Result<(), Stopped> {
        result.map_err(Stopped::Disk)?;
        self.job = None;
        self.release_persisted(number);
        self.process()
    }

    fn last_index(&self) -> u64 {
        self.raft.raft.raft_log.last_index()
    }

    /// Gives up leadership if the disk hangs. A leader with a hung disk cannot acknowledge events. Its followers can
    /// still commit entries, so they would never start an election on their own.
    fn watch_disk(&mut self, ticks: usize) {
        if !self.leads() || !is_enabled(Safeguard::HangingLeaderHandsOver) {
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

    /// Overrides raft's election timeout with a seeded one. Raft uses a thread-local random generator, which would make
    /// runs irreproducible.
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
        // A partitioned node must not disrupt the cluster when it returns, or remain the leader without a quorum.
        check_quorum: true,
        pre_vote: true,
        // Raft's own limit can drift from the real count, after which it drops proposals permanently. `Lead` enforces
        // the limit instead.
        max_uncommitted_size: raft::NO_LIMIT,
        ..Config::default()
    }
}
