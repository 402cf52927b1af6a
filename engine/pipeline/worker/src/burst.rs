//! Per-burst state that a worker builds up over several passes, such as each event's deduplication claim and verdict.

use std::ops::Range;

use eventstream_core::dedup::ClaimToken;
use eventstream_metrics::DeadLetterReason;

use super::acks::Original;

/// Maximum number of events per burst. Small enough that their frames stay in L1 between passes.
pub(super) const BURST: usize = 256;

/// The action to take for an event in the burst.
#[derive(Clone, Copy)]
pub(super) enum Verdict {
    Done,
    /// The event is done, but is neither logged nor delivered.
    Discarded,
    Duplicate,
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
    pub(super) const fn is_success(self) -> bool {
        matches!(self, Self::Done | Self::Discarded)
    }
}

/// The state of each event in the current burst.
pub(super) struct Burst {
    pub(super) verdicts: Vec<Verdict>,
    /// The tokens of successful deduplication claims, each with its event's index. Not sorted.
    pub(super) tokens: Vec<(u32, ClaimToken)>,
    /// Number of events, which exceeds that of the verdicts if there are flow sets.
    pub(super) event_count: u64,
    pub(super) duplicates: u64,
    /// Whether any event in the burst may request an ack.
    pub(super) may_request_ack: bool,
    /// Each duplicate's event index and the state of its original. Not sorted, and only filled if acks may be
    /// requested.
    pub(super) originals: Vec<(u32, Original)>,
    /// Indices of events whose id belongs to a dead-lettered event. This includes replayed dead letters, which match
    /// their own id. Only filled if acks may be requested.
    pub(super) dead_lettered: Vec<u32>,
    /// Whether any verdict is neither `Done` nor `Duplicate`.
    pub(super) has_failures: bool,
    /// Indices of the events that the handler rejected, in order, with the handler's messages.
    pub(super) rejections: Vec<(u32, &'static str)>,
}

impl Burst {
    pub(super) fn new() -> Self {
        Self {
            verdicts: Vec::with_capacity(BURST),
            tokens: Vec::with_capacity(BURST),
            event_count: 0,
            duplicates: 0,
            may_request_ack: false,
            originals: Vec::with_capacity(BURST),
            dead_lettered: Vec::with_capacity(BURST),
            has_failures: false,
            rejections: Vec::with_capacity(BURST),
        }
    }

    pub(super) fn begin(&mut self, count: usize, may_request_ack: bool) {
        self.verdicts.clear();
        self.verdicts.resize(count, Verdict::Done);
        self.duplicates = 0;
        self.may_request_ack = may_request_ack;
        self.has_failures = false;
        self.rejections.clear();
    }

    /// Reclassifies an apparent duplicate as the original.
    pub(super) fn mark_original(&mut self, index: u32, token: ClaimToken) {
        self.verdicts[index as usize] = Verdict::Done;
        self.duplicates -= 1;
        self.set_original(index, None);
        self.tokens.push((index, token));
    }

    pub(super) fn set_original(&mut self, index: u32, first: Option<Original>) {
        self.originals.retain(|(of, _)| *of != index);
        self.originals.extend(first.map(|first| (index, first)));
    }

    /// Returns the index of the last event to be passed to the handler, or the burst length if there is none.
    pub(super) fn last_to_handle(&self) -> usize {
        let last = self.verdicts.iter().rposition(|verdict| matches!(verdict, Verdict::Done));
        last.unwrap_or(self.verdicts.len())
    }

    /// Returns the indices of the events that are done, for a burst without failures.
    pub(super) fn done_ranges(&self) -> impl Iterator<Item = Range<usize>> {
        let mut start = 0;
        std::iter::from_fn(move || {
            let rest = self.verdicts.get(start..)?;
            let is_duplicate = |verdict: &Verdict| !matches!(verdict, Verdict::Done);
            let count = if self.duplicates == 0 { None } else { rest.iter().position(is_duplicate) };
            let range = start..start + count.unwrap_or(rest.len());
            start = range.end + 1;
            Some(range)
        })
    }

    pub(super) fn fail(&mut self, index: usize, verdict: Verdict) {
        self.verdicts[index] = verdict;
        self.has_failures = true;
    }
}
