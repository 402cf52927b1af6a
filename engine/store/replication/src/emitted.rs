//! The feeds on which this node's workers pass the events that they emit to replicated topics.
//!
//! - **Thread**: the replication runner, as a part of the forwarding agent.
//! - **Overload**: a feed's batch returns to its worker only with the outcome, so the next one grows in the meantime.
//! - **Invariant**: each feed gets its outcomes in order.

use std::collections::VecDeque;

use eventstream_core::frame::LENGTH_BYTES;
use eventstream_storage::format::RecordView;
use eventstream_storage::log::encoded_records;
use eventstream_storage::{Batch, LogConsumer, LogOutcome, Settled};

/// Identifies a feed's batch.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Origin {
    feed: usize,
    number: u64,
}

struct OpenBatch {
    batch: Batch,
    number: u64,
    outcome: Settled,
    /// Number of events that have no outcome yet.
    left: usize,
}

#[derive(Default)]
pub(crate) struct EmittedFeeds {
    feeds: Vec<(LogConsumer, VecDeque<OpenBatch>)>,
    last_number: u64,
}

impl EmittedFeeds {
    pub fn new(feeds: Vec<LogConsumer>) -> Self {
        Self { feeds: feeds.into_iter().map(|feed| (feed, VecDeque::new())).collect(), last_number: 0 }
    }

    /// Calls `each` for the new frames, without their length fields. Returns their number.
    pub fn take(&mut self, mut each: impl FnMut(Origin, &[u8])) -> usize {
        let mut total = 0;
        for (index, (feed, open)) in self.feeds.iter_mut().enumerate() {
            while let Some(batch) = feed.full.take() {
                self.last_number += 1;
                let origin = Origin { feed: index, number: self.last_number };
                let records = encoded_records(batch.records()).filter_map(RecordView::parse);
                let left = records.map(|record| each(origin, &record.frame[LENGTH_BYTES..])).count();
                let outcome = Settled { count: left as u32, kept: LogOutcome::Durable };
                open.push_back(OpenBatch { batch, number: origin.number, outcome, left });
                total += left;
            }
            feed.full.release();
        }
        total
    }

    /// Returns the number of events that have no outcome yet. Their workers count them as held.
    pub fn open_count(&self) -> u64 {
        self.feeds.iter().flat_map(|(_, open)| open).map(|batch| batch.left as u64).sum()
    }

    /// Ends `count` events of a batch.
    pub fn end(&mut self, origin: Origin, count: usize, outcome: LogOutcome) {
        let (feed, open) = &mut self.feeds[origin.feed];
        if let Some(batch) = open.iter_mut().find(|batch| batch.number == origin.number) {
            batch.left -= count;
            if outcome == LogOutcome::GivenUp {
                batch.outcome.kept = outcome;
            }
        }
        while let Some(OpenBatch { batch, outcome, .. }) = open.pop_front_if(|batch| batch.left == 0) {
            feed.give_back(batch);
            let pushed = feed.settled.push(outcome);
            debug_assert!(pushed.is_ok(), "the ring has capacity for all batches");
        }
        feed.empty.publish();
        if feed.settled.publish() > 0 {
            feed.wake_worker();
        }
    }
}
