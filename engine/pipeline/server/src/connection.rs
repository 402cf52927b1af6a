//! The state of one client connection: its socket, its partially received frame, and its pending responses.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Input**: readiness events from epoll.
//! - **Output**: reads and writes on the socket.
//! - **Overload**: responses are queued in a small buffer. The engine does not read from the connection while it is
//!   full.
//! - **Invariant**: `position` is the stream offset of the first unprocessed byte. A partial frame in `partial` or
//!   `large` starts at that offset.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use eventstream_core::frame::Class;
use eventstream_core::memory::{Slot, off_data_path};
use eventstream_core::queue::Lane;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::tcp_info::TcpOrigin;
use eventstream_ingest::framing::stream::{Framer, Lines};
use eventstream_subscribe::client_request::Notices;
use eventstream_subscribe::{WriteLock, Writer};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};

use super::acks::ConnectionAcks;
use super::control::RESPONSE_BYTES_MAX;
use super::gate::Gate;
use super::peer_gate::PeerGate;
use super::reassembly::ReassemblyBuffer;
use super::waiting::Wait;

/// Capacity of the response buffer. A request is processed only if there is space for its response.
const OUT_BYTES_MAX: usize = 4 * RESPONSE_BYTES_MAX;
/// Assumed frame size until the connection has sent some frames.
const FRAME_BYTES_GUESS: u32 = 64;

/// A frame that is too big for a regular slot and is being read into a large slot.
#[derive(Debug)]
pub(super) struct LargeFrame {
    pub(super) slot: Slot,
    pub(super) lane: Lane,
    pub(super) filled: usize,
    /// Size of the whole frame in bytes, including the length field.
    pub(super) needed: usize,
    /// The deadline for receiving more of the frame. If it passes, the connection loses the slot.
    pub(super) deadline: Nanos,
}

/// The lifecycle phase of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Open,
    /// The connection is no longer read. The client receives its outstanding acks, followed by the final error, if any.
    Finishing,
    /// The final error has been written. Incoming bytes are discarded for a while, because closing a socket with unread
    /// data sends a reset, which could discard the last response in transit.
    Closing {
        deadline: Nanos,
        discard_left: usize,
        shut: bool,
    },
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: OwnedFd,
    /// The client's TCP connection, if `socket` is a socket pair that relays it.
    pub(super) origin: Option<TcpOrigin>,
    /// The number that identifies this connection in the events that it publishes.
    pub(super) number: u32,
    pub(super) phase: Phase,
    /// Whether the socket may have unread data. Set by epoll, and cleared by a short read.
    pub(super) readable: bool,
    /// Whether the peer has closed its side. If so, reading must continue after a short read until it returns EOF.
    pub(super) hangup: bool,
    pub(super) position: u64,
    /// Bytes that the previous run read but did not publish. They precede those in the socket.
    pub(super) inherited: Vec<u8>,
    pub(super) has_published: bool,
    pub(super) partial: ReassemblyBuffer,
    /// The number of bytes that `partial` must contain before parsing can continue. This length has already been
    /// reached if `partial` contains complete frames that are waiting for credit.
    pub(super) needed: usize,
    /// Total size of the first frame in `partial`, according to its length field.
    pub(super) whole: usize,
    pub(super) large: Option<LargeFrame>,
    /// The class of the most recent large frame.
    pub(super) large_class: Class,
    pub(super) is_large_replicated: bool,
    /// The deadline for obtaining a large slot.
    pub(super) large_deadline: Option<Nanos>,
    /// The destination of the connection's next frame, if that destination is full. It is either a class or the
    /// cluster.
    pub(super) waits_for: Option<Lane>,
    /// Whether a partial frame could not be buffered for lack of reassembly memory. Its bytes are still in the socket.
    pub(super) waits_for_reassembly_memory: bool,
    pub(super) out: Vec<u8>,
    /// The connection's ack queue.
    pub(super) acks: ConnectionAcks,
    /// Whether reading is paused because the client does not read its acks, or has too many outstanding.
    pub(super) held_by_acks: bool,
    /// The encoded error to send before the connection closes.
    pub(super) final_error: Vec<u8>,
    /// Whether a write to the socket has failed. Responses are then dropped.
    refuses_writes: bool,
    /// The last time at which bytes were received or processed.
    pub(super) last_active: Nanos,
    /// Typical frame size in bytes, used to convert credit into a read size.
    pub(super) frame_bytes: u32,
    /// During a drain, the number of bytes left to read. Only bytes that were in the socket when the drain started are
    /// counted.
    pub(super) drain_left: Option<usize>,
    /// Whether the connection was refused because the connection limit had been reached.
    pub(super) refused: bool,
    /// The lock for writing to the socket. Shared with the delivery agent once the client subscribes.
    pub(super) write_lock: Option<WriteLock>,
    /// Whether a write was deferred because the delivery agent held the lock.
    pub(super) waits_for_write_lock: bool,
    /// The optional notices that the client has announced support for.
    pub(super) notices: Notices,
    /// The time of the next heartbeat, if the client receives heartbeats.
    pub(super) heartbeat_due: Option<Nanos>,
    /// The client's authentication state, if access control is enabled.
    pub(super) gate: Option<Box<Gate>>,
    /// The client's route and its permission to read, if access control is disabled.
    pub(super) peer_gate: Option<Box<PeerGate>>,
    /// The framing state of a line-based input. Such clients receive no responses.
    pub(super) lines: Option<Box<Lines>>,
    pub(super) wait: Wait,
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
            inherited: Vec::new(),
            has_published: false,
            partial: ReassemblyBuffer::default(),
            needed: 0,
            whole: 0,
            large: None,
            large_class: Class::Realtime,
            is_large_replicated: false,
            large_deadline: None,
            waits_for: None,
            waits_for_reassembly_memory: false,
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
            peer_gate: None,
            lines: None,
            wait: Wait::default(),
        }
    }

    /// Returns the peer's own socket, which differs from `socket` under TLS.
    pub(super) fn tcp_socket(&self) -> BorrowedFd<'_> {
        self.origin.as_ref().map_or(self.socket.as_fd(), AsFd::as_fd)
    }

    /// Reads from the socket without blocking.
    pub(super) fn receive(&mut self, framer: &mut Framer, into: &mut [u8], flags: RecvFlags) -> Result<usize, Errno> {
        if self.inherited.is_empty() {
            self.receive_new(framer, into, flags)
        } else {
            Ok(self.receive_inherited(framer, into, flags))
        }
    }

    /// Reads the inherited bytes, and continues with the socket, because a short read means that it is empty.
    #[cold]
    fn receive_inherited(&mut self, framer: &mut Framer, into: &mut [u8], flags: RecvFlags) -> usize {
        let count = self.inherited.len().min(into.len());
        let (front, rest) = into.split_at_mut(count);
        front.copy_from_slice(&self.inherited[..count]);
        if !flags.contains(RecvFlags::PEEK) {
            off_data_path(|| self.inherited = self.inherited[count..].to_vec());
        }
        // After an error, epoll reports a hangup, and the next read finds the stream closed.
        count + if rest.is_empty() { 0 } else { self.receive_new(framer, rest, flags).unwrap_or(0) }
    }

    #[inline]
    fn receive_new(&mut self, framer: &mut Framer, into: &mut [u8], flags: RecvFlags) -> Result<usize, Errno> {
        if let Some(lines) = &mut self.lines {
            return lines.receive(framer, &self.socket, into, flags);
        }
        loop {
            match rustix::net::recv(&self.socket, &mut *into, flags | RecvFlags::DONTWAIT) {
                Ok((_, count)) => return Ok(count),
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno),
            }
        }
    }

    /// Returns whether a read that returned `count` of `wanted` bytes has emptied the socket.
    pub(super) fn is_dry(&self, count: usize, wanted: usize) -> bool {
        self.lines.as_ref().map_or(count < wanted, |lines| !lines.has_more() && self.inherited.is_empty())
    }

    /// Writes as much of the pending responses as the socket accepts. If it would block, epoll reports when it is
    /// writable again.
    pub(super) fn flush(&mut self) {
        if !self.out.is_empty() && !self.acks.is_mid_frame() && self.may_write() {
            off_data_path(|| self.flush_some());
            self.release_write_lock();
        }
    }

    /// Tries to take the connection's write lock, if it has one. Returns whether the socket may be written to.
    pub(super) fn may_write(&mut self) -> bool {
        let is_ours = self.write_lock.as_ref().is_none_or(|lock| lock.take(Writer::Reader));
        self.waits_for_write_lock |= !is_ours;
        is_ours
    }

    /// Releases the write lock, unless a frame is partially written.
    pub(super) fn release_write_lock(&self) {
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
                // The next read reports the connection's error.
                Err(_) => {
                    self.refuses_writes = true;
                    self.out.clear();
                }
            }
        }
        // Free the buffer, so that idle connections use no memory for it.
        off_data_path(|| self.out = Vec::new());
    }

    /// Returns whether there is space for another response, flushing the buffer first if necessary.
    pub(super) fn can_respond(&mut self) -> bool {
        if self.out.len() + RESPONSE_BYTES_MAX > OUT_BYTES_MAX {
            self.flush();
        }
        // During a drain, do not wait for a client that is not reading.
        self.drops_responses() || self.drain_left.is_some() || self.out.len() + RESPONSE_BYTES_MAX <= OUT_BYTES_MAX
    }

    /// Returns whether responses are dropped, because a write failed or the client sends plain lines.
    fn drops_responses(&self) -> bool {
        self.refuses_writes || self.lines.is_some()
    }

    /// Returns the buffer to append a response to, or `None` if the response must be dropped.
    pub(super) fn answer(&mut self) -> Option<&mut Vec<u8>> {
        let has_room = self.out.len() + RESPONSE_BYTES_MAX <= OUT_BYTES_MAX;
        (has_room && !self.drops_responses()).then_some(&mut self.out)
    }

    /// Queues the final error, even if that exceeds the buffer's limit.
    pub(super) fn queue_final_error(&mut self) {
        let final_error = std::mem::take(&mut self.final_error);
        if !self.drops_responses() {
            self.out.extend_from_slice(&final_error);
        }
    }

    /// Returns whether the client still has to authenticate.
    pub(super) fn is_unauthenticated(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.is_unauthenticated())
    }

    /// Returns whether a frame has been partially received.
    pub(super) fn is_inside_frame(&self) -> bool {
        self.large.is_some() || !self.partial.is_empty()
    }

    /// Returns whether the read deadline for a large frame has passed.
    pub(super) fn is_large_late(&self, now: Nanos) -> bool {
        self.large.as_ref().is_some_and(|large| now >= large.deadline)
    }

    /// Returns whether buffered bytes can be processed without reading more.
    pub(super) fn has_pending(&self) -> bool {
        (!self.partial.is_empty() && self.needed <= self.partial.len())
            || self.large.as_ref().is_some_and(|large| large.filled == large.needed)
    }
}
