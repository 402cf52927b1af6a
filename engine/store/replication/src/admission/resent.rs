//! Completes the events without IDs in a resent batch that are already in the log, so that only the others reach the
//! worker. A batch that is sent for the first time skips this step.

use eventstream_cluster::driver::Request;
use eventstream_cluster::format::Sequence;
use eventstream_core::acks::AckStatus;
use eventstream_metrics::Counter;

use super::{Admission, OpenBatch};

/// The progress of looking up a batch in the log's receipts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiptCheck {
    Due(Sequence),
    Requested,
    Done,
}

impl Admission {
    /// Starts the lookup for each resent batch, once the outcome of its earlier copies on this node is known.
    pub(super) fn request_receipts(&mut self) {
        let Some(handle) = self.spec.node.get() else { return };
        let key = |sequence: Sequence| (sequence.node, sequence.run, sequence.first);
        for at in 0..self.open.len() {
            let ReceiptCheck::Due(events) = self.open[at].receipt_check else { continue };
            let is_open_copy = |other: &OpenBatch| other.left > 0 && other.sequence.map(key) == Some(key(events));
            if self.open[at].forwarded.is_none() || self.open.range(..at).any(is_open_copy) {
                continue;
            }
            self.open[at].receipt_check = ReceiptCheck::Requested;
            let promise = self.receipts.promise(self.open[at].number);
            // If the node's queue is full, the promise is dropped and the batch is returned.
            let _ = handle.ask(Request::Logged { events, answer: Box::new(move |logged| promise.keep(logged)) });
        }
    }

    /// Processes the results of the lookups. Returns the number of events that were already logged.
    pub(super) fn process_receipts(&mut self) -> usize {
        let mut count = 0;
        while let Ok((number, logged)) = self.receipts.receiver.try_recv() {
            let at = self.index_of(number);
            let Some(batch) = self.open.get_mut(at).filter(|batch| batch.forwarded.is_some()) else { continue };
            let Some(logged) = logged.flatten() else {
                self.return_batch(at);
                continue;
            };
            batch.receipt_check = ReceiptCheck::Done;
            for (event, _) in batch.without_ids().into_iter().zip(logged).filter(|(_, is_logged)| *is_logged) {
                // The publisher sent the event only once, so its ack does not report a duplicate.
                batch.end(event, AckStatus::REPLICATED);
                count += 1;
            }
        }
        self.waiting_events -= count;
        self.counters.add(Counter::DUPLICATE, count);
        self.counters.add(Counter::NODE_EVENTS_ENDED, count);
        count as usize
    }
}
