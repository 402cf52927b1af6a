//! Handles operator requests on the raft thread.

use tokio::sync::oneshot;
use tonic::Status;

use super::raft_thread::RaftThread;
use super::{Answer, Proposed, RECOVERING_ROLE};
use crate::Records;
use crate::node::{Change, Refused, Stopped};
use crate::transport::Operated;
use crate::transport::wire::operation::What;
use crate::transport::wire::{Newcomer, NodeState};

impl<R: Records> RaftThread<R> {
    pub(super) fn operate(&mut self, what: Option<What>, answer: oneshot::Sender<Operated>) -> Result<(), Stopped> {
        let state = self.state();
        let change = match what {
            // The transport routes reads and application requests to other threads.
            None | Some(What::Read(_) | What::ReadStream(_) | What::ProgramRequest(_) | What::ProgramNote(_)) => {
                return done(answer, Ok(state));
            }
            Some(What::TransferLead(node)) => {
                let handed = match node {
                    0 if !self.node.is_leader() => Err(Refused::NotLeading),
                    0 => self.node.hand_over().map_err(Refused::Stopped),
                    node => self.node.hand_over_to(node),
                };
                return match handed {
                    Err(Refused::Stopped(stopped)) => Err(stopped),
                    handed => done(answer, handed.map(|()| state).map_err(refusal)),
                };
            }
            Some(What::Probe(_)) => None,
            Some(What::Add(Newcomer { node, address, directory })) => {
                Some(Change::AddLearner { node, address, directory })
            }
            Some(What::Promote(node)) => Some(Change::Promote { node }),
            Some(What::Remove(node)) => Some(Change::Remove { node }),
        };
        let proposed = match change {
            Some(change) => self.node.propose_change(&change),
            None => self.node.propose_probe(),
        };
        let answer: Answer<Proposed> = Box::new(move |proposed| {
            let outcome = match proposed {
                Proposed::Replicated(_) => Ok(state),
                Proposed::Refused(refused) => Err(refusal(refused)),
                Proposed::TermLost => Err(Status::unavailable("the leader has changed")),
            };
            let _ = done(answer, outcome);
        });
        self.answer_later(proposed, answer)
    }

    fn state(&self) -> NodeState {
        let (node, applied) = (&self.node, self.node.state().tip);
        NodeState {
            role: if node.log().is_catching_up() { RECOVERING_ROLE } else { node.role().as_str() }.into(),
            term: node.term(),
            last: node.log().tip().index,
            committed: node.committed(),
            applied: applied.index,
            next_offset: applied.next_offset,
            write_p99_us: self.disk.times.p99_us(),
            first: node.log().first(),
            is_filling_streams: !node.has_all_events(),
            ..NodeState::default()
        }
    }
}

fn done(answer: oneshot::Sender<Operated>, outcome: Operated) -> Result<(), Stopped> {
    // The operator's request may have timed out.
    let _ = answer.send(outcome);
    Ok(())
}

fn refusal(refused: Refused) -> Status {
    match refused {
        Refused::NotLeading => Status::unavailable("the node is not the leader, or has only just been elected"),
        Refused::Busy => Status::unavailable("the leader is overloaded or is transferring leadership"),
        Refused::ChangeUnderWay => Status::unavailable("an earlier membership change is still in progress"),
        Refused::TooLarge => Status::failed_precondition("the entry is too large"),
        Refused::Pointless(why) => Status::failed_precondition(why),
        Refused::Stopped(stopped) => Status::unavailable(stopped.to_string()),
    }
}
