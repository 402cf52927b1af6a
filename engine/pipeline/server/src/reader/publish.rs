//! Publishes the complete frames in a slot or a reassembly buffer as events, and buffers the remaining bytes.

use eventstream_core::acks::{Ack, AckStatus};
use eventstream_core::frame::{FLAG_ACK, LENGTH_BYTES, ParsedFrame};
use eventstream_ingest::Intake;
use eventstream_ingest::intake::miscount;
use eventstream_metrics::{Counter, MalformedReason};
use rustix::net::RecvFlags;

use super::super::connection::Connection;
use super::super::control::Fault;
use super::super::gate::RefusedRequest;
use super::super::scan::{Context, Scan, Stop, count_malformed, scan};
use super::{Outcome, Peeked, Reader, Step, count_received};

impl Reader {
    /// Finds the frames in the first `length` unsealed bytes of the open slot.
    pub(super) fn scan_slot(&mut self, c: &mut Connection, intake: &mut Intake, length: usize) -> Scan {
        let (credit, slot_bytes) = (self.credit(), intake.pool.slot_bytes());
        let Some(open) = self.open.as_mut() else {
            return Scan { consumed: 0, ack_requests: 0, cluster_ack_requests: 0, stop: Stop::NoCredit };
        };
        let context = Context {
            parser: &intake.parser,
            counters: &mut intake.counters,
            frames: &mut self.frames,
            credit,
            ack_room: self.acks.room_for(&c.acks),
            full: self.progress.full,
            class_of: &self.class_of,
            replicated: self.acks.cluster_room(self.replicated.as_ref()),
            slot_bytes,
            hello_response: &self.hello_response,
            subscriptions: self.subscriptions.as_ref(),
            refused: &mut self.refused,
            now: self.now,
        };
        scan(&intake.pool.spare_mut(open)[..length], c, context)
    }

    /// Publishes the frames that a scan found in the open slot. Returns the number of bytes sealed. If there were no
    /// events, no bytes are sealed, so the next read overwrites them.
    pub(super) fn publish(&mut self, c: &mut Connection, intake: &mut Intake, scan: &Scan) -> usize {
        let Scan { consumed, ack_requests, cluster_ack_requests, .. } = *scan;
        self.acks.add_to_cluster(cluster_ack_requests);
        c.position += consumed as u64;
        c.last_active = self.now;
        let first = self.add_ack_requests(c, intake, ack_requests);
        let Some(open) = self.open.as_mut().filter(|_| !self.frames.is_empty()) else {
            self.refused.clear();
            return 0;
        };
        if ack_requests > 0 {
            write_ordinals(intake.pool.spare_mut(open), &self.frames, first, &self.refused);
            self.refused.clear();
        }
        if let Some(gate) = &c.gate {
            gate.write_priorities(intake.pool.spare_mut(open), &self.frames);
        }
        if let Some(lines) = &mut c.lines {
            lines.note_events(&mut self.frames);
        }
        intake.pool.set_user_of_part(open, consumed, c.scanned_user());
        intake.stream(None, open, consumed, &self.frames, c.number, self.now);
        self.count_accepted(c, intake);
        let typical = (consumed / self.frames.len()) as u32;
        c.frame_bytes = c.frame_bytes - c.frame_bytes / 4 + typical / 4;
        consumed
    }

    /// Registers the ack requests of a scan, and queues the acks for refused frames. Returns the ordinal of the first
    /// request.
    pub(super) fn add_ack_requests(&mut self, c: &mut Connection, intake: &mut Intake, ack_requests: u64) -> u64 {
        if ack_requests == 0 {
            return 0;
        }
        let first = self.acks.add_requests(&mut c.acks, ack_requests, &mut intake.counters);
        for RefusedRequest { place, id } in &self.refused {
            let ordinal = (first + place) as u32;
            let refusal = Ack { connection: c.number, ordinal, id: *id, told: AckStatus::NOT_ALLOWED };
            self.acks.answer(&mut c.acks, refusal, &mut intake.counters);
        }
        first
    }

    pub(super) fn count_accepted(&mut self, c: &mut Connection, intake: &mut Intake) {
        c.has_published = true;
        let events = self.frames.len() as u64;
        self.accepted += events;
        self.published = true;
        intake.counters.add(Counter::TCP_FRAMES_ACCEPTED, events);
        intake.counters.add(Counter::EVENTS_ACCEPTED, events.wrapping_add(miscount()));
    }

    /// Copies the remainder of a read to the reassembly buffer. The remainder starts `offset` bytes after the sealed
    /// part of the slot.
    pub(super) fn buffer_tail(&mut self, c: &mut Connection, intake: &mut Intake, offset: usize, length: usize) {
        let Some(open) = self.open.as_mut() else { return };
        let tail = &intake.pool.spare_mut(open)[offset..offset + length];
        self.reassembly.append(&mut c.partial, tail);
        intake.counters.add(Counter::REASSEMBLY_COPIED_BYTES, length as u64);
    }

    /// Stores the scan's stop reason in the connection, and returns the next step.
    pub(super) fn stopped(&mut self, c: &mut Connection, intake: &mut Intake, stop: Stop) -> Step {
        (c.needed, c.whole) = match stop {
            Stop::Incomplete { needed, whole } => (needed, whole),
            Stop::NoCredit | Stop::OutFull => (0, 0),
            Stop::NoAckRoom => {
                c.held_by_acks = true;
                (0, 0)
            }
            Stop::LaneFull(lane) => {
                self.wait_for_lane(c, intake, lane);
                (0, 0)
            }
            Stop::NoRequestRoom => {
                (c.needed, c.whole) = (0, 0);
                return Step::Done(Outcome::NoRequestRoom);
            }
            Stop::Fatal(fault) => return self.close_with_error(c, fault),
        };
        Step::Go
    }

    /// Publishes complete frames that were left in the reassembly buffer for lack of credit.
    pub(super) fn publish_buffered(&mut self, c: &mut Connection, intake: &mut Intake, left: &mut usize) -> Step {
        if !self.ensure_slot(intake, c.partial.len()) {
            return Step::Done(Outcome::NoRoom);
        }
        let mut buffer = std::mem::take(&mut c.partial);
        let context = Context {
            parser: &intake.parser,
            counters: &mut intake.counters,
            frames: &mut self.frames,
            credit: self.credits.left(self.accepted, &self.progress),
            ack_room: self.acks.room_for(&c.acks),
            full: self.progress.full,
            class_of: &self.class_of,
            replicated: self.acks.cluster_room(self.replicated.as_ref()),
            slot_bytes: intake.pool.slot_bytes(),
            hello_response: &self.hello_response,
            subscriptions: self.subscriptions.as_ref(),
            refused: &mut self.refused,
            now: self.now,
        };
        // Scan the buffer in place, and copy only the frames that can be published now to the slot.
        let scan = scan(self.reassembly.bytes(&buffer), c, context);
        let consumed = scan.consumed;
        if let Some(open) = self.open.as_mut().filter(|_| !self.frames.is_empty()) {
            intake.pool.spare_mut(open)[..consumed].copy_from_slice(&self.reassembly.bytes(&buffer)[..consumed]);
        }
        self.publish(c, intake, &scan);
        self.reassembly.consume(&mut buffer, consumed);
        c.partial = buffer;
        *left -= consumed.min(*left);
        self.stopped(c, intake, scan.stop)
    }

    /// Consumes only the peeked bytes that can be published immediately. Used when no reassembly memory is available.
    /// The remaining bytes stay in the socket until more data arrives or memory is freed.
    pub(super) fn publish_peeked(&mut self, c: &mut Connection, intake: &mut Intake, peeked: Peeked) -> Step {
        let Peeked { front, count, all } = peeked;
        let Some(open) = self.open.as_mut() else { return Step::Done(Outcome::NoRoom) };
        intake.pool.spare_mut(open)[..front].copy_from_slice(self.reassembly.bytes(&c.partial));
        let scan = self.scan_slot(c, intake, front + count);
        let consumed = scan.consumed;
        let mut from_socket = consumed.saturating_sub(front);
        while from_socket > 0 {
            let length = from_socket.min(self.discard.len());
            // Discard the bytes that were peeked into the slot. They are the same bytes, because this agent is the
            // socket's only reader.
            match c.receive(&mut self.framer, &mut self.discard[..length], RecvFlags::TRUNC) {
                Ok(taken) if taken > 0 => {
                    count_received(c, intake, taken);
                    from_socket -= taken.min(from_socket);
                }
                _ => break,
            }
        }
        self.publish(c, intake, &scan);
        self.reassembly.consume(&mut c.partial, consumed.min(front));
        match &scan.stop {
            Stop::Incomplete { needed, .. } if *needed <= intake.pool.slot_bytes() => {
                let is_end = all && c.hangup;
                if is_end {
                    // The client has closed the stream, so the frame can never be completed.
                    count_malformed(&mut intake.counters, MalformedReason::StreamTruncated);
                    let end = c.position + (front + count - consumed) as u64;
                    return self.close_with_error(c, Fault::malformed(MalformedReason::StreamTruncated, end));
                }
                c.waits_for_reassembly_memory = all;
            }
            // The socket still holds complete frames, or the start of a large frame.
            _ => c.readable = true,
        }
        self.stopped(c, intake, scan.stop)
    }
}

/// Stores each ack request's ordinal in the length field of its frame. That field is no longer needed after parsing,
/// and it is included in every copy of the event. Ordinals that belong to the `refused` frames are skipped.
#[cold]
pub(super) fn write_ordinals(bytes: &mut [u8], frames: &[ParsedFrame], first: u64, refused: &[RefusedRequest]) {
    let ack_requests = frames.iter().filter(|frame| frame.shape.has(FLAG_ACK));
    let mut refused = refused.iter().map(|refused| first + refused.place).peekable();
    let ordinals = (first..).filter(|ordinal| refused.next_if_eq(ordinal).is_none());
    for (frame, ordinal) in ack_requests.zip(ordinals) {
        let start = frame.offset as usize - LENGTH_BYTES;
        bytes[start..start + LENGTH_BYTES].copy_from_slice(&(ordinal as u32).to_be_bytes());
    }
}
