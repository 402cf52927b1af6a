//! Where durable subscriptions and groups of the replicated stream are: the leader serves them, and logs their positions.

use std::io;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use eventstream_cluster::driver::{Proposed, Request, Status};
use eventstream_cluster::{Refused, Role};

use super::link::NodeLink;
use crate::subscribe::{LeaderCall, Positions, Saving, SharedPositions};

/// A leader without a majority stops leading sooner or later. Until then nothing can be kept.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long a leader may take to commit the first entry of its term, and the interval between looks.
const FIRST_COMMIT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(5);

impl NodeLink {
    /// Waits while this node has just been elected, and does not know yet what the leaders before it have kept.
    pub fn wait_for_names(&self) -> Result<(), String> {
        let until = Instant::now() + FIRST_COMMIT;
        let is_new = |status: &Status| status.role == Role::Leader && status.applied.term != status.term;
        while self.get().is_some_and(|node| is_new(&node.status())) {
            if Instant::now() >= until {
                return Err(
                    "this node has been elected, and no majority has confirmed its log yet; try again".to_owned()
                );
            }
            std::thread::sleep(PAUSE);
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
        let kept = answered.recv_timeout(PATIENCE).ok()??;
        Some((kept.term, kept.positions.into_iter().collect()))
    }

    fn save(&self, term: u64, changed: Positions) -> io::Result<()> {
        self.begin_save(term, changed)?(PATIENCE)
    }

    fn begin_save(&self, term: u64, changed: Positions) -> io::Result<Saving> {
        let node = self.get().ok_or_else(|| failed("this node is no member"))?;
        let (answer, answered) = channel();
        let count = changed.len();
        for (name, position) in changed {
            let answer = answer.clone();
            let answer = Box::new(move |proposed| drop(answer.send(proposed)));
            let asked = node.ask(Request::Keep { term, name, position, answer });
            asked.map_err(|_| failed("the node has too much to do"))?;
        }
        Ok(Box::new(move |patience| wait_for(&answered, count, patience)))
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

fn failed(why: &str) -> io::Error {
    io::Error::other(why)
}

/// Waits until `count` positions are logged.
fn wait_for(answered: &Receiver<Proposed>, count: usize, patience: Duration) -> io::Result<()> {
    let until = Instant::now() + patience;
    for _ in 0..count {
        let left = until.saturating_duration_since(Instant::now());
        match answered.recv_timeout(left) {
            // It is logged already.
            Ok(Proposed::Replicated(_) | Proposed::Refused(Refused::Pointless(_))) => {}
            Ok(Proposed::Refused(Refused::TooLarge)) => {
                let message = "there are more names than the cluster keeps; delete unused ones";
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
            }
            Ok(Proposed::Refused(Refused::Busy)) => return Err(failed("the cluster has too much to log")),
            Ok(Proposed::Refused(_) | Proposed::TermLost) => return Err(failed("this node has stopped leading")),
            Err(_) => return Err(failed("no majority answers")),
        }
    }
    Ok(())
}
