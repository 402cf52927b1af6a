//! Closes connections, whether after EOF, after a reset, or with an error.
//!
//! If a stream closes in the middle of a frame, that frame counts as found and as malformed (`stream_truncated`).
//! Before a connection closes, the complete frames that were read are published, and their acks are sent.

use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::clock::Nanos;
use eventstream_ingest::Intake;
use eventstream_metrics::{Counter, MalformedReason};
use rustix::net::{RecvFlags, Shutdown};

use super::super::connection::{Connection, Phase};
use super::super::control::Fault;
use super::super::scan::count_malformed;
use super::{LINGER_BYTES, LINGER_NS, Outcome, Reader, Step};

impl Reader {
    /// Handles EOF from the client.
    pub(super) fn ended(&mut self, c: &mut Connection, intake: &mut Intake) -> Step {
        if c.drain_left.is_some() && c.origin.is_some() {
            return self.finish_for_drain(c, intake);
        }
        if c.is_inside_frame() {
            let held = c.large.as_ref().map_or(c.partial.len(), |large| large.filled);
            let end = c.position + held as u64;
            let fault = off_data_path(|| Fault::malformed(MalformedReason::StreamTruncated, end));
            self.count_truncated(c, intake);
            return self.close_with_error(c, fault);
        }
        if c.out.is_empty() && !c.acks.is_outstanding() {
            return Step::Done(Outcome::Close);
        }
        // The client may have closed only its sending side, so it still gets its responses.
        c.phase = Phase::Finishing;
        Step::Go
    }

    /// Stops reading from a connection because the engine is draining. The client still receives its acks.
    pub(super) fn finish_for_drain(&mut self, c: &mut Connection, intake: &mut Intake) -> Step {
        // Recently written acks may still be in transit. If the client sends more data after the close, the resulting
        // reset would discard them.
        let may_be_unread = c.acks.has_requested() && self.now.saturating_sub(c.last_active) < LINGER_NS;
        if !c.acks.is_outstanding() && !may_be_unread {
            return self.close_now(c, intake);
        }
        self.count_truncated(c, intake);
        c.phase = Phase::Finishing;
        Step::Go
    }

    /// Waits until the outstanding acknowledgements are sent, then writes the final error and closes the connection.
    pub(super) fn finish(&mut self, c: &mut Connection, intake: &mut Intake) -> Step {
        self.flush(c, intake);
        if c.acks.is_outstanding() {
            return Step::Done(Outcome::Idle);
        }
        off_data_path(|| c.queue_final_error());
        self.start_closing(c);
        Step::Go
    }

    /// Closes a connection whose client has not read its acks in time.
    #[cold]
    pub(in super::super) fn acks_unread(&mut self, c: &mut Connection, intake: &mut Intake, now: Nanos) {
        self.now = now;
        intake.counters.add(Counter::TCP_ACKS_UNREAD, 1);
        self.count_truncated(c, intake);
        off_data_path(|| {
            let answers = std::mem::take(&mut c.out);
            c.out.extend_from_slice(self.acks.rest_of_frame(&c.acks));
            c.out.extend_from_slice(&answers);
        });
        self.acks.give_up(&mut c.acks, &mut intake.counters);
        let timeout_ms = self.acks.ack_wait_ns / 1_000_000;
        let message = off_data_path(|| format!("the client did not read its acknowledgements for {timeout_ms} ms"));
        self.close_with_error(c, Fault { code: "acks_unread", message, at_byte: c.position });
    }

    /// Closes a connection without sending an error frame, because it was reset or the engine is draining.
    pub(super) fn close_now(&mut self, c: &mut Connection, intake: &mut Intake) -> Step {
        self.count_truncated(c, intake);
        Step::Done(Outcome::Close)
    }

    /// Counts a closed stream's partial frame as truncated, and releases its buffers.
    pub(super) fn count_truncated(&mut self, c: &mut Connection, intake: &mut Intake) {
        if c.is_inside_frame() {
            count_malformed(&mut intake.counters, MalformedReason::StreamTruncated);
        }
        self.release(c);
    }

    /// Releases the connection's reassembly buffer and large slot.
    pub(crate) fn release(&mut self, c: &mut Connection) {
        self.reassembly.clear(&mut c.partial);
        if let Some(large) = c.large.take() {
            self.large.give_back(large.slot);
        }
        (c.needed, c.whole) = (0, 0);
        (c.large_deadline, c.waits_for) = (None, None);
        c.waits_for_reassembly_memory = false;
    }

    /// Closes a connection with a final error frame. The caller must already have counted the error.
    pub(super) fn close_with_error(&mut self, c: &mut Connection, fault: Fault) -> Step {
        self.release(c);
        off_data_path(|| {
            c.final_error.clear();
            fault.encode(&mut c.final_error, true);
            drop(fault);
        });
        c.phase = Phase::Finishing;
        Step::Go
    }

    fn start_closing(&mut self, c: &mut Connection) {
        let deadline = self.now + LINGER_NS;
        c.phase = Phase::Closing { deadline, discard_left: LINGER_BYTES, shut: false };
        // Force another read, to detect whether the client has closed its side.
        c.readable = true;
    }

    /// Closes a connection that has exceeded the idle timeout.
    pub(in super::super) fn expire(&mut self, c: &mut Connection, intake: &mut Intake, now: Nanos) {
        intake.counters.add(Counter::TCP_CONNECTIONS_IDLE, 1);
        if let Some(lines) = &mut c.lines {
            // Do not linger, because that would read and discard the sender's next messages.
            off_data_path(|| lines.stop(&c.socket));
            (c.readable, c.last_active) = (true, now);
            return;
        }
        let seconds = now.saturating_sub(c.last_active) as f64 / 1e9;
        let message = format!("nothing was received for {seconds:.1} s");
        self.end_with(c, intake, Fault { code: "idle", message, at_byte: c.position }, now);
    }

    /// Stops reading from a connection and closes it with an error. Used for errors other than malformed data.
    pub(in super::super) fn end_with(&mut self, c: &mut Connection, intake: &mut Intake, fault: Fault, now: Nanos) {
        self.now = now;
        self.count_truncated(c, intake);
        self.close_with_error(c, fault);
    }

    /// Releases a closed connection's resources, and counts its partial frame and unsent acks.
    pub(in super::super) fn forget(&mut self, c: &mut Connection, intake: &mut Intake) {
        self.count_truncated(c, intake);
        self.acks.give_up(&mut c.acks, &mut intake.counters);
        if !c.refused {
            intake.counters.add(Counter::TCP_CONNECTIONS_CLOSED, 1);
        }
    }

    /// Writes the remaining responses, shuts down the sending side, and discards incoming bytes.
    pub(super) fn linger(&mut self, c: &mut Connection, left: &mut usize) -> Step {
        c.flush();
        let Phase::Closing { deadline, mut discard_left, shut } = c.phase else { return Step::Go };
        if !c.out.is_empty() {
            return Step::Done(if c.drain_left.is_some() { Outcome::Close } else { Outcome::Idle });
        }
        if !shut && rustix::net::shutdown(&c.socket, Shutdown::Write).is_err() {
            return Step::Done(Outcome::Close);
        }
        // A drain waits only for clients that have requested acknowledgements.
        let outcome = if c.drain_left.is_some() && !c.acks.has_requested() {
            Some(Outcome::Close)
        } else if c.readable {
            match c.receive(&mut self.framer, &mut self.discard, RecvFlags::TRUNC) {
                Ok(0) => Some(Outcome::Close),
                Ok(count) => {
                    *left -= count.min(*left);
                    discard_left = discard_left.saturating_sub(count);
                    // A reset would discard unread acks, so clients that requested acks get the full linger time.
                    (discard_left == 0 && !c.acks.has_requested()).then_some(Outcome::Close)
                }
                Err(rustix::io::Errno::AGAIN) => {
                    c.readable = false;
                    Some(Outcome::Idle)
                }
                Err(_) => Some(Outcome::Close),
            }
        } else {
            Some(Outcome::Idle)
        };
        c.phase = Phase::Closing { deadline, discard_left, shut: true };
        outcome.map_or(Step::Go, Step::Done)
    }
}
