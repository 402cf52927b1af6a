//! Decides from when on the log's records have user tags, which a node of 0.6.0 cannot read.
//!
//! Each node announces its [`UserSupport`]. Once all members can read tags and one of them has users, the leader
//! appends the position [`USER_TAGS_KEY`]. Later leaders find it in their state, so they need not hear from a member
//! that is down.
//!
//! - **Thread**: the raft thread, once per tick.
//! - **Invariant**: no record has a tag before that position has been committed.

use super::raft_thread::RaftThread;
use crate::Records;
use crate::format::USER_TAGS_KEY;
use crate::node::{Refused, Stopped};
use crate::transport::UserSupport;

/// Returns this node's current level. It runs on the raft thread and must not block.
pub type OwnUserSupport = Box<dyn Fn() -> UserSupport + Send>;

impl<R: Records> RaftThread<R> {
    pub(super) fn agree_on_user_tags(&mut self) -> Result<(), Stopped> {
        let own = (self.user_support)();
        let state = self.node.state();
        self.host.peers.set_user_support(own, state.stores_users());
        let term = self.node.term();
        if state.stores_users() || !self.node.is_leader() || self.user_tags_term == Some(term) {
            return Ok(());
        }
        let own_id = self.node.identity().node;
        let level_of = |node: &u64| if *node == own_id { own } else { self.host.peers.user_support(*node) };
        let levels = || state.members.keys().map(level_of);
        let is_agreed = levels().min() != Some(UserSupport::Missing) && levels().max() == Some(UserSupport::Wanted);
        // A membership change in progress may add a node of 0.6.0.
        if !is_agreed || self.node.is_changing_members() {
            return Ok(());
        }
        match self.node.propose_position(term, USER_TAGS_KEY, &[1]) {
            Ok(_) => self.user_tags_term = Some(term),
            Err(Refused::Stopped(stopped)) => return Err(stopped),
            // The next tick retries.
            Err(_) => {}
        }
        Ok(())
    }
}
