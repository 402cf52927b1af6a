//! One connection: its socket, its unfinished frame, and the answers that wait to be written.
//!
//! - **Thread**: the ingest agent's. **In**: readiness from epoll. **Out**: bytes to and from the socket.
//! - **Overload**: answers wait in a small buffer; while it is full, the engine does not read the connection.
//! - **Invariant**: `position` is the stream offset of the first byte that is not processed; it is what a partial frame
//!   in `partial` or `large` begins with.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};

use super::acks::ConnectionAcks;
use super::control::ANSWER_BYTES_MAX;
use super::gate::Gate;
use super::reassembly::ReassemblyBuffer;
use crate::frame::Class;
use crate::ingest::framing::stream::Lines;
use crate::memory::{Slot, off_data_path};
use crate::nic::TcpOrigin;
use crate::queue::Lane;
use crate::runtime::clock::Nanos;
use crate::subscribe::client_request::Notices;
use crate::subscribe::{WriteLock, Writer};

/// Answers kept for a client that does not read them; room for one more must be there before a request is taken up.
const OUT_BYTES_MAX: usize = 4 * ANSWER_BYTES_MAX;
/// Taken as the size of a frame until the connection has shown its own.
const FRAME_BYTES_GUESS: u32 = 64;

/// A frame above a slot on its way into a large one.
#[derive(Debug)]
pub(super) struct Filling {
    pub(super) slot: Slot,
    pub(super) lane: Lane,
    pub(super) filled: usize,
    /// Bytes of the whole frame, length field included.
    pub(super) needed: usize,
    /// When the connection loses the slot, unless more has come by then.
    pub(super) deadline: Nanos,
}

/// Where a connection is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Open,
    /// Not read any more: the client gets its outstanding acknowledgements, then the final error, if there is one.
    Finishing,
    /// The final error is written. Further bytes are discarded for a while, because closing a socket with unread bytes sends a reset,
    /// which would destroy the last answer on its way.
    Closing {
        deadline: Nanos,
        discard_left: usize,
        shut: bool,
    },
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: OwnedFd,
    /// The client's own connection, if it is relayed over `socket`.
    pub(super) origin: Option<TcpOrigin>,
    /// As events carry it.
    pub(super) number: u32,
    pub(super) phase: Phase,
    /// The socket may hold bytes: set by epoll, cleared by a read that got less than it asked for.
    pub(super) readable: bool,
    /// The peer has ended its side: a short read does not mean that the end has been seen.
    pub(super) hangup: bool,
    pub(super) position: u64,
    pub(super) partial: ReassemblyBuffer,
    /// Length that `partial` must have before its first frame can be parsed further. At most its present length when it holds whole frames
    /// that wait for credit.
    pub(super) needed: usize,
    /// Length of that frame by its length field.
    pub(super) whole: usize,
    pub(super) large: Option<Filling>,
    /// Class of the large frame that was announced last.
    pub(super) large_class: Class,
    pub(super) is_large_replicated: bool,
    /// When waiting for a large slot ends.
    pub(super) large_deadline: Option<Nanos>,
    /// Where its next frame goes, while that is full.
    pub(super) waits_for: Option<Lane>,
    /// There was no room to buffer an unfinished frame; its bytes are still in the socket.
    pub(super) waits_for_reassembly_room: bool,
    pub(super) out: Vec<u8>,
    /// Acknowledgements.
    pub(super) acks: ConnectionAcks,
    /// The connection is not read because of its acknowledgements: the client leaves them unread, or too many are outstanding.
    pub(super) held_by_acks: bool,
    /// The encoded error that ends the stream.
    pub(super) final_error: Vec<u8>,
    /// Writing to the socket has failed; answers are dropped.
    refuses_writes: bool,
    /// When bytes were last received or processed.
    pub(super) last_active: Nanos,
    /// Bytes of a typical frame, for sizing reads by credit.
    pub(super) frame_bytes: u32,
    /// While draining: bytes that were in the socket when it began.
    pub(super) drain_left: Option<usize>,
    /// The connection is over the limit and was never served.
    pub(super) refused: bool,
    /// Shared with the delivery agent, once the client has a subscription.
    pub(super) write_lock: Option<WriteLock>,
    /// The delivery agent had the lock when something was to be written.
    pub(super) waits_for_write_lock: bool,
    /// Later notices that the client understands.
    pub(super) notices: Notices,
    /// When the next heartbeat is due, if the client gets any.
    pub(super) heartbeat_due: Option<Nanos>,
    /// The client's identity and rights, where clients need one.
    pub(super) gate: Option<Box<Gate>>,
    /// The client sends lines, and gets no answers.
    pub(super) lines: Option<Box<Lines>>,
}

impl Connection {
    pub(super) fn new(socket: OwnedFd, number: u32, now: Nanos) -> Self {
        Self {
            socket,
            origin: None,
            number,
            phase: Phase::Open,
            readable: false,
            hangup: false,
            position: 0,
            partial: ReassemblyBuffer::default(),
            needed: 0,
            whole: 0,
            large: None,
            large_class: Class::Realtime,
            is_large_replicated: false,
            large_deadline: None,
            waits_for: None,
            waits_for_reassembly_room: false,
            out: Vec::new(),
            acks: ConnectionAcks::default(),
            held_by_acks: false,
            final_error: Vec::new(),
            refuses_writes: false,
            last_active: now,
            frame_bytes: FRAME_BYTES_GUESS,
            drain_left: None,
            refused: false,
            write_lock: None,
            waits_for_write_lock: false,
            notices: Notices::default(),
            heartbeat_due: None,
            gate: None,
            lines: None,
        }
    }

    /// Reads without waiting.
    pub(super) fn receive(&mut self, into: &mut [u8], flags: RecvFlags) -> Result<usize, Errno> {
        if let Some(lines) = &mut self.lines {
            return lines.receive(&self.socket, into, flags);
        }
        loop {
            match rustix::net::recv(&self.socket, &mut *into, flags | RecvFlags::DONTWAIT) {
                Ok((_, count)) => return Ok(count),
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno),
            }
        }
    }

    /// Whether a read that brought `count` bytes of the `wanted` has emptied the socket.
    pub(super) fn is_dry(&self, count: usize, wanted: usize) -> bool {
        self.lines.as_ref().map_or(count < wanted, |lines| !lines.has_more())
    }

    /// Writes answers as far as the socket takes them. A refused send makes epoll announce when there is room for the rest.
    pub(super) fn flush(&mut self) {
        if !self.out.is_empty() && !self.acks.is_mid_frame() && self.may_write() {
            off_data_path(|| self.flush_some());
            self.has_written();
        }
    }

    /// Takes the write lock, where the connection has one. Returns whether it may be written to.
    pub(super) fn may_write(&mut self) -> bool {
        let is_ours = self.write_lock.as_ref().is_none_or(|lock| lock.take(Writer::Reader));
        self.waits_for_write_lock |= !is_ours;
        is_ours
    }

    /// Gives the write lock back, unless a frame is written in part.
    pub(super) fn has_written(&self) {
        if let Some(lock) = &self.write_lock
            && self.out.is_empty()
            && !self.acks.is_mid_frame()
        {
            lock.give_back(Writer::Reader);
        }
    }

    #[cold]
    fn flush_some(&mut self) {
        while !self.out.is_empty() {
            match rustix::net::send(&self.socket, &self.out, SendFlags::NOSIGNAL | SendFlags::DONTWAIT) {
                Ok(count) => drop(self.out.drain(..count)),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return,
                // The next read finds out what is wrong with the connection.
                Err(_) => {
                    self.refuses_writes = true;
                    self.out.clear();
                }
            }
        }
        // An idle connection holds no buffer.
        off_data_path(|| self.out = Vec::new());
    }

    /// Whether there is room for one more answer, after trying to make some.
    pub(super) fn can_answer(&mut self) -> bool {
        if self.out.len() + ANSWER_BYTES_MAX > OUT_BYTES_MAX {
            self.flush();
        }
        // A drain does not wait for a client that does not read.
        self.gets_no_answers() || self.drain_left.is_some() || self.out.len() + ANSWER_BYTES_MAX <= OUT_BYTES_MAX
    }

    /// Senders of lines do not know the protocol.
    fn gets_no_answers(&self) -> bool {
        self.refuses_writes || self.lines.is_some()
    }

    /// Where an answer is appended; `None` when it is to be dropped.
    pub(super) fn answer(&mut self) -> Option<&mut Vec<u8>> {
        let has_room = self.out.len() + ANSWER_BYTES_MAX <= OUT_BYTES_MAX;
        (has_room && !self.gets_no_answers()).then_some(&mut self.out)
    }

    /// Queues the final error, for which there is room beyond the limit.
    pub(super) fn queue_final_error(&mut self) {
        let final_error = std::mem::take(&mut self.final_error);
        if !self.gets_no_answers() {
            self.out.extend_from_slice(&final_error);
        }
    }

    /// Whether the client has yet to authenticate.
    pub(super) fn is_of_stranger(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.is_stranger())
    }

    /// Whether the stream stands inside a frame.
    pub(super) fn is_inside_frame(&self) -> bool {
        self.large.is_some() || !self.partial.is_empty()
    }

    /// Whether the client has sent nothing more of its large frame by the deadline.
    pub(super) fn is_large_late(&self, now: Nanos) -> bool {
        self.large.as_ref().is_some_and(|large| now >= large.deadline)
    }

    /// Whether bytes already read can be worked on without reading more.
    pub(super) fn has_pending(&self) -> bool {
        (!self.partial.is_empty() && self.needed <= self.partial.len())
            || self.large.as_ref().is_some_and(|large| large.filled == large.needed)
    }
}
