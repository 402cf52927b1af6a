//! Connects the delivery agent to the cluster, whose leader keeps the positions of durable subscriptions and consumer
//! groups in the raft log. No call waits; the raft thread and the transport complete them.

use std::time::{Duration, Instant};

use eventstream_cluster::driver::{Proposed, Request, Status};
use eventstream_cluster::{Refused, Role};
use eventstream_subscribe::{ClusterLink, Done, Entries};

use super::link::NodeLink;

/// How long to wait for a new leader to commit the first entry of its term.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl NodeLink {
    /// Blocks while this node is a newly elected leader that has not yet applied the positions saved by earlier
    /// leaders.
    pub fn wait_for_names(&self) -> Result<(), String> {
        let until = Instant::now() + FIRST_COMMIT_TIMEOUT;
        let is_new = |status: &Status| status.role == Role::Leader && status.applied.term != status.term;
        while self.get().is_some_and(|node| is_new(&node.status())) {
            if Instant::now() >= until {
                return Err(
                    "this node was just elected leader, and a majority has not confirmed its log yet; try again"
                        .to_owned(),
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

impl ClusterLink for NodeLink {
    fn log_id(&self) -> Option<u64> {
        self.get().map(|handle| handle.status().cluster)
    }

    fn end_at_startup(&self, key: &str) -> u64 {
        self.first_offset_of_run(key)
    }

    fn is_moving_topics(&self) -> bool {
        self.has_other_layout()
    }

    fn term(&self) -> Option<u64> {
        let status = self.get()?.status();
        let leads = status.role == Role::Leader && status.failure.is_none() && status.applied.term == status.term;
        leads.then_some(status.term)
    }

    fn load(&self, done: Done<(u64, Entries)>) {
        let Some(node) = self.get() else { return };
        let _ = node.ask(Request::Kept {
            answer: Box::new(move |kept| {
                let kept = kept.map(|(term, entries)| (term, entries.into_iter().collect()));
                done(kept.ok_or_else(|| NOT_LEADING.to_owned()));
            }),
        });
    }

    fn save(&self, term: u64, entries: Entries, done: Done<()>) {
        let Some(node) = self.get() else { return };
        let answer = Box::new(move |proposed| {
            done(match proposed {
                // `Pointless` means that the entries are already in the log.
                Proposed::Replicated(_) | Proposed::Refused(Refused::Pointless(_)) => Ok(()),
                Proposed::Refused(Refused::TooLarge) => Err("the cluster's log has no space for them".to_owned()),
                Proposed::Refused(Refused::Busy) => Err("the cluster's log is overloaded".to_owned()),
                Proposed::Refused(_) | Proposed::TermLost => Err(NOT_LEADING.to_owned()),
            });
        });
        let _ = node.ask(Request::Keep { term, entries, answer });
    }

    fn call_leader(&self, request: Vec<u8>, done: Done<Vec<u8>>) {
        match self.get().and_then(|node| Some((node, node.status().leader?))) {
            Some((node, leader)) => node.operator().call_program(leader, request, done),
            None => done(Err("there is no leader".to_owned())),
        }
    }

    fn take_call(&self) -> Option<(Vec<u8>, Done<Vec<u8>>)> {
        let call = self.get()?.operator().take_program_call()?;
        Some((call.request.to_vec(), Box::new(move |outcome| call.respond(outcome))))
    }
}

const NOT_LEADING: &str = "this node is no longer the leader";
