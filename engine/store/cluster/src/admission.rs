//! Tracks the progress of one forwarded batch on the leader, from the time its event ids are claimed until its events
//! complete. Used by both the engine and the simulator.
//!
//! - **Invariant**: a batch belongs to a single term. All of its claims are made in that term, and all of its events,
//!   with or without an id, are proposed in that term.

use crate::node::Claim;
use crate::safeguard::{Safeguard, is_enabled};

/// The progress of one event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The event's id has not been claimed yet. The claim request is in flight or must be retried.
    Unclaimed,
    /// The event is ready to be handled and proposed.
    Admitted,
    AtWorker,
    Ended,
}

/// The action that the caller must take after a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No action is needed. The event was admitted, or its claim must be retried.
    Continue,
    /// Acknowledge the event as a duplicate.
    Duplicate,
    /// Report to the forwarding node that the event is too old to be checked for duplicates.
    Expired,
    /// Return the batch to the forwarding node. If `release` contains a term, also release the claim that this event
    /// made in that term.
    Return { release: Option<u64> },
}

#[derive(Clone, Debug)]
pub struct BatchProgress {
    stages: Vec<Stage>,
    term: u64,
    has_claims: bool,
}

impl BatchProgress {
    /// Starts tracking a batch. `term` is the node's most recently published term. Events without an id need no claim.
    pub fn new(have_ids: impl Iterator<Item = bool>, term: u64) -> Self {
        let stages: Vec<_> = have_ids.map(|has_id| if has_id { Stage::Unclaimed } else { Stage::Admitted }).collect();
        let is_known = is_enabled(Safeguard::BatchesHaveTerms) || !stages.contains(&Stage::Unclaimed);
        Self { stages, term: if is_known { term } else { 0 }, has_claims: false }
    }

    /// Returns the term in which to propose the events and release their claims.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the indexes of the events that are in `stage`.
    pub fn at(&self, stage: Stage) -> impl Iterator<Item = usize> {
        self.stages.iter().enumerate().filter(move |(_, at)| **at == stage).map(|(event, _)| event)
    }

    pub fn set(&mut self, event: usize, stage: Stage) {
        self.stages[event] = stage;
    }

    /// Applies the response to an event's claim.
    pub fn claimed(&mut self, event: usize, claim: Claim) -> Verdict {
        match claim {
            // The earlier claims expired with their term, so their events must not be proposed in the new term.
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
