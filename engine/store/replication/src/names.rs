//! Stores the positions of durable subscriptions and consumer groups on the replicated stream. The leader serves these
//! subscriptions and writes their positions to the raft log.

use std::io;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use eventstream_cluster::driver::{Proposed, Request, Status};
use eventstream_cluster::{Refused, Role};
use eventstream_subscribe::{LeaderCall, Positions, Saving, SharedPositions};

use super::link::NodeLink;

/// Timeout for loading or saving positions. A leader that has lost its quorum cannot save anything, and eventually
/// steps down.
const POSITIONS_TIMEOUT: Duration = Duration::from_millis(500);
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

impl SharedPositions for NodeLink {
    fn identity(&self) -> Option<String> {
        self.get().map(|handle| format!("{:016x}", handle.status().cluster))
    }

    fn term(&self) -> Option<u64> {
        let status = self.get()?.status();
        let leads = status.role == Role::Leader && status.failure.is_none() && status.applied.term == status.term;
        leads.then_some(status.term)
    }

    fn load(&self) -> Option<(u64, Positions)> {
        let (answer, answered) = channel();
        self.get()?.ask(Request::Kept { answer: Box::new(move |kept| drop(answer.send(kept))) }).ok()?;
        let (term, positions) = answered.recv_timeout(POSITIONS_TIMEOUT).ok()??;
        Some((term, positions.into_iter().collect()))
    }

    fn save(&self, term: u64, changed: Positions) -> io::Result<()> {
        self.begin_save(term, changed)?(POSITIONS_TIMEOUT)
    }

    fn begin_save(&self, term: u64, changed: Positions) -> io::Result<Saving> {
        let node = self.get().ok_or_else(|| failed("this node is not a member of the cluster"))?;
        let (answer, answered) = channel();
        let count = changed.len();
        for (name, position) in changed {
            let answer = answer.clone();
            let answer = Box::new(move |proposed| drop(answer.send(proposed)));
            let asked = node.ask(Request::Keep { term, name, position, answer });
            asked.map_err(|_| failed("the node is overloaded"))?;
        }
        Ok(Box::new(move |timeout| wait_for(&answered, count, timeout)))
    }

    fn call_leader(&self, request: Vec<u8>) -> Receiver<Result<Vec<u8>, String>> {
        let (respond, response) = channel();
        if let Some((node, leader)) = self.get().and_then(|node| Some((node, node.status().leader?))) {
            node.operator().call_program(leader, request, move |outcome| drop(respond.send(outcome)));
        }
        response
    }

    fn take_call(&self) -> Option<LeaderCall> {
        let call = self.get()?.operator().take_program_call()?;
        Some((call.request.to_vec(), Box::new(move |outcome| call.respond(outcome))))
    }
}

/// The error at the cluster's limit of consumers. Without the words "more names", clients of 0.5.0 would retry forever.
const TOO_MANY_NAMES: &str =
    "the cluster cannot store more names of durable subscriptions; delete unused durable subscriptions";

fn failed(why: &str) -> io::Error {
    io::Error::other(why)
}

/// Waits until `count` positions have been committed.
fn wait_for(answered: &Receiver<Proposed>, count: usize, timeout: Duration) -> io::Result<()> {
    let until = Instant::now() + timeout;
    for _ in 0..count {
        let left = until.saturating_duration_since(Instant::now());
        match answered.recv_timeout(left) {
            // `Pointless` means that the position is already in the log.
            Ok(Proposed::Replicated(_) | Proposed::Refused(Refused::Pointless(_))) => {}
            Ok(Proposed::Refused(Refused::TooLarge)) => {
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, TOO_MANY_NAMES));
            }
            Ok(Proposed::Refused(Refused::Busy)) => return Err(failed("the cluster's log is overloaded")),
            Ok(Proposed::Refused(_) | Proposed::TermLost) => return Err(failed("this node is no longer the leader")),
            Err(_) => return Err(failed("timed out waiting for a majority of the nodes")),
        }
    }
    Ok(())
}
