//! The counters of an input.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use eventstream_collect::copies::CopyTotals;
use eventstream_collect::decoding::DecodingState;
use eventstream_collect::senders::InputSenders;
use eventstream_metrics::InputSequence;

use crate::framing::stream::StreamTotals;

/// Counters of one input, summed over all agents and preserved across reloads.
#[derive(Debug, Default)]
pub struct InputTotals {
    pub datagrams: AtomicU64,
    pub parsed: AtomicU64,
    pub malformed: AtomicU64,
    pub events: AtomicU64,
    /// Sequence number statistics, updated by the control thread.
    pub sequence: Mutex<InputSequence>,
    pub lines_refused: AtomicU64,
    /// The refused lines whose start became a dead letter.
    pub(super) lines_dead_lettered: Arc<AtomicU64>,
    pub stream: StreamTotals,
    pub(crate) copies: CopyTotals,
    /// Set once the input has had a decoder.
    pub decoding: OnceLock<Arc<DecodingState>>,
    pub senders: Arc<InputSenders>,
}

/// Counts that one agent has not yet added to the totals.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct InputCounts {
    pub datagrams: u64,
    pub parsed: u64,
    pub malformed: u64,
    pub events: u64,
}

impl InputTotals {
    pub(super) fn add(&self, counts: InputCounts) {
        // Update `datagrams` first, so that a concurrent reader never sees more outcomes than datagrams. Release: pairs
        // with the Acquire in `flow`.
        for (total, count) in [
            (&self.datagrams, counts.datagrams),
            (&self.parsed, counts.parsed),
            (&self.malformed, counts.malformed),
            (&self.events, counts.events),
        ] {
            if count > 0 {
                total.fetch_add(count, Ordering::Release);
            }
        }
    }
}
