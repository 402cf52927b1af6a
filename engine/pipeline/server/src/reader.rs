//! Serves one connection: reads from its socket into the agent's open slot, and publishes complete frames as events.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Input**: a connection that may be readable.
//! - **Output**: events for the [`Intake`], responses to the client, and the connection's next step.
//! - **Overload**: nothing is read without credit, a slot and reassembly memory, so TCP flow control stops the sender.
//!   Bytes that were read beyond the available credit wait in the connection's reassembly buffer, in order.
//! - **Invariant**: only the bytes of published frames are sealed in a slot. Any bytes after them are copied to the
//!   connection's reassembly buffer before another connection is served, and the next read overwrites them.

mod ending;
mod large;
mod publish;

use std::collections::VecDeque;

use eventstream_core::frame::{Class, LENGTH_BYTES, ParsedFrame, Parser, Shape};
use eventstream_core::memory::{FramePool, OpenSlot, Peer};
use eventstream_core::queue::{ClassSet, Lane, Progress};
use eventstream_core::runtime::clock::Nanos;
use eventstream_ingest::Intake;
use eventstream_ingest::framing::stream::Framer;
use eventstream_metrics::Counter;
use eventstream_replication::Topics;
use eventstream_subscribe::SubscriptionLink;
use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::acks::{AckInlet, Acks};
use super::connection::{Connection, Phase};
use super::control::{AUTH_FEATURE, HelloResponse};
use super::gate::RefusedRequest;
use super::large_slots::LargeSlots;
use super::reassembly::ReassemblyPool;
use super::scan::Stop;
use super::{ClassOf, Credits, TcpOptions};

/// Maximum age of an open slot. An event's arrival time is stored as a `u32` offset from the slot's arrival time, in
/// nanoseconds.
const SLOT_AGE_NS: Nanos = 1_000_000_000;
/// A slot is closed when less than `1 / SMALLEST_READ_PART` of it is free, because a smaller read is not worth a system
/// call.
const SMALLEST_READ_PART: usize = 16;
/// Minimum read size when credit is low.
const READ_BYTES_MIN: usize = 512;
/// Events that are queued for the dispatcher may occupy at most `1 / SLOTS_AHEAD` of the slots.
const SLOTS_AHEAD: usize = 8;
/// Maximum number of frames published at once, which is the number of minimum-size frames in a 64 KiB slot.
const FRAMES_MAX: usize = Parser::max_frames(64 << 10);
/// Time allowed for a client to read the last response and close its connection.
pub(super) const LINGER_NS: Nanos = 2_000_000_000;
/// Maximum number of bytes discarded from a closing connection. The limit does not apply if the client may have acks to
/// read.
const LINGER_BYTES: usize = 16 << 20;
/// Maximum number of bytes discarded per system call.
const DISCARD_BYTES: usize = 64 << 10;

/// The next step for a connection after it has been served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The connection has nothing to do until epoll reports an event.
    Idle,
    /// The connection used up its byte budget and has more to process.
    Again,
    /// The connection is waiting for credit or a free slot.
    NoRoom,
    /// The connection is waiting for a large slot for a frame of this class.
    NoLarge(Class),
    /// The connection is waiting because the destination of its next frame is full. The destination is either a class
    /// or the cluster.
    LaneFull(Lane),
    /// The connection is waiting for other connections to free ack entries.
    NoAckRoom,
    /// The connection's user has reached a rate limit.
    RateLimited,
    /// The connection is waiting for space in the delivery agent's request queue.
    NoRequestRoom,
    /// The connection is waiting for capacity to dead-letter an oversized message.
    NoDeadLetterRoom,
    Close,
}

/// Bytes that were read with `MSG_PEEK`. They are in the slot, but also still in the socket.
struct Peeked {
    /// Number of bytes from the reassembly buffer that precede the peeked bytes.
    front: usize,
    count: usize,
    /// Whether the peek returned everything that was in the socket.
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
    pub(super) framer: Framer,
    open: Option<OpenSlot>,
    frames: Vec<ParsedFrame>,
    /// Buffer for discarding bytes. With `MSG_TRUNC`, the kernel does not write to it.
    discard: Box<[u8]>,
    pub(super) hello_response: HelloResponse,
    /// The refused frames from the last scan that requested an ack.
    refused: Vec<RefusedRequest>,
    class_of: ClassOf,
    pub(super) replicated: Option<Topics>,
    pub(super) subscriptions: Option<SubscriptionLink>,
    credits: Credits,
    /// Total number of events accepted.
    accepted: u64,
    /// The dispatcher's last report.
    progress: Progress,
    /// The value of `accepted` at the time each slot was closed, oldest first. An entry is removed once all of that
    /// slot's events have been dispatched.
    ahead: VecDeque<u64>,
    stalled: bool,
    /// Whether events were published since the dispatcher was last woken.
    published: bool,
    budget_bytes: usize,
    large_wait_ns: Nanos,
    large_fill_ns: Nanos,
    /// Whether another connection is already waiting for credit or a slot.
    pub(super) room_is_queued: bool,
    /// The classes for which another connection is already waiting for a large slot.
    pub(super) large_queued: ClassSet,
    /// Whether only subscribers are read, and only up to their next event, so that their acks still count.
    pub(super) is_paused: bool,
    /// The start time of the current duty cycle.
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
        Ok(Self {
            large: LargeSlots::new(large),
            reassembly,
            acks: Acks::new(inlet, options.ack_wait_ns),
            framer: Framer::default(),
            open: None,
            frames: Vec::with_capacity(FRAMES_MAX),
            discard: vec![0; DISCARD_BYTES].into(),
            hello_response: HelloResponse::new(options),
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
            is_paused: false,
            now: 0,
        })
    }

    /// Enables access control: advertises `auth`, and preallocates the list of refused frames.
    pub(super) fn enable_auth(&mut self) {
        self.hello_response.advertise(AUTH_FEATURE);
        self.refused.reserve(FRAMES_MAX);
    }

    /// Initializes the reader on the agent's thread, before the first duty cycle.
    pub(super) fn start(&mut self, intake: &Intake) {
        self.ahead.reserve(intake.pool.slots() + 1);
        // Use the topic table once now, because its first use on a thread allocates.
        (self.class_of)(0, Shape::default(), b"");
    }

    /// Reads the dispatcher's latest progress report.
    pub(super) fn refresh_progress(&mut self) {
        self.progress = self.credits.feedback.read();
        if self.is_paused {
            self.progress.full = ClassSet::ALL_LANES;
        }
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

    /// Closes the open slot if it is too old. If `now` is `None`, closes it regardless of age.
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

    /// Serves a connection up to its byte budget. Returns its next step and the number of bytes processed.
    pub(super) fn serve(&mut self, c: &mut Connection, intake: &mut Intake, now: Nanos) -> (Outcome, usize) {
        self.now = now;
        self.refresh_progress();
        let mut left = self.budget_bytes;
        let outcome = loop {
            let step = match c.phase {
                Phase::Closing { .. } => self.linger(c, &mut left),
                Phase::Finishing => self.finish(c, intake),
                Phase::Open => self.step(c, intake, &mut left),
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

    /// Writes as many responses and acks as the socket accepts, without interleaving their frames.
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
        c.release_write_lock();
    }

    /// Sends a connection's acks without reading from it.
    pub(super) fn flush_acks(&mut self, c: &mut Connection, intake: &mut Intake, now: Nanos) {
        self.now = now;
        self.flush(c, intake);
    }

    /// Checks whether pending acks block reading from the connection. Returns the reason to wait, or `None` if reading
    /// may continue.
    fn held_by_acks(&mut self, c: &mut Connection, intake: &mut Intake) -> Option<Outcome> {
        if c.acks.has_queued() {
            self.flush(c, intake);
        }
        c.held_by_acks |= c.acks.has_queued();
        // The connection is served again when its own acks arrive or are sent.
        if c.acks.has_queued() || (c.held_by_acks && self.acks.share_left(&c.acks) == 0) {
            return Some(Outcome::Idle);
        }
        if c.held_by_acks && self.acks.room() == 0 {
            return Some(Outcome::NoAckRoom);
        }
        c.held_by_acks = false;
        None
    }

    fn step(&mut self, c: &mut Connection, intake: &mut Intake, left: &mut usize) -> Step {
        if (c.held_by_acks || c.acks.has_queued())
            && let Some(outcome) = self.held_by_acks(c, intake)
        {
            return Step::Done(outcome);
        }
        if !c.can_respond() {
            return Step::Done(Outcome::Idle);
        }
        if self.is_paused && (c.write_lock.is_none() || c.large.is_some() || c.needed > intake.pool.slot_bytes()) {
            // Any lane will do, because the end of the pause resumes them all.
            return Step::Done(Outcome::LaneFull(Lane::Replicated));
        }
        if let Some(lane) = c.waits_for {
            if self.is_full(lane) {
                return Step::Done(Outcome::LaneFull(lane));
            }
            c.waits_for = None;
        }
        // Rate limits do not apply during a drain, or in the middle of a large frame, which must not stall.
        if let Some(gate) = &c.gate
            && (c.has_pending() || c.readable)
            && c.drain_left.is_none()
            && c.large.is_none()
            && gate.is_held_back(c.frame_bytes, self.now)
        {
            return Step::Done(Outcome::RateLimited);
        }
        if c.has_pending() {
            return match self.has_credit(intake) {
                false => Step::Done(Outcome::NoRoom),
                true if c.large.is_some() => self.publish_large(c, intake),
                true => self.publish_buffered(c, intake, left),
            };
        }
        if c.large.is_none() && c.needed > intake.pool.slot_bytes() {
            return self.reserve_large(c, intake);
        }
        if !c.readable || c.drain_left == Some(0) {
            // For a relayed connection, wait until the relay closes the stream.
            let draining = c.drain_left.is_some() && c.origin.is_none();
            return if draining { self.finish_for_drain(c, intake) } else { Step::Done(Outcome::Idle) };
        }
        if c.large.is_some() {
            return self.fill_large(c, intake, left);
        }
        if !self.has_credit(intake) {
            return Step::Done(Outcome::NoRoom);
        }
        self.read(c, intake, left)
    }

    /// Returns the number of events that may still be accepted.
    fn credit(&self) -> u64 {
        self.credits.left(self.accepted, &self.progress)
    }

    /// Returns whether the current connection may publish events now.
    fn has_credit(&mut self, intake: &mut Intake) -> bool {
        let stalled = self.credits.free(self.accepted, &self.progress) == 0;
        if stalled && !self.stalled {
            intake.counters.add(Counter::TCP_CREDIT_STALLS, 1);
        }
        self.stalled = stalled;
        self.credit() > 0 && !self.room_is_queued
    }

    /// Pauses the connection because the destination of its next frame is full.
    fn wait_for_lane(&self, c: &mut Connection, intake: &mut Intake, lane: Lane) {
        c.waits_for = Some(lane);
        intake.counters.add(Counter::TCP_CLASS_WAITS, 1);
    }

    /// Ensures that the open slot is recent enough and has `room` bytes free, opening a new one if necessary. Returns
    /// `false` if no slot is available.
    fn ensure_slot(&mut self, intake: &mut Intake, room: usize) -> bool {
        let slot_bytes = intake.pool.slot_bytes();
        self.close_slot(intake, Some(self.now));
        self.open.iter_mut().for_each(|open| intake.pool.start_part(open));
        if self.open.as_ref().is_some_and(|open| slot_bytes - open.sealed() >= room) {
            return true;
        }
        self.close_slot(intake, None);
        let may_open = self.ahead.len() < (intake.pool.slots() / SLOTS_AHEAD).max(1);
        let slot = may_open.then(|| intake.pool.acquire()).flatten();
        // The slot has no peer, because connections share it. Each event carries its connection number instead.
        self.open = slot.map(|slot| intake.pool.open(slot, self.now, Peer::NONE));
        self.open.is_some()
    }

    /// Reads once from the socket, appending to the buffered bytes, and publishes the frames that are now complete.
    fn read(&mut self, c: &mut Connection, intake: &mut Intake, left: &mut usize) -> Step {
        let slot_bytes = intake.pool.slot_bytes();
        let (front, needed) = (c.partial.len(), c.needed.max(LENGTH_BYTES));
        if !self.ensure_slot(intake, needed.max(slot_bytes / SMALLEST_READ_PART)) {
            return Step::Done(Outcome::NoRoom);
        }
        let by_credit = self.credit().saturating_mul(c.frame_bytes.into()).max(READ_BYTES_MIN as u64);
        let Some(open) = self.open.as_mut() else { return Step::Done(Outcome::NoRoom) };
        let room = slot_bytes - open.sealed() - front;
        let missing = needed.saturating_sub(front).max(1);
        // Size the read by the connection's typical frame, so that it rarely returns more frames than the credit
        // allows.
        let by_credit = usize::try_from(by_credit).unwrap_or(usize::MAX);
        let want = (*left).min(by_credit).max(missing).min(room).min(c.drain_left.unwrap_or(usize::MAX));
        // Only peek if the reassembly buffer could not hold everything, since any part of the read may need buffering.
        let peek = !self.reassembly.can_hold(&c.partial, front + want);
        let flags = if peek { RecvFlags::PEEK } else { RecvFlags::empty() };
        let received = c.receive(&mut self.framer, &mut intake.pool.spare_mut(open)[front..front + want], flags);
        let count = match received {
            Ok(0) => return self.ended(c, intake),
            Ok(count) => count,
            Err(Errno::AGAIN) => {
                c.readable = false;
                return Step::Go;
            }
            // A decoder has read messages, but none of them became an event.
            Err(Errno::INTR) => {
                (c.last_active, *left) = (self.now, 0);
                return Step::Go;
            }
            Err(Errno::NOBUFS) if c.lines.is_some() => return Step::Done(Outcome::NoDeadLetterRoom),
            Err(_) => return self.close_now(c, intake),
        };
        *left -= count.min(*left);
        c.last_active = self.now;
        let is_dry = c.is_dry(count, want);
        if is_dry && !c.hangup {
            c.readable = false;
        }
        if peek {
            return self.publish_peeked(c, intake, Peeked { front, count, all: is_dry });
        }
        count_received(c, intake, count);
        let bytes = &mut intake.pool.spare_mut(open)[..front + count];
        if front + count < needed {
            // The frame is still incomplete. Copy only the new bytes, so that each byte is copied once even with tiny
            // reads.
            self.reassembly.append(&mut c.partial, &bytes[front..]);
            c.needed = needed;
            intake.counters.add(Counter::REASSEMBLY_COPIED_BYTES, count as u64);
            return Step::Go;
        }
        bytes[..front].copy_from_slice(self.reassembly.bytes(&c.partial));
        let scan = self.scan_slot(c, intake, front + count);
        let sealed = self.publish(c, intake, &scan);
        self.reassembly.clear(&mut c.partial);
        if !matches!(scan.stop, Stop::Fatal(_)) {
            self.buffer_tail(c, intake, scan.consumed - sealed, front + count - scan.consumed);
        }
        self.stopped(c, intake, scan.stop)
    }
}

/// Counts bytes that were consumed from the socket.
fn count_received(c: &mut Connection, intake: &mut Intake, count: usize) {
    intake.counters.add(Counter::BYTES_RECEIVED, count as u64);
    c.drain_left = c.drain_left.map(|left| left.saturating_sub(count));
}
