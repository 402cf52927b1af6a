//! Tracks the events of one forwarded batch at the leader, from their claims to their outcomes. The engine and the simulator share it.
//!
//! - **Invariant**: a batch has one term. All its claims are of that term, and all its events are proposed in it, with or without an id.

use crate::mend::{Mend, in_place};
use crate::node::Claim;

/// The progress of one event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Waits for the response to its claim, or to claim again.
    Unclaimed,
    /// Ready to be handled and proposed.
    Admitted,
    AtWorker,
    Ended,
}

/// What the caller has to do after a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing: the event is admitted, or has to be claimed again.
    Continue,
    /// Acknowledge the event as a duplicate.
    Duplicate,
    /// Tell the event's node that it cannot be checked for duplicates any more.
    Expired,
    /// Return the batch to its node, and release this event's claim in the given term, if there is one.
    Return { release: Option<u64> },
}

#[derive(Clone, Debug)]
pub struct BatchProgress {
    stages: Vec<Stage>,
    term: u64,
    has_claims: bool,
}

impl BatchProgress {
    /// `term` is the node's term as last published. Events without an id need no claim.
    pub fn new(have_ids: impl Iterator<Item = bool>, term: u64) -> Self {
        let stages: Vec<_> = have_ids.map(|has_id| if has_id { Stage::Unclaimed } else { Stage::Admitted }).collect();
        let is_known = in_place(Mend::BatchesHaveTerms) || !stages.contains(&Stage::Unclaimed);
        Self { stages, term: if is_known { term } else { 0 }, has_claims: false }
    }

    /// Returns the term in which to propose the events and release their claims.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the indexes of the events at a stage.
    pub fn at(&self, stage: Stage) -> impl Iterator<Item = usize> {
        self.stages.iter().enumerate().filter(move |(_, at)| **at == stage).map(|(event, _)| event)
    }

    pub fn set(&mut self, event: usize, stage: Stage) {
        self.stages[event] = stage;
    }

    /// Applies the response to an event's claim.
    pub fn claimed(&mut self, event: usize, claim: Claim) -> Verdict {
        match claim {
            // The earlier claims ended with their term, so their events must not be proposed in this one.
            Claim::New { term } if self.has_claims && term != self.term => Verdict::Return { release: Some(term) },
            Claim::New { term } => {
                (self.term, self.has_claims) = (term, true);
                self.stages[event] = Stage::Admitted;
                Verdict::Continue
            }
            Claim::UnderWay => Verdict::Continue,
            Claim::Duplicate => Verdict::Duplicate,
            Claim::Expired => Verdict::Expired,
            Claim::NotLeading => Verdict::Return { release: None },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_of_two_terms_do_not_share_a_batch() {
        let mut batch = BatchProgress::new([true, true, false].into_iter(), 4);
        assert_eq!(batch.claimed(0, Claim::New { term: 5 }), Verdict::Continue);
        assert_eq!(batch.claimed(1, Claim::UnderWay), Verdict::Continue);
        assert_eq!(batch.claimed(1, Claim::New { term: 7 }), Verdict::Return { release: Some(7) });
        assert_eq!((batch.term(), batch.at(Stage::Admitted).collect::<Vec<_>>()), (5, vec![0, 2]));
    }
}
