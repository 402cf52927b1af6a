//! The way of records that a group's members did not do, from who sends events to who writes dead letters.
//!
//! Off the path of events: records are copies, and whoever hands one over goes on giving it up only when it is durable in the queue, so
//! that a crash between the two leaves it with the group.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};

use eventstream_core::counters::DeadLetterReason;
use eventstream_core::frame::Class;
use eventstream_core::runtime::waker::Waker;

use super::letters::{Letter, Letters};
use super::log::Refused;

/// Records handed over and not durable yet.
const TRANSIT_MAX: usize = 256;

/// What a record is to who hands it over.
pub type Ticket = (u32, u64);

/// A record that nobody of a group has done.
#[derive(Debug)]
pub struct ConsumerLetter {
    pub class: Class,
    pub group: Arc<str>,
    /// Nanoseconds since the UNIX epoch.
    pub arrival_ns: u64,
    /// With its length field.
    pub frame: Vec<u8>,
    /// A member rejected it with this text.
    pub rejection: Option<String>,
    pub ticket: Ticket,
}

/// A dead letter that is replayed to its group.
#[derive(Debug)]
pub struct ReturnedLetter {
    /// Under which it is replayed.
    pub number: u32,
    pub class: Class,
    pub group: String,
    /// Nanoseconds since the UNIX epoch: the time of its record in the event log.
    pub arrival_ns: u64,
    /// With its length field.
    pub frame: Vec<u8>,
}

/// What has become of a letter that was to go back to its group.
#[derive(Debug)]
pub enum Returned {
    /// The group has it among its undone records, also after a crash.
    Taken(u32),
    /// There is no such group, or the event log does not have the record any more.
    Refused(ReturnedLetter),
}

/// The delivery agent's response to a replayed dead letter.
pub(super) enum Answer {
    Returned(Returned),
    /// The dead letter with this number stays in the queue.
    Kept(u32),
}

/// The end that hands over.
pub struct ConsumerLetters {
    letters: Sender<ConsumerLetter>,
    ended: Receiver<Ticket>,
    on_the_way: Arc<AtomicU64>,
    in_transit: usize,
    returned: Receiver<ReturnedLetter>,
    answers: Sender<Answer>,
    waker: Waker,
}

/// The end at the dead letter queue.
pub struct ConsumerLetterReceiver {
    letters: Receiver<ConsumerLetter>,
    ended: Sender<Ticket>,
    on_the_way: Arc<AtomicU64>,
    returned: Sender<ReturnedLetter>,
    answers: Receiver<Answer>,
    waker: Waker,
    /// There was no room for it.
    next: Option<ConsumerLetter>,
    /// Offsets in the queue of those that are not durable yet.
    unsynced: VecDeque<(u64, Ticket)>,
}

/// Both ends, with the wakers of who writes dead letters and of who hands them over.
pub fn consumer_letters(writer: Waker, sender: Waker) -> (ConsumerLetters, ConsumerLetterReceiver) {
    let (letters, received) = channel();
    let (ended, told) = channel();
    let (returned, to_groups) = channel();
    let (answers, answered) = channel();
    let on_the_way = Arc::new(AtomicU64::new(0));
    let inlet = ConsumerLetterReceiver {
        letters: received,
        ended,
        on_the_way: on_the_way.clone(),
        returned,
        answers: answered,
        waker: sender,
        next: None,
        unsynced: VecDeque::new(),
    };
    let letters = ConsumerLetters {
        letters,
        ended: told,
        on_the_way,
        in_transit: 0,
        returned: to_groups,
        answers,
        waker: writer,
    };
    (letters, inlet)
}

impl ConsumerLetters {
    /// Handed over, and not taken in yet; a term of the ledger.
    pub fn depth(&self) -> Arc<AtomicU64> {
        self.on_the_way.clone()
    }

    pub const fn has_room(&self) -> bool {
        self.in_transit < TRANSIT_MAX
    }

    /// False: nobody takes any.
    pub fn send(&mut self, letter: ConsumerLetter) -> bool {
        // Release: paired with the Acquire of who reads the ledger.
        self.on_the_way.fetch_add(1, Ordering::Release);
        if self.letters.send(letter).is_err() {
            self.on_the_way.fetch_sub(1, Ordering::Release);
            return false;
        }
        self.in_transit += 1;
        self.waker.wake();
        true
    }

    /// One that is durable.
    pub fn take_ended(&mut self) -> Option<Ticket> {
        let ended = self.ended.try_recv().ok()?;
        self.in_transit -= 1;
        Some(ended)
    }

    /// One that is to go back to its group.
    pub fn take_returned(&mut self) -> Option<ReturnedLetter> {
        self.returned.try_recv().ok()
    }

    pub fn answer(&self, returned: Returned) {
        // The replay may have ended; then the letter is held, and the group has it as well.
        let _ = self.answers.send(Answer::Returned(returned));
        self.waker.wake();
    }

    /// Leaves a dead letter in the queue, instead of replaying it as a new event.
    pub fn keep(&self, number: u32) {
        let _ = self.answers.send(Answer::Kept(number));
        self.waker.wake();
    }
}

impl ConsumerLetterReceiver {
    /// Appends what has come, as far as there is room. Returns how many letters that was, and how many no segment is large enough for.
    pub(super) fn take_in(&mut self, failed: &mut Letters, time_ns: u64) -> (usize, u64) {
        let (mut count, mut refused) = (0, 0);
        while let Some(letter) = self.next.take().or_else(|| self.letters.try_recv().ok()) {
            let ConsumerLetter { class, group, arrival_ns, frame, rejection, ticket } = &letter;
            let reason = DeadLetterReason::Consumer;
            let record = Letter { class: *class, reason, arrival_ns: *arrival_ns, frame };
            match failed.append_rejected(&record, (Some(group), rejection.as_deref()), time_ns, None) {
                Ok(position) => self.unsynced.push_back((position.offset, *ticket)),
                Err(Refused::TooLarge) => {
                    refused += 1;
                    let _ = self.ended.send(*ticket);
                }
                Err(Refused::Full) => {
                    self.next = Some(letter);
                    break;
                }
            }
            self.on_the_way.fetch_sub(1, Ordering::Release);
            count += 1;
        }
        (count, refused)
    }

    /// Hands a letter back to its group. An error: nobody takes it.
    pub(super) fn give_back(&self, letter: ReturnedLetter) -> Result<(), ReturnedLetter> {
        self.returned.send(letter).map_err(|refused| refused.0)?;
        self.waker.wake();
        Ok(())
    }

    /// What became of one.
    pub(super) fn take_answer(&self) -> Option<Answer> {
        self.answers.try_recv().ok()
    }

    /// Tells of those that are durable.
    pub(super) fn tell(&mut self, durable: u64) {
        let before = self.unsynced.len();
        while let Some((_, ticket)) = self.unsynced.front().filter(|(offset, _)| *offset < durable) {
            // Whoever handed it over may have ended; it will be with its group again.
            let _ = self.ended.send(*ticket);
            self.unsynced.pop_front();
        }
        if self.unsynced.len() < before {
            self.waker.wake();
        }
    }
}
