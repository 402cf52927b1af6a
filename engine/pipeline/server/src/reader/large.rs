//! Receives frames that are larger than a regular slot. A large slot is reserved once the frame's length and topic have
//! arrived, and is filled over several reads.
//!
//! If no large slot is free, the engine stops reading from the connection. If none becomes free in time, it closes the
//! connection with an error.
//!
//! A connection must keep filling its slot, or a few stalled clients could occupy all slots. Receiving
//! [`FILL_STEP_BYTES`] restarts the timeout, and receiving less extends it proportionally. Unused time does not
//! accumulate. The timeout is suspended while a complete frame waits for credit or for capacity in its class.
//!
//! A client that stops reading its responses cannot tie up a slot either. A slot is reserved only if there is space for
//! a response, and no response is added until the frame is complete.

use eventstream_core::frame::Class;
use eventstream_core::memory::off_data_path;
use eventstream_core::queue::{ClassSet, Lane};
use eventstream_ingest::Intake;
use eventstream_metrics::{Counter, MalformedReason};
use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::super::connection::{Connection, LargeFrame};
use super::super::control::Fault;
use super::super::scan::{Context, Stop, count_malformed, scan};
use super::publish::write_ordinals;
use super::{Outcome, Reader, Step, count_received};

/// Number of bytes of a large frame that must arrive per `tcp.large_fill_ms`. The configuration documents the resulting
/// minimum rate.
const FILL_STEP_BYTES: u64 = 64 << 10;

impl Reader {
    pub(super) fn reserve_large(&mut self, c: &mut Connection, intake: &mut Intake) -> Step {
        let needed = c.whole;
        if needed > self.large.pool().slot_bytes() {
            // The parser's frame limit exceeds the size of the large slots.
            count_malformed(&mut intake.counters, MalformedReason::LengthLimit);
            return self.close_with_error(c, Fault::malformed(MalformedReason::LengthLimit, c.position));
        }
        let class = c.large_class;
        let lane = if c.is_large_replicated { Lane::Replicated } else { Lane::Class(class) };
        if self.is_full(lane) {
            // Time spent waiting for the class does not count towards the slot timeout.
            c.large_deadline = None;
            self.wait_for_lane(c, intake, lane);
            return Step::Go;
        }
        let free = if self.has_turn_for_large(class) { self.large.take(class) } else { None };
        let Some(mut slot) = free else {
            let deadline = *c.large_deadline.get_or_insert(self.now + self.large_wait_ns);
            let is_late = self.now >= deadline;
            return if is_late { self.large_timeout(c, intake) } else { Step::Done(Outcome::NoLarge(class)) };
        };
        let filled = c.partial.len().min(needed);
        self.large.bytes_mut(&mut slot)[..filled].copy_from_slice(&self.reassembly.bytes(&c.partial)[..filled]);
        intake.counters.add(Counter::REASSEMBLY_COPIED_BYTES, filled as u64);
        self.reassembly.clear(&mut c.partial);
        c.large = Some(LargeFrame { slot, lane, filled, needed, deadline: self.now + self.large_fill_ns });
        c.large_deadline = None;
        Step::Go
    }

    /// Returns whether this connection is next in line for a large slot. It is next if no connection that has waited
    /// longer can use the slot.
    fn has_turn_for_large(&mut self, class: Class) -> bool {
        let queued = self.large_queued;
        !queued.has(class) && !Class::ALL.into_iter().any(|other| queued.has(other) && self.large.may_take(other))
    }

    /// Closes a connection that has waited too long for a large slot. The ledger counts its frame as found and as
    /// truncated.
    #[cold]
    fn large_timeout(&mut self, c: &mut Connection, intake: &mut Intake) -> Step {
        intake.counters.add(Counter::TCP_LARGE_FRAME_TIMEOUTS, 1);
        count_malformed(&mut intake.counters, MalformedReason::StreamTruncated);
        let waited = self.large_wait_ns / 1_000_000;
        let message =
            off_data_path(|| format!("could not allocate memory for a frame of {} bytes within {waited} ms", c.whole));
        self.close_with_error(c, Fault { code: "large_frame_timeout", message, at_byte: c.position })
    }

    pub(super) fn fill_large(&mut self, c: &mut Connection, intake: &mut Intake, left: &mut usize) -> Step {
        let Some(mut large) = c.large.take() else { return Step::Go };
        let want = (large.needed - large.filled).min(*left).min(c.drain_left.unwrap_or(usize::MAX));
        let into = &mut self.large.bytes_mut(&mut large.slot)[large.filled..large.filled + want];
        let received = c.receive(&mut self.framer, into, RecvFlags::empty());
        if let Ok(count) = received {
            large.filled += count;
            let bought = (count as u64).saturating_mul(self.large_fill_ns) / FILL_STEP_BYTES;
            large.deadline = (large.deadline.max(self.now) + bought).min(self.now + self.large_fill_ns);
        }
        c.large = Some(large);
        match received {
            Ok(0) => self.ended(c, intake),
            Ok(count) => {
                *left -= count.min(*left);
                c.last_active = self.now;
                count_received(c, intake, count);
                if count < want && !c.hangup {
                    c.readable = false;
                }
                Step::Go
            }
            Err(Errno::AGAIN) => {
                c.readable = false;
                if c.is_large_late(self.now) { self.large_stalled(c, intake) } else { Step::Go }
            }
            Err(_) => self.close_now(c, intake),
        }
    }

    /// Releases the slot of a stalled large frame, and closes the connection.
    #[cold]
    fn large_stalled(&mut self, c: &mut Connection, intake: &mut Intake) -> Step {
        let (filled, needed) = c.large.as_ref().map_or((0, 0), |large| (large.filled, large.needed));
        intake.counters.add(Counter::TCP_LARGE_FRAMES_STALLED, 1);
        self.count_truncated(c, intake);
        let timeout_ms = self.large_fill_ns / 1_000_000;
        let message = off_data_path(|| {
            format!(
                "a frame of {needed} bytes stalled after {filled} bytes: every {FILL_STEP_BYTES} bytes of a large \
                 frame must arrive within {timeout_ms} ms"
            )
        });
        let at_byte = c.position + filled as u64;
        self.close_with_error(c, Fault { code: "large_frame_stalled", message, at_byte })
    }

    /// Publishes a complete large frame. The caller has checked that there is credit for it.
    pub(super) fn publish_large(&mut self, c: &mut Connection, intake: &mut Intake) -> Step {
        let Some(mut large) = c.large.take() else { return Step::Go };
        if self.is_full(large.lane) {
            self.wait_for_lane(c, intake, large.lane);
            c.large = Some(large);
            return Step::Go;
        }
        let context = Context {
            parser: &intake.parser,
            counters: &mut intake.counters,
            frames: &mut self.frames,
            credit: self.credits.left(self.accepted, &self.progress),
            ack_room: self.acks.room_for(&c.acks),
            // The class was checked above.
            full: ClassSet::default(),
            class_of: &self.class_of,
            replicated: self.acks.cluster_room(self.replicated.as_ref()),
            slot_bytes: large.needed,
            hello_response: &self.hello_response,
            subscriptions: self.subscriptions.as_ref(),
            refused: &mut self.refused,
            now: self.now,
        };
        let found = scan(&self.large.bytes(&large.slot)[..large.needed], c, context);
        if let Stop::LaneFull(lane) = found.stop {
            self.wait_for_lane(c, intake, lane);
        }
        if let Stop::NoRequestRoom = found.stop {
            c.large = Some(large);
            return Step::Done(Outcome::NoRequestRoom);
        }
        let has_room = !matches!(found.stop, Stop::OutFull | Stop::NoCredit | Stop::NoAckRoom | Stop::LaneFull(_));
        if found.consumed == 0 && !has_room {
            c.held_by_acks |= matches!(found.stop, Stop::NoAckRoom);
            c.large = Some(large);
            return Step::Go;
        }
        c.position += found.consumed as u64;
        c.last_active = self.now;
        self.acks.add_to_cluster(found.cluster_ack_requests);
        let first = self.add_ack_requests(c, intake, found.ack_requests);
        if self.frames.is_empty() {
            self.large.give_back(large.slot);
        } else {
            if found.ack_requests > 0 {
                write_ordinals(self.large.bytes_mut(&mut large.slot), &self.frames, first, &self.refused);
            }
            if let Some(gate) = &c.gate {
                gate.write_priorities(self.large.bytes_mut(&mut large.slot), &self.frames);
            }
            self.large.publish(large.slot, self.now, |pool, open| {
                pool.set_user_of_part(open, large.needed, c.scanned_user());
                intake.stream(Some(pool), open, large.needed, &self.frames, c.number, self.now);
            });
            self.count_accepted(c, intake);
        }
        self.refused.clear();
        (c.needed, c.whole) = (0, 0);
        match found.stop {
            Stop::Fatal(fault) => self.close_with_error(c, fault),
            _ => Step::Go,
        }
    }
}
