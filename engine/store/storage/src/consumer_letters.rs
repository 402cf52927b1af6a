//! Passes a consumer group's failed records from the delivery agent to the dead letter writer.
//!
//! This is not on the hot path, so records are copied. The delivery agent releases a record only once it is durable in
//! the dead letter queue. If the engine crashes before then, the group still has the record.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};

use eventstream_core::counters::DeadLetterReason;
use eventstream_core::frame::Class;
use eventstream_core::runtime::waker::Waker;
use eventstream_core::user::UserTag;

use super::format::{LetterOrigin, Reference};
use super::letters::{FailedIn, Letter, Letters};
use super::log::Refused;

/// Maximum number of records that have been sent but are not yet durable.
const TRANSIT_MAX: usize = 256;

/// The delivery agent's id of a consumer, and the offset of a record.
pub type Ticket = (u32, u64);

/// A record that no member of a consumer group processed successfully.
#[derive(Debug)]
pub struct ConsumerLetter {
    pub class: Class,
    pub group: Arc<str>,
    /// Arrival time, in nanoseconds since the UNIX epoch.
    pub arrival_ns: u64,
    pub origin: LetterOrigin,
    /// Whether the record has failed again after a replay.
    pub is_replayed: bool,
    pub user: UserTag,
    /// The event's frame, including its length prefix.
    pub frame: Vec<u8>,
    /// The reason given by the member that rejected the record, if any.
    pub rejection: Option<String>,
    /// The delivery agent's id of the group.
    pub consumer: u32,
}

/// Identifies a dead letter that is being replayed to its consumer group.
#[derive(Clone, Copy, Debug)]
pub struct Receipt {
    pub(super) letter: Reference,
    /// The dead letter's share of the replay's memory limit.
    pub(super) bytes: usize,
}

/// The place of a dead letter's record in the event log.
#[derive(Clone, Copy, Debug)]
pub enum Origin {
    Offset(u64),
    /// The dead letter was written without an offset. The count tells equal ones apart, and is the same in each replay.
    Unknown {
        later_equal_count: usize,
    },
}

/// A dead letter that is being replayed to its consumer group.
#[derive(Debug)]
pub struct ReturnedLetter {
    pub receipt: Receipt,
    pub origin: Origin,
    /// Whether the consumer is a group, which an older dead letter is assumed to be from.
    pub is_of_group: bool,
    pub class: Class,
    pub group: String,
    /// The timestamp of the original record in the event log, in nanoseconds since the UNIX epoch.
    pub arrival_ns: u64,
    pub user: UserTag,
    /// The event's frame, including its length prefix.
    pub frame: Vec<u8>,
}

/// The outcome of replaying a dead letter to its consumer group.
#[derive(Debug)]
pub enum Returned {
    /// The group has accepted the record and durably marked it as unacknowledged.
    Taken(Receipt),
    /// The dead letter stays in the queue, instead of being replayed as a new event.
    Kept(Receipt),
    /// The group does not exist, or the record is no longer in the event log.
    Refused(ReturnedLetter),
}

/// The delivery agent's end of the channel to the dead letter writer.
pub struct ConsumerLetters {
    letters: Sender<ConsumerLetter>,
    ended: Receiver<Ticket>,
    queued: Arc<AtomicU64>,
    in_transit: usize,
    returned: Receiver<ReturnedLetter>,
    answers: Sender<Returned>,
    waker: Waker,
}

/// The dead letter writer's end of the channel from the delivery agent.
pub struct ConsumerLetterReceiver {
    letters: Receiver<ConsumerLetter>,
    ended: Sender<Ticket>,
    queued: Arc<AtomicU64>,
    returned: Sender<ReturnedLetter>,
    answers: Receiver<Returned>,
    waker: Waker,
    /// A dead letter that did not fit in the queue and must be retried.
    next: Option<ConsumerLetter>,
    /// Queue offsets and tickets of the dead letters that are not yet durable.
    unsynced: VecDeque<(u64, Ticket)>,
    /// The number of replayed records that have failed again in each group, since the replayer last took it.
    pub(super) failed_again: HashMap<Arc<str>, u64>,
}

/// Creates both ends of the channel. `writer` wakes the dead letter writer, and `sender` wakes the delivery agent.
pub fn consumer_letters(writer: Waker, sender: Waker) -> (ConsumerLetters, ConsumerLetterReceiver) {
    let (letters, received) = channel();
    let (ended, durable) = channel();
    let (returned, to_groups) = channel();
    let (answers, answered) = channel();
    let queued = Arc::new(AtomicU64::new(0));
    let inlet = ConsumerLetterReceiver {
        letters: received,
        ended,
        queued: queued.clone(),
        returned,
        answers: answered,
        waker: sender,
        next: None,
        unsynced: VecDeque::new(),
        failed_again: HashMap::new(),
    };
    let letters =
        ConsumerLetters { letters, ended: durable, queued, in_transit: 0, returned: to_groups, answers, waker: writer };
    (letters, inlet)
}

impl ConsumerLetters {
    /// Returns a gauge that counts the dead letters sent but not yet received. This count is included in the ledger.
    pub fn depth(&self) -> Arc<AtomicU64> {
        self.queued.clone()
    }

    pub const fn has_room(&self) -> bool {
        self.in_transit < TRANSIT_MAX
    }

    /// Sends a dead letter. Returns `false` if the receiver has been dropped.
    pub fn send(&mut self, letter: ConsumerLetter) -> bool {
        // Release: pairs with the Acquire load by the ledger's reader.
        self.queued.fetch_add(1, Ordering::Release);
        if self.letters.send(letter).is_err() {
            self.queued.fetch_sub(1, Ordering::Release);
            return false;
        }
        self.in_transit += 1;
        self.waker.wake();
        true
    }

    /// Returns the ticket of the next dead letter that has become durable.
    pub fn take_ended(&mut self) -> Option<Ticket> {
        let ended = self.ended.try_recv().ok()?;
        self.in_transit -= 1;
        Some(ended)
    }

    /// Returns the next dead letter to replay to its consumer group.
    pub fn take_returned(&mut self) -> Option<ReturnedLetter> {
        self.returned.try_recv().ok()
    }

    pub fn answer(&self, returned: Returned) {
        // If the replay has already stopped, the dead letter stays in the queue and the group also keeps the record.
        let _ = self.answers.send(returned);
        self.waker.wake();
    }
}

impl ConsumerLetterReceiver {
    /// Appends pending dead letters until the queue is full. Returns the number processed, and how many of those were
    /// too large for a segment.
    pub(super) fn receive(&mut self, failed: &mut Letters, time_ns: u64) -> (usize, u64) {
        let (mut count, mut refused) = (0, 0);
        while let Some(letter) = self.next.take().or_else(|| self.letters.try_recv().ok()) {
            let ConsumerLetter { class, group, arrival_ns, origin, is_replayed, frame, rejection, consumer, .. } =
                &letter;
            let ticket = (*consumer, origin.offset);
            let reason = DeadLetterReason::Consumer;
            let record = Letter { class: *class, reason, arrival_ns: *arrival_ns, user: letter.user, frame };
            let failed_in = FailedIn { group, origin: *origin };
            match failed.append(&record, (Some(failed_in), rejection.as_deref()), time_ns, None) {
                Ok(position) => self.unsynced.push_back((position.offset, ticket)),
                Err(Refused::TooLarge) => {
                    refused += 1;
                    let _ = self.ended.send(ticket);
                }
                Err(Refused::Full) => {
                    self.next = Some(letter);
                    break;
                }
            }
            self.queued.fetch_sub(1, Ordering::Release);
            if *is_replayed {
                *self.failed_again.entry(group.clone()).or_default() += 1;
            }
            count += 1;
        }
        (count, refused)
    }

    /// Sends a dead letter back to its consumer group. Fails if the delivery agent has stopped.
    pub(super) fn give_back(&self, letter: ReturnedLetter) -> Result<(), ReturnedLetter> {
        self.returned.send(letter).map_err(|refused| refused.0)?;
        self.waker.wake();
        Ok(())
    }

    /// Returns the next response to a replayed dead letter.
    pub(super) fn take_answer(&self) -> Option<Returned> {
        self.answers.try_recv().ok()
    }

    /// Returns whether a group waits for a dead letter to become durable.
    pub(super) fn is_waiting(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Notifies the delivery agent of all dead letters below the `durable` offset.
    pub(super) fn notify_durable(&mut self, durable: u64) {
        let before = self.unsynced.len();
        while let Some((_, ticket)) = self.unsynced.pop_front_if(|(offset, _)| *offset < durable) {
            // If the delivery agent has stopped, the record stays with its group.
            let _ = self.ended.send(ticket);
        }
        if self.unsynced.len() < before {
            self.waker.wake();
        }
    }
}
