//! Read-only accessors for a node's raft state.

use raft::StateRole;

use super::{Node, Records};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Role {
    Leader,
    /// The node is a candidate or pre-candidate in an election.
    Candidate,
    #[default]
    Follower,
    /// The node receives the log without voting, or is not a member.
    Learner,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        self.into_str()
    }
}

impl<R: Records> Node<R> {
    pub fn role(&self) -> Role {
        match self.raft.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower if self.votes(self.identity().node) => Role::Follower,
            StateRole::Follower => Role::Learner,
        }
    }

    /// Returns the index of the last entry known to be committed.
    pub fn committed(&self) -> u64 {
        self.raft.raft.raft_log.committed
    }

    /// Returns the index of the last entry that `node` has acknowledged, or `None` if this node is not the leader.
    pub fn matched(&self, node: u64) -> Option<u64> {
        self.leads().then(|| self.raft.raft.prs().get(node).map(|progress| progress.matched)).flatten()
    }
}
