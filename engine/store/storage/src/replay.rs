//! Replays dead letters: reads them from the queue, re-injects them as events from a dedicated source, and tracks their
//! outcomes.
//!
//! - **Thread**: the log writer's runner, as part of the [`LetterAgent`](super::LetterAgent).
//! - **In**: dead letters that are held and durable.
//! - **Out**: events for a dispatcher, with acks requested, and removal records for the dead letters that have
//!   completed.
//! - **Overload**: the number in flight is limited to the capacity of the ack queues, and reading can be rate limited.
//! - **Invariant**: a dead letter is held until its event is durable elsewhere: either in an event log record that
//!   references it, or in a new dead letter that replaces it.

mod numbers;
mod order;
mod to_groups;

use std::collections::VecDeque;

use eventstream_core::acks::{Ack, AckStatus, AcksWanted, Ended, REPLAY, REPLAY_UNCLAIMED};
use eventstream_core::clock::{Nanos, unix_now};
use eventstream_core::counters::{Counter, Counters};
use eventstream_core::frame::{FLAG_ACK, LENGTH_BYTES, ParsedFrame, Parser, Shape};
use eventstream_core::memory::{Event, FramePool, Peer, Route, Slot, TaggedFrame};
use eventstream_core::queue::{mpsc, spsc};
use eventstream_core::runtime::waker::Waker;
use eventstream_core::runtime::{DrainStatus, State, StateCell};
use eventstream_core::user::UserTag;

pub use self::numbers::Replays;
pub use self::order::{ReplayOrder, ReplayStatus};
use self::to_groups::ToGroups;
use super::consumer_letters::ConsumerLetterReceiver;
use super::error::StorageError;
use super::format::{LetterQueue, Reference, is_without_payload};
use super::letters::{LetterFilter, Letters};
use super::log::Reader;

const LOG_TARGET: &str = "eventstream::storage::replay";

/// Maximum number of replayed dead letters in flight.
pub const REPLAYED_MAX: usize = 1024;
/// Maximum number of events packed into one slot and sent to the dispatcher at a time.
const BURST: usize = 64;
/// Maximum number of dead letters sent to their groups per duty cycle, so that the log writer does not wait.
const CYCLE_GROUP_LETTERS: usize = 1024;

/// The resources used to inject replayed events into the engine.
pub struct ReplaySource {
    pub pool: FramePool,
    pub queue: mpsc::Producer<Event>,
    pub parser: Parser,
    /// Wakes the dispatcher.
    pub waker: Waker,
    /// One ack queue for each agent that completes events.
    pub acks: Vec<spsc::Consumer<Ack>>,
    pub wanted: AcksWanted,
    pub state: StateCell,
}

/// A replayed dead letter that is in flight.
#[derive(Clone, Copy)]
struct InFlight {
    arrival_ns: u64,
    /// Whether the event failed again and has been stored as a new dead letter.
    stored_again: bool,
    /// Whether the event's ack has arrived.
    told: bool,
    /// Whether the dead letter belongs to a consumer group, in which case a worker has already processed its event.
    of_group: bool,
}

struct ActiveReplay {
    /// A reader for each queue, with the end offset at the start of the replay. Events that fail again are appended
    /// after that offset.
    readers: VecDeque<(LetterQueue, Reader, u64)>,
    filter: LetterFilter,
    interval_ns: Nanos,
    next_ns: Nanos,
}

/// A dead letter that is ready to be replayed.
struct PreparedLetter {
    parsed: ParsedFrame,
    number: u32,
    connection: u32,
    user: UserTag,
    frame: Vec<u8>,
}

/// A dead letter to remove. If `after` is set, it identifies a replacement dead letter that must be durable first.
struct Removal {
    was: Reference,
    after: Option<(LetterQueue, u64)>,
}

pub(super) struct Replayer {
    source: ReplaySource,
    replays: Replays,
    underway: Vec<Option<InFlight>>,
    free: Vec<u32>,
    running: Option<ActiveReplay>,
    /// Events waiting for space in the dispatcher's queue, with their connection numbers.
    filled: Option<(Slot, Vec<(ParsedFrame, u32)>)>,
    /// A dead letter that did not fit in the previous slot.
    carry: Option<PreparedLetter>,
    to_groups: ToGroups,
    removals: VecDeque<Removal>,
    status: ReplayStatus,
    drain: DrainStatus,
    parsed: Vec<ParsedFrame>,
}

/// Mutable references to the failed and shed dead letter queues.
pub struct Queues<'q> {
    pub failed: &'q mut Letters,
    pub shed: &'q mut Letters,
}

impl Queues<'_> {
    pub fn of(&mut self, queue: LetterQueue) -> &mut Letters {
        match queue {
            LetterQueue::Failed => self.failed,
            LetterQueue::Shed => self.shed,
        }
    }
}

impl Replayer {
    pub fn new(source: ReplaySource, replays: Replays, drain: DrainStatus) -> Self {
        source.pool.keep_user_per_event();
        Self {
            source,
            replays,
            underway: vec![None; REPLAYED_MAX],
            free: (0..REPLAYED_MAX as u32).rev().collect(),
            running: None,
            filled: None,
            carry: None,
            to_groups: ToGroups::default(),
            removals: VecDeque::new(),
            status: ReplayStatus::default(),
            drain,
            parsed: Vec::new(),
        }
    }

    pub fn status(&self) -> ReplayStatus {
        self.status
    }

    pub fn begin(&mut self, order: ReplayOrder, queues: &mut Queues<'_>, now: Nanos) -> Result<(), String> {
        if self.status.running {
            return Err("another replay is in progress".to_owned());
        }
        if !self.source.state.get().takes_in() {
            return Err(format!("the engine is {}", self.source.state.get().name()));
        }
        let mut readers = VecDeque::new();
        let wanted = |queue: &LetterQueue| order.queue.is_none_or(|wanted| wanted == *queue);
        for queue in LetterQueue::ALL.into_iter().filter(wanted) {
            let letters = queues.of(queue);
            readers.push_back((queue, letters.reader(), letters.log().durable_offset()));
        }
        let interval_ns = order.per_s.map_or(0, |per_s| 1_000_000_000 / per_s.max(1));
        self.running = Some(ActiveReplay { readers, filter: order.filter, interval_ns, next_ns: now });
        self.status = ReplayStatus { running: true, began_ns: unix_now(), ..ReplayStatus::default() };
        self.to_groups = ToGroups::default();
        self.source.wanted.begin();
        Ok(())
    }

    /// Returns the dead letter that a replayed event came from, and the event's original arrival time.
    pub fn was(&self, number: u32) -> Option<(Reference, u64)> {
        let underway = self.underway.get(number as usize).copied().flatten()?;
        Some((self.replays.reference(number)?, underway.arrival_ns))
    }

    /// Records that a replayed event failed again and is now stored in `queue` at `offset`.
    pub fn stored_again(&mut self, number: u32, queue: LetterQueue, offset: u64) {
        let Some((was, _)) = self.was(number) else { return };
        if was.queue != queue {
            self.removals.push_back(Removal { was, after: Some((queue, offset)) });
        }
        if let Some(Some(underway)) = self.underway.get_mut(number as usize) {
            underway.stored_again = true;
            if underway.told {
                self.end(number);
            }
        }
    }

    fn end(&mut self, number: u32) {
        if self.underway[number as usize].take().is_some() {
            self.free.push(number);
        }
    }

    /// Returns whether a step may have work to do.
    pub fn is_busy(&self) -> bool {
        self.status.running || !self.removals.is_empty()
    }

    fn has_none_in_flight(&self) -> bool {
        self.free.len() == REPLAYED_MAX && self.to_groups.is_idle()
    }

    /// Runs one duty cycle and returns the amount of work done.
    pub fn step(
        &mut self,
        queues: &mut Queues<'_>,
        consumers: Option<&ConsumerLetterReceiver>,
        counters: &mut Counters,
        (now, time_ns): (Nanos, u64),
    ) -> usize {
        let mut work = self.process_acks() + self.process_group_responses(consumers);
        work += self.remove(queues, time_ns);
        self.source.pool.reclaim();
        if self.source.state.get() == State::Draining {
            let refused_count = std::iter::from_fn(|| self.to_groups.take_refused()).count();
            self.status.is_interrupted |= self.running.take().is_some() || self.carry.is_some() || refused_count > 0;
            self.carry.take().into_iter().for_each(|next| self.end(next.number));
        }
        if self.filled.is_none() {
            work += self.fill(queues, consumers, now);
        }
        self.push(counters, now);
        if self.status.running && self.running.is_none() && self.has_none_in_flight() {
            self.status.running = false;
            self.source.wanted.end();
            let ReplayStatus { replayed, processed, duplicate, dead_lettered, kept, returned, .. } = self.status;
            tracing::info!(
                target: LOG_TARGET, replayed, processed, duplicate, dead_lettered, kept, returned,
                "dead letter replay {}", if self.status.is_interrupted { "interrupted" } else { "finished" }
            );
        }
        work
    }

    /// Processes the acks of completed events. Returns the number of acks processed.
    fn process_acks(&mut self) -> usize {
        let mut count = 0;
        for link in 0..self.source.acks.len() {
            while let Some(ack) = self.source.acks[link].take() {
                self.ended(ack);
                count += 1;
            }
            self.source.acks[link].release();
        }
        count
    }

    fn ended(&mut self, ack: Ack) {
        let number = ack.ordinal;
        let Some((was, _)) = self.was(number) else { return };
        let of_group = self.underway[number as usize].is_some_and(|underway| underway.of_group);
        match (ack.told.ended(), ack.told.is_duplicate()) {
            // The event is a duplicate of its own log record, so the group will not receive it.
            (Ended::Well, true) if of_group => {
                self.status.kept += 1;
                if !std::mem::replace(&mut self.to_groups.has_duplicates, true) {
                    tracing::warn!(
                        target: LOG_TARGET,
                        "dead letters stay in the queue: their group or log record is gone, and as new events they are \
                         duplicates. Create the group again, or replay them after dedup.window_ms"
                    );
                }
            }
            (Ended::Well, duplicate) => {
                *if duplicate { &mut self.status.duplicate } else { &mut self.status.processed } += 1;
                self.removals.push_back(Removal { was, after: None });
            }
            (Ended::DeadLettered, false) if ack.told == AckStatus::DEAD_LETTERED_BY_LEADER => {
                self.status.dead_lettered += 1;
                self.removals.push_back(Removal { was, after: None });
            }
            (Ended::DeadLettered, false) => {
                self.status.dead_lettered += 1;
                if let Some(Some(underway)) = self.underway.get_mut(number as usize)
                    && !underway.stored_again
                {
                    underway.told = true;
                    return;
                }
            }
            (Ended::DeadLettered | Ended::Lost, _) => self.status.kept += 1,
        }
        self.end(number);
    }

    /// Removes the dead letters whose replay has completed.
    fn remove(&mut self, queues: &mut Queues<'_>, time_ns: u64) -> usize {
        let mut count = 0;
        while let Some(Removal { was, after }) = self.removals.front() {
            if after.is_some_and(|(queue, offset)| queues.of(queue).log().durable_offset() <= offset) {
                break;
            }
            if queues.of(was.queue).remove(was.position(), true, time_ns).is_err() {
                break;
            }
            self.removals.pop_front();
            count += 1;
        }
        count
    }

    /// Copies the next dead letters into a slot.
    fn fill(&mut self, queues: &mut Queues<'_>, consumers: Option<&ConsumerLetterReceiver>, now: Nanos) -> usize {
        let has_next = self.running.is_some() || self.carry.is_some() || self.to_groups.has_refused();
        if !self.source.state.get().takes_in() || !has_next {
            return 0;
        }
        let Some(mut slot) = self.source.pool.acquire() else { return 0 };
        let (mut frames, mut at) = (Vec::new(), 0);
        while frames.len() < BURST {
            let next = self.carry.take().or_else(|| self.next_refused()).or_else(|| self.next(queues, consumers, now));
            let Some(next) = next else { break };
            let body = &next.frame[LENGTH_BYTES..];
            let bytes = self.source.pool.bytes_mut(&mut slot);
            if at + TaggedFrame::slot_bytes(body) > bytes.len() {
                self.carry = Some(next);
                break;
            }
            let offset = TaggedFrame { body, user: next.user, ordinal: next.number }.write(bytes, &mut at);
            frames.push((ParsedFrame { offset, ..next.parsed }, next.connection));
        }
        if frames.is_empty() {
            self.source.pool.give_back(slot);
            return 0;
        }
        self.filled = Some((slot, frames));
        1
    }

    /// Assigns a replay number to a dead letter, if one is free.
    fn prepare(
        &mut self,
        was: Reference,
        arrival_ns: u64,
        user: UserTag,
        frame: Vec<u8>,
        of_group: bool,
    ) -> Option<PreparedLetter> {
        // This cannot fail, because the frame has been parsed before.
        self.source.parser.datagram(&frame, &mut self.parsed).ok()?;
        let parsed = self.parsed.first().copied()?;
        let number = self.free.pop()?;
        self.underway[number as usize] = Some(InFlight { arrival_ns, stored_again: false, told: false, of_group });
        self.replays.set(number, was);
        let connection = match was.queue {
            LetterQueue::Failed => REPLAY,
            LetterQueue::Shed => REPLAY_UNCLAIMED,
        };
        Some(PreparedLetter { parsed, number, connection, user, frame })
    }

    /// Returns the next dead letter that its group has not accepted.
    fn next_refused(&mut self) -> Option<PreparedLetter> {
        self.free.last()?;
        let letter = self.to_groups.take_refused()?;
        self.prepare(letter.receipt.letter, letter.arrival_ns, letter.user, letter.frame, true)
    }

    /// Returns the next dead letter to replay as an event, if the rate limit allows one. Sends those before it to their
    /// groups.
    fn next(
        &mut self,
        queues: &mut Queues<'_>,
        consumers: Option<&ConsumerLetterReceiver>,
        now: Nanos,
    ) -> Option<PreparedLetter> {
        let running = self.running.as_mut().filter(|_| !self.free.is_empty())?;
        let mut sent_count = 0;
        while let Some((queue, reader, end)) = running.readers.front_mut() {
            if now < running.next_ns || sent_count == CYCLE_GROUP_LETTERS || !self.to_groups.has_room() {
                return None;
            }
            let letter = match queues.of(*queue).read_next(reader) {
                Ok(Some(letter)) if letter.offset < *end => letter,
                ended => {
                    self.status.is_interrupted |= ended.is_err();
                    log_failure(*queue, ended.err());
                    running.readers.pop_front();
                    continue;
                }
            };
            if !running.filter.matches(&letter) {
                continue;
            }
            let is_whole = self.source.parser.datagram(letter.frame, &mut self.parsed).is_ok();
            let fits =
                is_whole && TaggedFrame::slot_bytes(&letter.frame[LENGTH_BYTES..]) <= self.source.pool.slot_bytes();
            if !fits || self.parsed.is_empty() || is_without_payload(&letter) {
                self.status.without_payload += u64::from(is_without_payload(&letter));
                self.status.kept += 1;
                continue;
            }
            // Unused rate accumulates only briefly, which limits bursts.
            running.next_ns = running.next_ns.max(now.saturating_sub(BEHIND_MAX_NS)) + running.interval_ns;
            let was = Reference { queue: *queue, epoch: letter.epoch, offset: letter.offset };
            let Some(group) = letter.consumer else {
                let arrival_ns = letter.arrival_ns.unwrap_or(letter.time_ns);
                let user = letter.user;
                let frame = letter.frame.to_vec();
                return self.prepare(was, arrival_ns, user, frame, false);
            };
            sent_count += 1;
            if let Err(error) = self.to_groups.send((was, &letter), group, queues.of(was.queue), consumers) {
                self.status.is_interrupted = true;
                log_failure(was.queue, Some(error));
                break;
            }
        }
        self.running = None;
        None
    }

    /// Sends the filled slot's events to the dispatcher, if its queue has space.
    fn push(&mut self, counters: &mut Counters, now: Nanos) {
        let Some((slot, frames)) = self.filled.take() else { return };
        let source = &mut self.source;
        let Some(claim) = source.queue.claim(frames.len()) else {
            self.filled = Some((slot, frames));
            return;
        };
        counters.add(Counter::EVENTS_REPLAYED, frames.len() as u64);
        self.status.replayed += frames.len() as u64;
        let mut maker = source.pool.seal(slot, frames.len() as u32, now, Peer::NONE);
        claim.fill_with(|index| {
            let (frame, connection) = frames[index];
            let shape = Shape::new(frame.shape.head() | FLAG_ACK, frame.shape.topic_length());
            let route = Route { shape, topic: frame.topic_hash, connection, arrival_delta_ns: 0 };
            maker.make(frame.offset, frame.length, route)
        });
        drop(maker);
        source.waker.wake();
    }

    /// Returns the time at which the replayer next has work, if known.
    pub fn due_ns(&self, now: Nanos) -> Option<Nanos> {
        let waits = self.filled.is_some() || !self.removals.is_empty() || self.to_groups.has_refused();
        let running = self.running.as_ref().filter(|_| !self.free.is_empty() && self.to_groups.has_room());
        running.map(|running| running.next_ns.max(now)).into_iter().chain(waits.then_some(now + RETRY_NS)).min()
    }

    pub fn housekeeping(&mut self) {
        self.source.pool.reclaim();
        self.source.pool.publish_gauges();
        let draining = self.source.state.get() == State::Draining;
        self.drain.set(draining && self.running.is_none() && self.filled.is_none());
    }

    /// Finishes the replay at shutdown. Call this after all events have completed and the queues have been synced.
    /// Returns `false` if any remaining dead letter may also have a copy in the event log or in the other queue.
    pub fn close(&mut self, queues: &mut Queues<'_>, consumers: Option<&ConsumerLetterReceiver>, time_ns: u64) -> bool {
        self.process_acks();
        self.process_group_responses(consumers);
        self.remove(queues, time_ns);
        if let Some((slot, _)) = self.filled.take() {
            self.source.pool.give_back(slot);
        }
        self.removals.is_empty() && self.has_none_in_flight()
    }
}

const BEHIND_MAX_NS: Nanos = 10_000_000;
/// Polling interval while waiting for queue space.
const RETRY_NS: Nanos = 500_000;

fn log_failure(queue: LetterQueue, error: Option<StorageError>) {
    if let Some(error) = error {
        tracing::error!(
            target: LOG_TARGET, queue = queue.as_str(), %error,
            "dead letter replay failed; the remaining dead letters stay in the queue"
        );
    }
}
