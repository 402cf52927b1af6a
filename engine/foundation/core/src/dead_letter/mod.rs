//! The dead letter queue, which stores events that could not be processed together with the reason.
//!
//! - **Threads**: each agent that produces dead letters owns a [`DeadLetterSender`]. The [`DeadLetterAgent`] copies
//!   them into two bounded rings, one for failed events and one for shed events, so that load shedding cannot evict a
//!   poison message. If a data directory is configured, the storage crate's `LetterAgent` writes them to disk
//!   instead.
//! - **Overload**: shed events are rate limited in bytes per second. Events over the limit, or that find the link full,
//!   are counted as `lost` with a reason. When a ring is full, the oldest records are evicted and counted.
//! - **Invariant**: received = replayed + purged + evicted + held.

mod byte_ring;
mod shed_budget;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::acks::{AckStatus, is_replay};
use crate::clock::Nanos;
use crate::counters::{Counter, Counters, DeadLetterReason, LostReason, NO_QUORUM};
use crate::dedup::ClaimToken;
use crate::fault::{self, Stage};
use crate::frame::{Class, FLAGS_RESERVED};
use crate::memory::{Event, Frames, Releaser};
use crate::queue::spsc;
use crate::runtime::agent::{Agent, Cycle};
use crate::runtime::waker::Waker;

pub use byte_ring::ByteRing;
pub use shed_budget::ShedBudget;

/// An event in transit to the dead letter queue.
#[derive(Debug)]
#[non_exhaustive]
pub struct DeadLetter {
    pub event: Event,
    pub class: Class,
    pub reason: DeadLetterReason,
    /// The handler's rejection message, or additional detail about `reason`.
    pub rejection: Option<&'static str>,
    /// The event's claim token. Set if the claim must be settled once the dead letter is on disk.
    pub token: Option<ClaimToken>,
}

/// The result of sending an event to the dead letter queue. It determines who must settle the event's claim.
#[must_use = "the event must be acknowledged and its claim settled"]
#[derive(Debug)]
pub enum Sent {
    /// The event was dead-lettered and is complete. The caller must acknowledge it.
    Kept(Option<ClaimToken>),
    /// The event completes once it is on disk. The dead letter writer then settles its claim and acknowledges it.
    Later,
    /// The dead letter could not be stored. The caller must acknowledge the event as lost.
    Lost(LostReason, Option<ClaimToken>),
}

/// A shared flag that is set while dead letters cannot be written to disk.
#[derive(Clone, Debug, Default)]
pub struct Refusing(Arc<AtomicBool>);

impl Refusing {
    /// Sets the flag. Called by the dead letter writer.
    pub fn set(&self, refusing: bool) {
        // Relaxed: it is harmless if senders see the change a few dead letters late.
        self.0.store(refusing, Ordering::Relaxed);
    }

    pub fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// One agent's sender for dead letters.
pub struct DeadLetterSender {
    link: spsc::Producer<DeadLetter>,
    /// `None` during a shutdown.
    budget: Option<ShedBudget>,
    /// Wakes the dead letter agent's runner. `None` if the sender is on the same runner.
    waker: Option<Waker>,
    /// Set if dead letters are written to disk, in which case the disk's speed limits how fast the link drains. The
    /// flag inside reports write failures.
    disk: Option<Refusing>,
    /// The handler's rejection message for the next event.
    rejection: Option<&'static str>,
    /// The time at which to check the link again, while it is full.
    due_ns: Option<Nanos>,
}

/// Polling interval while the link is full. Senders are not woken when space becomes available.
const RETRY_NS: Nanos = 500_000;

impl DeadLetterSender {
    pub fn new(link: spsc::Producer<DeadLetter>, budget: ShedBudget, waker: Option<Waker>) -> Self {
        Self { link, budget: Some(budget), waker, disk: None, rejection: None, due_ns: None }
    }

    pub fn with_budget(self, budget: ShedBudget) -> Self {
        Self { budget: Some(budget), ..self }
    }

    /// Keeps shed events at any rate from now on. A shutdown has only a bounded number left, and must not lose them.
    pub fn lift_budget(&mut self) {
        // Other senders may have no clone of the budget, and the data path must not free memory.
        crate::memory::off_data_path(|| self.budget = None);
    }

    /// Returns whether the budget allows a shed event of `length` bytes.
    pub fn has_budget(&self, length: u32, now: Nanos) -> bool {
        self.budget.as_ref().is_none_or(|budget| budget.has(length, now))
    }

    /// Marks this sender as feeding a `LetterAgent`, which writes to disk.
    pub fn to_disk(self, refusing: Refusing) -> Self {
        Self { disk: Some(refusing), ..self }
    }

    fn is_refused(&self) -> bool {
        self.disk.as_ref().is_some_and(Refusing::get)
    }

    /// Returns how many of `count` events can be processed now, leaving room in the link to dead-letter all of them.
    /// There is no limit for an in-memory dead letter queue, because it drains the link immediately.
    #[inline]
    pub fn fits(&mut self, count: usize, now: Nanos) -> usize {
        if self.disk.is_none() || count == 0 { count } else { self.fits_link(count, now) }
    }

    #[cold]
    fn fits_link(&mut self, count: usize, now: Nanos) -> usize {
        let fitting = if self.is_refused() { count } else { self.link.room(count).min(count) };
        self.due_ns = (fitting == 0).then_some(now + RETRY_NS);
        fitting
    }

    /// Returns the time at which to call [`fits`](Self::fits) again, if it last returned 0.
    pub fn due_ns(&self) -> Option<Nanos> {
        self.due_ns
    }

    /// Sets the handler's rejection message for the next event passed to [`send`](Self::send).
    pub fn explain(&mut self, text: &'static str) {
        self.rejection = Some(text);
    }

    /// Sets the rejection message for the next event passed to [`send`](Self::send). The message states that the event
    /// could not be buffered while the cluster had no leader.
    pub fn explain_no_quorum(&mut self) {
        self.rejection = Some(NO_QUORUM);
    }

    /// Returns whether [`send`](Self::send) would now keep a shed event of `length` bytes.
    pub fn would_keep(&mut self, length: u32, now: Nanos) -> bool {
        self.has_budget(length, now) && !self.is_refused() && self.link_has_room()
    }

    /// Counts the flows of a set too, so that the writer's buffer can absorb a full link. It has 2 KiB for each slot, which is
    /// enough for three printed flows.
    fn link_has_room(&mut self) -> bool {
        let extra = self.link.extra() as usize / 3;
        self.link.room(extra + 1) > extra
    }

    /// Returns the number of dead letters in the link, which still hold their slots.
    pub fn in_transit(&mut self) -> u64 {
        self.link.refresh();
        self.link.occupied()
    }

    /// Sends an event to the dead letter queue, or drops it and releases its frame immediately. Updates the counter for
    /// either outcome.
    pub fn send(
        &mut self,
        event: Event,
        (class, reason, token): (Class, DeadLetterReason, Option<ClaimToken>),
        now: Nanos,
        counters: &mut Counters,
        releaser: &mut Releaser,
    ) -> Sent {
        let is_explained = matches!(reason, DeadLetterReason::Rejected | DeadLetterReason::LinkFull);
        let rejection = self.rejection.take().filter(|_| is_explained);
        let has_quorum = ack_status(reason, rejection) != AckStatus::NO_QUORUM;
        let count = event.count();
        let mut lose = |event, reason, token| {
            counters.add(Counter::lost(reason), count);
            releaser.release(event);
            Sent::Lost(reason, token)
        };
        if reason.is_shed() && self.budget.as_ref().is_some_and(|budget| !budget.take(ShedBudget::cost_of(&event), now))
        {
            return lose(event, LostReason::ShedOverBudget, token);
        }
        if self.is_refused() {
            return lose(event, LostReason::DeadLetterDisk, token);
        }
        if !self.link_has_room() {
            return lose(event, LostReason::DeadLetterLinkFull, token);
        }
        // A replayed event is already on disk.
        let ends_later = self.disk.is_some() && !is_replay(event.connection());
        let (token, kept) = if ends_later { (token, None) } else { (None, token) };
        self.link.add_extra(count - 1);
        let pushed = self.link.push(DeadLetter { event, class, reason, rejection, token });
        debug_assert!(pushed.is_ok(), "the link has room");
        counters.add(if has_quorum { Counter::dead_lettered(reason) } else { Counter::EVENTS_NO_QUORUM }, count);
        if ends_later { Sent::Later } else { Sent::Kept(kept) }
    }

    /// Returns whether the link has capacity for another event that is not [shed](DeadLetterReason::is_shed).
    pub fn has_room(&mut self) -> bool {
        self.link_has_room() || self.is_refused()
    }

    /// Publishes the sent dead letters to the receiver. Call this once per batch.
    #[inline]
    pub fn publish(&mut self) {
        if self.link.publish() > 0
            && let Some(waker) = &self.waker
        {
            waker.wake();
        }
    }
}

impl DeadLetter {
    /// Returns the status that the event's publisher receives.
    pub fn ack_status(&self) -> AckStatus {
        ack_status(self.reason, self.rejection)
    }
}

fn ack_status(reason: DeadLetterReason, rejection: Option<&str>) -> AckStatus {
    match (reason, rejection) {
        (DeadLetterReason::LinkFull, Some(NO_QUORUM)) => AckStatus::NO_QUORUM,
        _ => AckStatus::dead_lettered(reason),
    }
}

/// Gauges for the number of records in the dead letter queue.
#[derive(Debug, Default)]
pub struct DeadLetterGauges {
    /// Number of dead letters held when the engine started.
    pub held_at_start: AtomicU64,
    pub held_failed: AtomicU64,
    pub held_shed: AtomicU64,
    /// The amount that this run has written to the shed queue on disk, in percent of its capacity.
    pub shed_received_percent: AtomicU64,
}

impl DeadLetterGauges {
    /// Returns the number of dead letters in both queues.
    pub fn held(&self) -> u64 {
        // Relaxed: the counts guard no data.
        self.held_failed.load(Ordering::Relaxed) + self.held_shed.load(Ordering::Relaxed)
    }
}

/// The agent that stores dead letters in memory.
pub struct DeadLetterAgent {
    name: String,
    links: Vec<spsc::Consumer<DeadLetter>>,
    failed: ByteRing,
    shed: ByteRing,
    frames: Frames,
    releaser: Releaser,
    counters: Counters,
    gauges: Arc<DeadLetterGauges>,
}

/// Maximum number of dead letters taken from one link per duty cycle.
const BURST: usize = 256;

impl DeadLetterAgent {
    pub fn new(
        name: String,
        links: Vec<spsc::Consumer<DeadLetter>>,
        failed: ByteRing,
        shed: ByteRing,
        frames: Frames,
    ) -> Self {
        let releaser = Releaser::new(frames.clone());
        Self { name, links, failed, shed, frames, releaser, counters: Counters::default(), gauges: Arc::default() }
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    pub fn gauges(&self) -> Arc<DeadLetterGauges> {
        self.gauges.clone()
    }

    fn keep(&mut self, letter: &DeadLetter) {
        let shed = letter.reason.is_shed();
        let ring = if shed { &mut self.shed } else { &mut self.failed };
        let header = [letter.reason as u8, letter.class as u8, letter.event.shape().head() & !FLAGS_RESERVED, 0];
        let topic_length = letter.event.shape().topic_length().to_be_bytes();
        let arrival = self.frames.arrival_ns(&letter.event).to_be_bytes();
        let stored = ring.push(&[&header, &topic_length, &arrival, self.frames.bytes(&letter.event)]);
        self.counters.add(Counter::DEAD_LETTERS_RECEIVED, 1);
        // A record that can never fit counts as evicted.
        self.counters.add(Counter::DEAD_LETTERS_EVICTED, stored.unwrap_or(1) as u64);
        if fault::doubles(Stage::DeadLetter) {
            self.counters.add(Counter::DEAD_LETTERS_RECEIVED, 1);
        }
    }
}

impl Agent for DeadLetterAgent {
    fn name(&self) -> &str {
        &self.name
    }

    fn duty_cycle(&mut self, _cycle: &Cycle) -> usize {
        let mut count = 0;
        for index in 0..self.links.len() {
            for _ in 0..self.links[index].available(BURST) {
                let Some(letter) = self.links[index].take() else { break };
                if !fault::drops(Stage::DeadLetter) {
                    self.keep(&letter);
                }
                self.releaser.release(letter.event);
                count += 1;
            }
            // Release the frames before the ring slots, so that an empty link implies that its frames have been
            // returned.
            self.releaser.flush();
            self.links[index].release();
        }
        count
    }

    fn housekeeping(&mut self, _now: Nanos) {
        self.gauges.held_failed.store(self.failed.len() as u64, Ordering::Release);
        self.gauges.held_shed.store(self.shed.len() as u64, Ordering::Release);
        self.counters.flush();
    }
}
