//! The verdicts and deduplication claims of a burst's events, which a worker builds up over several passes.
//!
//! - **Invariant**: a burst begins with every verdict `Done` and no token, so an event that has no id and succeeds is
//!   never written here.

use std::ops::Range;

use eventstream_core::dedup::{Claim, ClaimToken, KeyBatch};
use eventstream_metrics::DeadLetterReason;

use super::acks::Original;

/// Maximum number of events per burst. Small enough that their frames stay in L1 between passes.
pub(super) const BURST: usize = 256;

/// The action to take for an event.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Verdict {
    Done,
    /// The event is done, but is neither logged nor delivered.
    Discarded,
    /// Another worker's handler has emitted the event, so it is done without a call.
    Emitted,
    Duplicate(Original),
    /// The handler rejected the event with this message.
    Rejected(&'static str),
    Dead(DeadLetterReason),
    Retry,
    /// The event is deferred, because an earlier event on its topic is waiting for a retry.
    Held,
    /// The event is deferred to its topic's window.
    Gathered,
}

impl Verdict {
    /// Returns whether the events that were emitted for the input count.
    #[inline]
    pub const fn is_success(self) -> bool {
        matches!(self, Self::Done | Self::Discarded)
    }
}

/// The state of each event in the current burst.
pub(super) struct Burst {
    verdicts: [Verdict; BURST],
    /// One more than the highest index whose verdict has been set.
    set_end: usize,
    tokens: [Option<ClaimToken>; BURST],
    has_tokens: bool,
    pub ids: KeyBatch,
    /// Whether any descriptor is a flow set, which counts as several events.
    pub has_sets: bool,
}

impl Burst {
    pub fn new() -> Box<Self> {
        let verdicts = [Verdict::Done; BURST];
        let ids = KeyBatch::with_capacity(BURST);
        Box::new(Self {
            verdicts,
            set_end: 0,
            tokens: [const { None }; BURST],
            has_tokens: false,
            ids,
            has_sets: false,
        })
    }

    pub fn begin(&mut self, has_sets: bool) {
        self.verdicts[..std::mem::take(&mut self.set_end)].fill(Verdict::Done);
        self.has_tokens = false;
        self.has_sets = has_sets;
    }

    /// Returns the verdicts, followed by `Done` beyond the burst's end.
    #[inline]
    pub fn verdicts(&self) -> &[Verdict; BURST] {
        &self.verdicts
    }

    #[inline]
    pub fn set(&mut self, index: usize, verdict: Verdict) {
        self.verdicts[index] = verdict;
        self.set_end = self.set_end.max(index + 1);
    }

    /// Records the result of claiming an event's id.
    #[inline(always)]
    pub fn set_claim(&mut self, index: usize, claim: Claim) {
        match claim {
            Claim::Won(token) => {
                self.tokens[index] = Some(token);
                self.has_tokens = true;
            }
            Claim::Pending => self.set(index, Verdict::Duplicate(Original::InFlight)),
            Claim::Done => self.set(index, Verdict::Duplicate(Original::Processed)),
            Claim::DeadLettered => self.set(index, Verdict::Duplicate(Original::DeadLettered)),
        }
    }

    /// Returns the end of the run of equal verdicts with which `indices` starts.
    #[inline]
    pub fn run_end(&self, indices: Range<usize>) -> usize {
        if indices.start >= self.set_end {
            return indices.end;
        }
        let first = &self.verdicts[indices.start];
        (indices.start + 1..indices.end).find(|index| self.verdicts[*index] != *first).unwrap_or(indices.end)
    }

    /// Returns the tokens of a run, which the caller must take. The slice is empty if the burst has none.
    #[inline]
    pub fn tokens(&mut self, run: Range<usize>) -> &mut [Option<ClaimToken>] {
        if self.has_tokens { &mut self.tokens[run] } else { &mut [] }
    }

    pub fn take_token(&mut self, index: usize) -> Option<ClaimToken> {
        self.tokens[index].take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_ends(burst: &Burst, count: usize) -> Vec<usize> {
        let next = |start: &usize| (*start < count).then(|| burst.run_end(*start..count));
        std::iter::successors(next(&0), next).collect()
    }

    #[test]
    fn equal_verdicts_form_a_run_until_the_next_burst() {
        let mut burst = Burst::new();
        assert_eq!(run_ends(&burst, BURST), [BURST], "no failures");
        for (index, message) in [(5, "late"), (2, "bad"), (3, "bad"), (4, "late")] {
            burst.set(index, Verdict::Rejected(message));
        }
        assert_eq!(run_ends(&burst, 9), [2, 4, 6, 9], "each message has its own run");
        assert_eq!(burst.run_end(2..3), 3, "a run ends with its range");
        burst.begin(false);
        assert_eq!(run_ends(&burst, 9), [9], "the next burst");
        assert!(burst.verdicts().iter().all(|verdict| *verdict == Verdict::Done));
    }
}
