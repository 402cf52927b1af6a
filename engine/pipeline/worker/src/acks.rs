//! Sends a worker's acknowledgements, and queues duplicates that cannot be acknowledged yet.
//!
//! A duplicate is acknowledged after the original event has completed, possibly on another worker. The queue's capacity
//! equals the maximum number of outstanding acks, so no ack is ever dropped.

use std::collections::VecDeque;
use std::sync::Arc;

use eventstream_core::acks::{AckRequest, AckSender, AckStatus};
use eventstream_core::dedup::{DedupTable, IdKey, Settled};
use eventstream_core::memory::{Event, Frames};
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::LostReason;
use eventstream_storage::{SpoolControl, StreamAnswers};

/// Maximum number of waiting duplicates to check per duty cycle.
const POLL_BATCH: usize = 64;
/// Polling interval for duplicates that are waiting for their original event. Polling is needed because a worker is not
/// woken when another worker completes the original.
const RETRY_NS: Nanos = 1_000_000;

/// The state of the original event that a duplicate matched.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Original {
    Processed,
    DeadLettered,
    InFlight,
}

/// A duplicate whose sender waits for an ack.
pub(super) struct Duplicate {
    pub key: IdKey,
    pub original: Original,
    pub request: AckRequest,
    /// The status to use if the original succeeds.
    pub done: AckStatus,
}

impl Duplicate {
    /// Returns the ack status, or `None` while the original is still in flight.
    fn status(&self, table: &DedupTable) -> Option<AckStatus> {
        match self.original {
            Original::Processed => Some(self.done.of_duplicate()),
            Original::DeadLettered => Some(AckStatus::FIRST_DEAD_LETTERED),
            Original::InFlight => table.watch(&self.key).map(|settled| match settled {
                Settled::Done => self.done.of_duplicate(),
                Settled::DeadLettered => AckStatus::FIRST_DEAD_LETTERED,
                Settled::Released => AckStatus::FIRST_LOST,
                Settled::Forgotten => AckStatus::FIRST_FORGOTTEN,
            }),
        }
    }
}

/// Returns the status of an event that this run does not complete. A publisher sends the event to the next run, and a
/// replayed dead letter stays in its queue.
pub(super) fn returned_status(request: &AckRequest) -> AckStatus {
    request.replayed().map_or(AckStatus::RETURNED, |_| AckStatus::lost(LostReason::LogDisk))
}

pub(super) struct Acks {
    sender: AckSender,
    waiting: VecDeque<Duplicate>,
    /// The ack status for a successful event. If this differs between streams, the status with the weakest guarantee is
    /// used.
    done: AckStatus,
    /// Per-topic success statuses, if they differ between streams.
    pub answers: Option<StreamAnswers>,
    /// Present if the worker's events are logged.
    pub spools: Option<Arc<SpoolControl>>,
    now: Nanos,
}

impl Acks {
    /// Creates the ack state. Set `deduplicates` if the worker can see duplicates.
    pub(super) fn new(sender: AckSender, deduplicates: bool, done: AckStatus) -> Self {
        let waiting = VecDeque::with_capacity(if deduplicates { sender.bound() } else { 0 });
        Self { sender, waiting, done, answers: None, spools: None, now: 0 }
    }

    /// Returns whether any event in the current batch may request an ack.
    #[inline]
    pub(super) fn are_wanted(&self) -> bool {
        self.sender.are_wanted()
    }

    #[inline]
    pub(super) fn request(&self, event: &Event, frames: &Frames) -> Option<AckRequest> {
        self.sender.request(event, frames)
    }

    #[inline]
    pub(super) fn acknowledge(&mut self, request: Option<AckRequest>, status: AckStatus) {
        request.into_iter().for_each(|request| self.sender.acknowledge(request, status));
    }

    /// Like [`Duplicate::status`], but reports no success while the original may be only in a restart's spool.
    fn status(&self, duplicate: &Duplicate, table: &DedupTable) -> Option<AckStatus> {
        let status = duplicate.status(table)?;
        let is_success = status == duplicate.done.of_duplicate();
        let Some(spools) = self.spools.as_ref().filter(|_| is_success) else { return Some(status) };
        Some(if spools.are_originals_stored()? { status } else { returned_status(&duplicate.request) })
    }

    /// Returns the status of a successful event on this topic.
    pub(super) fn success_of(&self, topic: &[u8]) -> AckStatus {
        self.answers.as_ref().map_or(self.done, |answers| answers.of_topic(topic))
    }

    /// Acknowledges a duplicate with the original's status, either now or when the original completes. Returns whether
    /// it has done so now.
    pub(super) fn duplicate(&mut self, duplicate: Duplicate, table: &DedupTable) -> bool {
        let status = self.status(&duplicate, table);
        match status {
            Some(status) => self.sender.acknowledge(duplicate.request, status),
            None => self.waiting.push_back(duplicate),
        }
        status.is_some()
    }

    /// Acknowledges the duplicates whose originals have completed, and returns how many there were.
    #[inline]
    pub(super) fn poll(&mut self, table: Option<&DedupTable>, now: Nanos) -> usize {
        self.now = now;
        if self.waiting.is_empty() { 0 } else { table.map_or(0, |table| self.poll_waiting(table)) }
    }

    #[cold]
    fn poll_waiting(&mut self, table: &DedupTable) -> usize {
        let mut ended = 0;
        for _ in 0..self.waiting.len().min(POLL_BATCH) {
            let Some(duplicate) = self.waiting.pop_front() else { break };
            ended += usize::from(self.duplicate(duplicate, table));
        }
        ended
    }

    #[inline]
    pub(super) fn publish(&mut self) {
        self.sender.publish();
    }

    /// Returns the time of the next poll, if any duplicates are waiting.
    pub(super) fn due_ns(&self) -> Option<Nanos> {
        (!self.waiting.is_empty()).then_some(self.now + RETRY_NS)
    }
}
