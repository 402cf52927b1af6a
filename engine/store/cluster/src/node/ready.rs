//! Processes raft's `Ready` output: writes entries, sends messages and applies committed entries.

use raft::eraftpb::{Message, MessageType};
use raft::{Ready, SnapshotStatus};

use super::{IdWindow, Node, Records, Stopped, Unpersisted};
use crate::format::State;
use crate::safeguard::{Safeguard, is_enabled};
use crate::storage::from_raft;

impl<R: Records> Node<R> {
    /// Processes pending raft output. Call this after any operation that may have changed raft's state.
    pub(super) fn process(&mut self) -> Result<(), Stopped> {
        self.set_timeout();
        while self.raft.has_ready() {
            let ready = self.raft.ready();
            self.handle(ready);
            self.set_timeout();
        }
        if let Some(error) = self.log().take_unreadable() {
            return Err(error.into());
        }
        if self.job.is_none()
            && let Some(job) = self.raft.mut_store().0.take_job()
        {
            self.job = Some((job.number, 0));
            self.output.job = Some(job);
        }
        Ok(())
    }

    fn handle(&mut self, mut ready: Ready) {
        // This must happen before any entry of another term is applied.
        self.follow_role();
        let mut messages = ready.take_messages();
        let (number, mut held) = (ready.number(), ready.take_persisted_messages());
        let committed = from_raft(ready.take_committed_entries());
        let (commit, job) = (self.raft.raft.raft_log.committed, self.log().next_job());
        let log = &mut self.raft.mut_store().0;
        let mut is_written = ready.hs().is_some_and(|hard_state| log.set_vote(hard_state.term, hard_state.vote));
        if is_written {
            self.vote_job = Some(job);
        }
        let mut state = None;
        if !ready.snapshot().is_empty() {
            // `step` has already checked that the snapshot decodes.
            state = State::decode(&ready.snapshot().data);
            state.iter().for_each(|state| log.restore(state.clone()));
            is_written = true;
        }
        let entries = from_raft(ready.take_entries());
        if !entries.is_empty() {
            log.append(entries, commit);
            log.note_applied(&self.state);
            is_written = true;
        }
        self.raft.advance_append_async(ready);
        if !is_written {
            // Send heartbeat responses immediately. They acknowledge no data, and a slow disk must not make this node
            // appear dead to the leader.
            messages.extend(held.extract_if(.., |held| held.get_msg_type() == MessageType::MsgHeartbeatResponse));
        }
        if !is_enabled(Safeguard::AcksFollowSync) {
            messages.append(&mut held);
        }
        if self.vote_job.is_some() && is_enabled(Safeguard::LeadFollowsVote) {
            // A sole voter becomes the leader immediately. Hold its messages, or learners could receive entries from a
            // term that it forgets in a crash.
            held.append(&mut messages);
        }
        self.send(messages);
        self.apply(committed);
        // Output that needs no write counts as durable once all earlier output is. Job numbers start at 1.
        let after = self.unpersisted.back().map_or(0, |last| last.job);
        let job = if is_written { job } else { after };
        self.unpersisted.push_back(Unpersisted { ready: number, job, messages: held, state });
        self.release_persisted(0);
    }

    /// Releases the messages and snapshots that were waiting for `job` to complete.
    pub(super) fn release_persisted(&mut self, job: u64) {
        self.vote_job = self.vote_job.filter(|vote_job| *vote_job > job);
        let mut last = None;
        while let Some(persisted) = self.unpersisted.pop_front_if(|unpersisted| unpersisted.job <= job) {
            self.send(persisted.messages);
            last = Some(persisted.ready);
            if let Some(state) = persisted.state {
                self.raft.on_persist_ready(persisted.ready);
                self.raft.advance_apply_to(state.tip.index);
                // The entries after the snapshot refill the id table.
                self.ids = IdWindow::new(self.ids.shared.clone(), &state.tip);
                self.state = state;
            }
        }
        if let Some(ready) = last {
            self.raft.on_persist_ready(ready);
        }
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            // Raft pauses replication to a follower until the snapshot is reported as sent. A lost snapshot is detected
            // in the same way as a lost entry.
            let snapshot_to = (message.get_msg_type() == MessageType::MsgSnapshot).then_some(message.to);
            self.output.messages.push(message);
            if let Some(follower) = snapshot_to.filter(|_| is_enabled(Safeguard::SnapshotsAreReported)) {
                self.raft.report_snapshot(follower, SnapshotStatus::Finish);
            }
        }
    }
}
