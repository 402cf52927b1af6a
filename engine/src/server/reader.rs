//! Serves one connection: reads its socket into the agent's slot, and publishes whole frames there as events.
//!
//! - **Thread**: the ingest agent's. **In**: a connection that may have bytes. **Out**: events, through the [`Intake`];
//!   answers to the client; what is to become of the connection.
//! - **Overload**: without credit, slot or room for an unfinished frame nothing is read, and the kernel's window
//!   stops the sender. Bytes that were read ahead of the credit wait in the connection's reassembly buffer, in order.
//! - **Invariant**: only bytes of published frames are sealed in a slot. What follows them there has been copied to
//!   the connection's reassembly buffer before another connection is served, and is overwritten by the next read.

mod ending;
mod large;
mod publish;

use std::collections::VecDeque;

use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::acks::{AckInlet, Acks};
use super::connection::{Connection, Phase};
use super::control::hello_answer;
use super::gate::RefusedRequest;
use super::large_slots::LargeSlots;
use super::reassembly::ReassemblyPool;
use super::scan::Stop;
use super::{ClassOf, Credits, TcpOptions};
use crate::frame::{Class, LENGTH_BYTES, ParsedFrame, Parser, Shape};
use crate::ingest::Intake;
use crate::memory::{FramePool, OpenSlot, Peer};
use crate::metrics::Counter;
use crate::queue::{ClassSet, Lane, Progress};
use crate::replication::Topics;
use crate::runtime::clock::Nanos;
use crate::subscribe::SubscriptionLink;

/// An open slot is closed at this age: an event's arrival is a u32 of nanoseconds after its slot's.
const SLOT_AGE_NS: Nanos = 1_000_000_000;
/// A slot is closed when less than this part of it is left, because reading so few bytes is not worth a system call.
const SMALLEST_READ_PART: usize = 16;
/// The least a read asks for when credit is short.
const READ_BYTES_MIN: usize = 512;
/// The part of the slots that may hold events on their way to the dispatcher.
const SLOTS_AHEAD: usize = 8;
/// Frames published at once: what a slot of 64 KiB can hold of the smallest.
const FRAMES_MAX: usize = Parser::max_frames(64 << 10);
/// Time that a client has to read the last answer and to close its connection.
pub(super) const LINGER_NS: Nanos = 2_000_000_000;
/// Bytes that a client may send in that time. A client that may have acknowledgements to read has no such limit.
const LINGER_BYTES: usize = 16 << 20;
/// Bytes discarded by one system call.
const DISCARD_BYTES: usize = 64 << 10;

/// What a connection needs next after it was served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Nothing to do until epoll announces something.
    Idle,
    /// There is more to do: its byte budget is used up.
    Again,
    /// It waits for credit or a free slot.
    NoRoom,
    /// It waits for a large slot for a frame of this class.
    NoLarge(Class),
    /// It waits until the class of its next frame, or the cluster, is no longer full.
    LaneFull(Lane),
    /// It waits until other connections have fewer outstanding acknowledgements.
    NoAckRoom,
    /// Its user has used up a rate.
    RateUsedUp,
    /// It waits until the delivery agent takes its next request.
    NoRequestRoom,
    Close,
}

/// Bytes that were read with `MSG_PEEK`: they are in the slot, and still in the socket.
struct Peeked {
    /// The number of bytes before them, from the reassembly buffer.
    front: usize,
    count: usize,
    /// The socket held no more.
    all: bool,
}

/// The result of one step of serving a connection.
enum Step {
    Go,
    Done(Outcome),
}

pub(super) struct Reader {
    pub(super) large: LargeSlots,
    pub(super) reassembly: ReassemblyPool,
    pub(super) acks: Acks,
    open: Option<OpenSlot>,
    frames: Vec<ParsedFrame>,
    /// Buffer for bytes that are discarded; with MSG_TRUNC the kernel writes nothing to it.
    discard: Box<[u8]>,
    hello_answer: Vec<u8>,
    /// The same for engines whose clients need an identity.
    hello_answer_with_auth: Vec<u8>,
    /// Frames of the last scan that were refused, and request an acknowledgement.
    refused: Vec<RefusedRequest>,
    class_of: ClassOf,
    pub(super) replicated: Option<Topics>,
    pub(super) subscriptions: Option<SubscriptionLink>,
    credits: Credits,
    /// Events accepted so far.
    accepted: u64,
    /// The dispatcher's last report.
    progress: Progress,
    /// For each closed slot that may hold events on their way to the dispatcher, the number of events accepted when it was closed.
    ahead: VecDeque<u64>,
    stalled: bool,
    /// Events were published and the dispatcher has not been woken since.
    published: bool,
    budget_bytes: usize,
    large_wait_ns: Nanos,
    large_fill_ns: Nanos,
    /// An earlier connection waits for credit or a slot.
    pub(super) room_is_queued: bool,
    /// Classes for which an earlier connection waits for a large slot.
    pub(super) large_queued: ClassSet,
    /// Time of the current duty cycle.
    now: Nanos,
}

impl Reader {
    pub(super) fn new(
        options: &TcpOptions,
        large: FramePool,
        class_of: ClassOf,
        inlet: AckInlet,
    ) -> Result<Self, String> {
        let reassembly = ReassemblyPool::new(options.carry_bytes).map_err(|error| {
            format!(
                "cannot allocate {} bytes for unfinished TCP frames (tcp.carry_bytes): {error}",
                options.carry_bytes
            )
        })?;
        let hello = |has_auth| hello_answer(options, has_auth);
        Ok(Self {
            large: LargeSlots::new(large),
            reassembly,
            acks: Acks::new(inlet, options.ack_wait_ns),
            open: None,
            frames: Vec::with_capacity(FRAMES_MAX),
            discard: vec![0; DISCARD_BYTES].into(),
            hello_answer: hello(false),
            hello_answer_with_auth: hello(true),
            refused: Vec::new(),
            class_of,
            replicated: None,
            subscriptions: options.subscriptions.clone(),
            credits: options.credits.clone(),
            accepted: 0,
            progress: Progress::default(),
            ahead: VecDeque::new(),
            stalled: false,
            published: false,
            budget_bytes: options.connection_budget_bytes.max(1),
            large_wait_ns: options.large_wait_ns,
            large_fill_ns: options.large_fill_ns,
            room_is_queued: false,
            large_queued: ClassSet::default(),
            now: 0,
        })
    }

    /// Clients need an identity: makes room for what they are refused.
    pub(super) fn expect_identities(&mut self) {
        self.hello_answer = std::mem::take(&mut self.hello_answer_with_auth);
        self.refused.reserve(FRAMES_MAX);
    }

    /// On the agent's thread, before the first duty cycle.
    pub(super) fn start(&mut self, intake: &Intake) {
        self.ahead.reserve(intake.pool.slots() + 1);
        // A thread's first use of the topic table allocates.
        (self.class_of)(0, Shape::default(), b"");
    }

    /// Reads the dispatcher's report on its progress.
    pub(super) fn refresh_progress(&mut self) {
        self.progress = self.credits.feedback.read();
        while self.ahead.front().is_some_and(|accepted| *accepted <= self.progress.dispatched) {
            self.ahead.pop_front();
        }
    }

    pub(super) fn is_full(&self, lane: Lane) -> bool {
        self.progress.full.has_lane(lane) || (lane == Lane::Replicated && self.acks.is_cluster_full())
    }

    pub(super) fn take_published(&mut self) -> bool {
        std::mem::take(&mut self.published)
    }

    /// Closes the open slot if it is too old; without `now` at any age.
    pub(super) fn close_slot(&mut self, intake: &mut Intake, now: Option<Nanos>) {
        let is_due =
            |open: &OpenSlot| now.is_none_or(|now| now.saturating_sub(intake.pool.arrival_ns(open)) >= SLOT_AGE_NS);
        if let Some(open) = self.open.take_if(|open| is_due(open)) {
            intake.pool.close(open);
            if self.accepted > self.progress.dispatched {
                self.ahead.push_back(self.accepted);
            }
        }
    }

    pub(super) fn housekeeping(&mut self, intake: &mut Intake, now: Nanos) {
        self.close_slot(intake, Some(now));
        self.large.housekeeping();
        self.acks.housekeeping();
    }

    /// Serves a connection up to its byte budget. Returns what it needs next, and the number of bytes processed.
    pub(super) fn serve(&mut self, c: &mut Connection, intake: &mut Intake, now: Nanos) -> (Outcome, usize) {
        self.now = now;
        self.refresh_progress();
        let mut left = self.budget_bytes;
        let outcome = loop {
            let step = match c.phase {
                Phase::Closing { .. } => self.linger(c, &mut left),
                Phase::Finishing => self.finish(c, intake),
                Phase::Open => self.step(c, intake, now, &mut left),
            };
            match step {
                Step::Done(outcome) => break outcome,
                Step::Go if left == 0 || intake.is_blocked() => break Outcome::Again,
                Step::Go => {}
            }
        };
        self.flush(c, intake);
        (outcome, self.budget_bytes - left)
    }

    /// Writes answers and acknowledgements as far as the socket takes them, never one inside the other.
    pub(super) fn flush(&mut self, c: &mut Connection, intake: &mut Intake) {
        if !c.may_write() {
            return;
        }
        if c.acks.is_mid_frame() {
            self.acks.send(&mut c.acks, &c.socket, &mut intake.counters, self.now);
        }
        c.flush();
        if c.acks.has_queued() && c.out.is_empty() {
            self.acks.send(&mut c.acks, &c.socket, &mut intake.counters, self.now);
        } else if c.acks.has_queued() {
            self.acks.wait_for_client(&mut c.acks, self.now);
        }
        c.has_written();
    }

    /// Sends the acknowledgements of a connection without reading it.
    pub(super) fn flush_acks(&mut self, c: &mut Connection, intake: &mut Intake, now: Nanos) {
        self.now = now;
        self.flush(c, intake);
    }

    /// What the connection waits for if it may not be read because of its acknowledgements; `None` if it may.
    fn held_by_acks(&mut self, c: &mut Connection, intake: &mut Intake) -> Option<Outcome> {
        if c.acks.has_queued() {
            self.flush(c, intake);
        }
        c.held_by_acks |= c.acks.has_queued();
        // It is served again when its own acknowledgements arrive or are sent.
        if c.acks.has_queued() || (c.held_by_acks && self.acks.share_left(&c.acks) == 0) {
            return Some(Outcome::Idle);
        }
        if c.held_by_acks && self.acks.room() == 0 {
            return Some(Outcome::NoAckRoom);
        }
        c.held_by_acks = false;
        None
    }

    fn step(&mut self, c: &mut Connection, intake: &mut Intake, now: Nanos, left: &mut usize) -> Step {
        if (c.held_by_acks || c.acks.has_queued())
            && let Some(outcome) = self.held_by_acks(c, intake)
        {
            return Step::Done(outcome);
        }
        if !c.can_answer() {
            return Step::Done(Outcome::Idle);
        }
        if let Some(lane) = c.waits_for {
            if self.is_full(lane) {
                return Step::Done(Outcome::LaneFull(lane));
            }
            c.waits_for = None;
        }
        // A drain takes in what has come, and a large frame that has begun is not to stall.
        if let Some(gate) = &c.gate
            && (c.has_pending() || c.readable)
            && c.drain_left.is_none()
            && c.large.is_none()
            && gate.is_held_back(c.frame_bytes, now)
        {
            return Step::Done(Outcome::RateUsedUp);
        }
        if c.has_pending() {
            return match self.has_credit(intake) {
                false => Step::Done(Outcome::NoRoom),
                true if c.large.is_some() => self.publish_large(c, intake, now),
                true => self.publish_buffered(c, intake, now, left),
            };
        }
        if c.large.is_none() && c.needed > intake.pool.slot_bytes() {
            return self.reserve_large(c, intake, now);
        }
        if !c.readable || c.drain_left == Some(0) {
            // The end of a relayed stream comes from its relay.
            let draining = c.drain_left.is_some() && c.origin.is_none();
            return if draining { self.finish_for_drain(c, intake) } else { Step::Done(Outcome::Idle) };
        }
        if c.large.is_some() {
            return self.fill_large(c, intake, now, left);
        }
        if !self.has_credit(intake) {
            return Step::Done(Outcome::NoRoom);
        }
        self.read(c, intake, now, left)
    }

    /// The number of events that may still be accepted.
    fn credit(&self) -> u64 {
        self.credits.left(self.accepted, &self.progress)
    }

    /// Whether the current connection may publish events now.
    fn has_credit(&mut self, intake: &mut Intake) -> bool {
        let stalled = self.credits.free(self.accepted, &self.progress) == 0;
        if stalled && !self.stalled {
            intake.counters.add(Counter::TCP_CREDIT_STALLS, 1);
        }
        self.stalled = stalled;
        self.credit() > 0 && !self.room_is_queued
    }

    /// Makes the connection wait, because the class of its next frame is full.
    fn wait_for_lane(&self, c: &mut Connection, intake: &mut Intake, lane: Lane) {
        c.waits_for = Some(lane);
        intake.counters.add(Counter::TCP_CLASS_WAITS, 1);
    }

    /// Makes sure that the open slot is young enough and has `room` left, or opens another one. False: no slot is free.
    fn ensure_slot(&mut self, intake: &mut Intake, room: usize, now: Nanos) -> bool {
        let slot_bytes = intake.pool.slot_bytes();
        self.close_slot(intake, Some(now));
        if self.open.as_ref().is_some_and(|open| slot_bytes - open.sealed() >= room) {
            return true;
        }
        self.close_slot(intake, None);
        let may_open = self.ahead.len() < (intake.pool.slots() / SLOTS_AHEAD).max(1);
        let slot = may_open.then(|| intake.pool.acquire()).flatten();
        // Connections share the slot, so it has no peer; events tell them apart by number.
        self.open = slot.map(|slot| intake.pool.open(slot, now, Peer::NONE));
        self.open.is_some()
    }

    /// Reads once, behind the buffered bytes, and publishes the frames that are whole now.
    fn read(&mut self, c: &mut Connection, intake: &mut Intake, now: Nanos, left: &mut usize) -> Step {
        let slot_bytes = intake.pool.slot_bytes();
        let (front, needed) = (c.partial.len(), c.needed.max(LENGTH_BYTES));
        if !self.ensure_slot(intake, needed.max(slot_bytes / SMALLEST_READ_PART), now) {
            return Step::Done(Outcome::NoRoom);
        }
        let by_credit = self.credit().saturating_mul(c.frame_bytes.into()).max(READ_BYTES_MIN as u64);
        let Some(open) = self.open.as_mut() else { return Step::Done(Outcome::NoRoom) };
        let room = slot_bytes - open.sealed() - front;
        let missing = needed.saturating_sub(front).max(1);
        // By the connection's typical frame, so that a read seldom brings more frames than may be published.
        let by_credit = usize::try_from(by_credit).unwrap_or(usize::MAX);
        let want = (*left).min(by_credit).max(missing).min(room).min(c.drain_left.unwrap_or(usize::MAX));
        // Any part of the bytes may have to be buffered.
        let peek = !self.reassembly.can_hold(&c.partial, front + want);
        let flags = if peek { RecvFlags::PEEK } else { RecvFlags::empty() };
        let received = c.receive(&mut intake.pool.spare_mut(open)[front..front + want], flags);
        let count = match received {
            Ok(0) => return self.ended(c, intake),
            Ok(count) => count,
            Err(Errno::AGAIN) => {
                c.readable = false;
                return Step::Go;
            }
            Err(_) => return self.close_now(c, intake),
        };
        *left -= count.min(*left);
        c.last_active = now;
        let is_dry = c.is_dry(count, want);
        if is_dry && !c.hangup {
            c.readable = false;
        }
        if peek {
            return self.publish_peeked(c, intake, now, Peeked { front, count, all: is_dry });
        }
        count_received(c, intake, count);
        let bytes = &mut intake.pool.spare_mut(open)[..front + count];
        if front + count < needed {
            // Not whole yet: only the new bytes are copied, so each byte of a frame is copied once, however small the reads.
            self.reassembly.append(&mut c.partial, &bytes[front..]);
            c.needed = needed;
            intake.counters.add(Counter::REASSEMBLY_COPIED_BYTES, count as u64);
            return Step::Go;
        }
        bytes[..front].copy_from_slice(self.reassembly.bytes(&c.partial));
        let scan = self.scan_slot(c, intake, front + count);
        let sealed = self.publish(c, intake, &scan, now);
        self.reassembly.clear(&mut c.partial);
        if !matches!(scan.stop, Stop::Fatal(_)) {
            self.buffer_tail(c, intake, scan.consumed - sealed, front + count - scan.consumed);
        }
        self.stopped(c, intake, scan.stop)
    }
}

/// Counts bytes that were taken from the socket.
fn count_received(c: &mut Connection, intake: &mut Intake, count: usize) {
    intake.counters.add(Counter::BYTES_RECEIVED, count as u64);
    c.drain_left = c.drain_left.map(|left| left.saturating_sub(count));
}
