//! Decides when the log is upgraded from 0.6.0, and which layout assigns topics to streams.
//!
//! Each node announces the layout of its configuration. Once all members announce the same one, the leader appends it
//! as the position [`LAYOUT_KEY`]. Later leaders find it in their state, so they need not hear from a member that is
//! down.
//!
//! - **Thread**: the raft thread, once per tick.
//! - **Invariant**: the log gets runs and user tags only after all members can read them, and events go only to streams
//!   that all members serve.

use super::raft_thread::RaftThread;
use crate::Records;
use crate::format::LAYOUT_KEY;
use crate::node::{Refused, Stopped};
use crate::transport::Announcement;

/// Returns what this node announces, without regard to the others. It runs on the raft thread and must not block.
pub type OwnAnnouncement = Box<dyn Fn() -> Announcement + Send>;

/// Number of ticks for which the leader of a new cluster waits for the layout, so that no event goes to another stream.
const FIRST_LAYOUT_TICKS: u64 = 100;

/// The leader's progress with the layout.
#[derive(Default)]
pub(super) struct LayoutProposal {
    /// The term in which this node has proposed its layout.
    term: Option<u64>,
    leading_ticks: u64,
}

impl<R: Records> RaftThread<R> {
    /// Updates this node's announcement. The leader passes on whether any node has subscribers.
    pub(super) fn announce(&mut self) -> Announcement {
        let (own, peers) = ((self.announcement)(), &self.host.peers);
        let is_leader = self.node.is_leader();
        let mut heard = self.node.state().members.keys().filter(|node| is_leader || Some(**node) == self.node.leader());
        let is_followed = own.is_followed || heard.any(|node| peers.announcement(*node).is_followed);
        let sent = if is_leader { Announcement { is_followed, ..own } } else { own };
        peers.announce(sent, self.node.state().is_upgraded());
        Announcement { is_followed, ..own }
    }

    pub(super) fn agree_on_layout(&mut self, own: Announcement) -> Result<(), Stopped> {
        self.layout.leading_ticks = if self.node.is_leader() { self.layout.leading_ticks + 1 } else { 0 };
        let (state, term, peers) = (self.node.state(), self.node.term(), &self.host.peers);
        let agrees = |node: &u64| {
            *node == self.node.identity().node || peers.announcement(*node).is_upgraded && peers.has_own_layout(*node)
        };
        let is_agreed = self.node.is_leader() && own.is_upgraded && state.members.keys().all(agrees);
        // A membership change in progress may add a node of 0.6.0.
        if !is_agreed || self.layout.term == Some(term) || self.node.is_changing_members() {
            return Ok(());
        }
        match self.node.propose_position(term, LAYOUT_KEY, &peers.own_layout()) {
            Ok(_) | Err(Refused::Pointless(_)) => self.layout.term = Some(term),
            Err(Refused::Stopped(stopped)) => return Err(stopped),
            // The next tick retries.
            Err(_) => {}
        }
        Ok(())
    }

    /// Returns whether a new cluster is about to get its first layout.
    pub(super) fn awaits_first_layout(&self) -> bool {
        let (state, peers) = (self.node.state(), &self.host.peers);
        !state.is_upgraded()
            && self.node.log().tip().next_offset == 0
            && self.layout.leading_ticks < FIRST_LAYOUT_TICKS
            && !peers.own_layout().is_empty()
            && !state.members.keys().any(|node| peers.lacks_layout(*node))
    }
}
