//! The delivery agent's state for one subscriber connection: its output buffer and its subscriptions.
//!
//! - **Overload**: data that the socket does not accept is buffered here. Callers enforce the limit, and count the
//!   frames that they drop.
//! - **Invariant**: only complete frames are appended, and the write lock is held while a frame is partially written.

use std::collections::{HashMap, VecDeque};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Weak};

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::tcp_info::{SendQueue, limit_unsent_bytes, send_queue};
use rustix::io::Errno;
use rustix::net::{SendFlags, Shutdown, sockopt};

use super::client_request::Notices;
use super::filter::Share;
use super::matcher::Place;
use super::request::Slow;
use super::write_lock::{WriteLock, Writer};
use crate::Permissions;

/// An empty output buffer is freed if its capacity exceeds this size.
const KEPT_BYTES: usize = 64 << 10;
/// Amount of unsent data at which a restricted socket refuses writes. The kernel may exceed it by one packet.
const RESTRICTED_SOCKET_BYTES: u32 = 32 << 10;

/// How a subscription receives logged events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFeed {
    /// The subscription does not include any logged class.
    #[default]
    None,
    /// Events come from the shared tail reader as they become durable.
    Tail,
    /// Events come from the subscription's own reader until it has caught up.
    Cursor,
    /// Events come from a durable subscription or consumer group.
    Durable,
}

#[derive(Debug, Default)]
pub struct Sub {
    /// Distinguishes this subscription from an earlier one with the same number.
    pub serial: u64,
    pub fan_out: Place,
    pub feed: LogFeed,
    pub slow: Slow,
    /// Whether the subscription has a `where` filter.
    pub is_filtered: bool,
    pub delivered: u64,
    pub dropped: u64,
    pub waiting: u64,
    /// Number of dropped events that have not been reported to the client yet.
    pub unreported: u64,
    /// Number of dropped events that have not been reported yet, and that may or may not have matched this
    /// subscription.
    pub unreported_unknown: u64,
    /// The streams that are synced promptly for as long as the subscription exists.
    pub _followers: Vec<eventstream_storage::Follower>,
}

/// Marks where a batch of frames for one subscription ends in the output stream.
#[derive(Clone, Copy, Debug)]
struct Mark {
    end: u64,
    sub: u32,
    serial: u64,
    frames: u32,
    bytes: usize,
}

/// The result of flushing the output buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    All,
    /// The socket's send buffer is full.
    Blocked,
    /// The TCP agent holds the write lock.
    Locked,
    /// The connection has failed or was closed.
    Gone,
}

#[derive(Debug)]
pub struct Client {
    pub socket: OwnedFd,
    turn: WriteLock,
    /// The optional notices that the client supports.
    pub notices: Notices,
    /// The client's read permissions. `None` allows everything.
    pub identity: Option<Arc<dyn Permissions>>,
    /// Size of the largest `$esc/runs`, which may exceed the limit on buffered responses.
    pub runs_bytes: usize,
    pub subs: HashMap<u32, Sub>,
    /// The connection's share of the filter time budget. It exists while the connection has filters.
    pub filter_share: Weak<Share>,
    out: Vec<u8>,
    /// Number of bytes at the start of `out` that have been sent.
    sent: usize,
    /// Total number of bytes appended since the connection opened. `sent_total` is the corresponding number of bytes
    /// sent.
    appended_total: u64,
    sent_total: u64,
    marks: VecDeque<Mark>,
    /// Total number of frames in `marks`.
    waiting: u64,
    /// Total size of the frames in `marks`.
    marked_bytes: usize,
    /// Number of frames written to the socket since the last call to `take_delivered`.
    delivered: u64,
    is_gone: bool,
    /// Whether the connection is on the agent's list of connections to flush.
    pub is_listed: bool,
    /// Whether the connection is held to its share of the memory limit, even for live events.
    pub is_restricted: bool,
    /// `None` if there is no memory limit.
    kernel: Option<KernelBuffer>,
}

/// The state of a connection's buffers in the kernel.
#[derive(Debug, Default)]
struct KernelBuffer {
    is_restricted: bool,
    /// The original size of the send buffer, if the socket leads to a relay.
    relay_bytes: Option<usize>,
    /// The last measurement, and the value of `appended_total` at that time.
    queue: SendQueue,
    appended_total: u64,
    progress_ns: Nanos,
}

impl Client {
    pub fn new(socket: OwnedFd, turn: WriteLock) -> Self {
        Self {
            socket,
            turn,
            notices: Notices::default(),
            identity: None,
            runs_bytes: 0,
            subs: HashMap::new(),
            filter_share: Weak::new(),
            out: Vec::new(),
            sent: 0,
            appended_total: 0,
            sent_total: 0,
            marks: VecDeque::new(),
            waiting: 0,
            marked_bytes: 0,
            delivered: 0,
            is_gone: false,
            is_listed: false,
            is_restricted: false,
            kernel: None,
        }
    }

    /// Returns the client's user, unless the client has full access.
    pub fn limited_user(&self) -> Option<&Arc<dyn Permissions>> {
        self.identity.as_ref().filter(|user| !user.is_unlimited())
    }

    /// Starts to limit the unsent data in the kernel.
    pub(crate) fn limit_memory(&mut self, now: Nanos) {
        let relay_bytes = self.turn.origin().and_then(|_| sockopt::socket_send_buffer_size(&self.socket).ok());
        self.kernel = Some(KernelBuffer { relay_bytes, progress_ns: now, ..KernelBuffer::default() });
        self.restrict_socket(true);
    }

    /// Sets whether the kernel accepts only a little unsent data. Errors are ignored, because the socket still works.
    pub(crate) fn restrict_socket(&mut self, is_restricted: bool) {
        let Some(kernel) = self.kernel.as_mut().filter(|kernel| kernel.is_restricted != is_restricted) else { return };
        kernel.is_restricted = is_restricted;
        if let Some(original_bytes) = kernel.relay_bytes {
            // The kernel doubles the value.
            let bytes = if is_restricted { RESTRICTED_SOCKET_BYTES as usize } else { original_bytes };
            let _ = sockopt::set_socket_send_buffer_size(&self.socket, bytes / 2);
        }
        let _ = limit_unsent_bytes(&self.tcp(), is_restricted.then_some(RESTRICTED_SOCKET_BYTES));
    }

    /// Updates [`unsent_bytes`](Self::unsent_bytes) and [`progress_ns`](Self::progress_ns).
    pub fn measure(&mut self, now: Nanos) {
        let Some(last) = &self.kernel else { return };
        let was_empty = self.unsent_bytes() == 0;
        // A relay may still have been passing data on, so its TCP socket can fill up without a write.
        let is_idle = was_empty && last.appended_total == self.appended_total && last.relay_bytes.is_none();
        // An in-process subscriber has no TCP socket.
        let other = SendQueue { acked_bytes: self.sent_total, unsent_bytes: 0 };
        let queue = if is_idle { last.queue } else { send_queue(&self.tcp()).unwrap_or(other) };
        let progress_ns = if was_empty || queue.acked_bytes != last.queue.acked_bytes { now } else { last.progress_ns };
        self.kernel = Some(KernelBuffer { queue, appended_total: self.appended_total, progress_ns, ..*last });
    }

    /// Returns the number of unsent bytes in the output buffer and in the kernel.
    pub fn unsent_bytes(&self) -> usize {
        self.waiting_bytes() + self.kernel.as_ref().map_or(0, |kernel| kernel.queue.unsent_bytes)
    }

    /// Returns the number of bytes that the client's host has received, as of the last measurement.
    pub fn acked_bytes(&self) -> u64 {
        self.kernel.as_ref().map_or(0, |kernel| kernel.queue.acked_bytes)
    }

    /// Returns the last time at which the client was found to be reading, or to have nothing to read.
    pub fn progress_ns(&self) -> Nanos {
        self.kernel.as_ref().map_or(0, |kernel| kernel.progress_ns)
    }

    /// Returns the client's TCP socket, which differs from `socket` if the connection is relayed.
    pub fn tcp(&self) -> BorrowedFd<'_> {
        self.turn.origin().map_or(self.socket.as_fd(), AsFd::as_fd)
    }

    /// Returns the number of buffered bytes that have not been sent.
    pub fn waiting_bytes(&self) -> usize {
        self.out.len() - self.sent
    }

    /// Returns a lower bound for the number of buffered bytes that belong to responses and notices.
    pub(crate) fn waiting_control_bytes(&self) -> usize {
        self.waiting_bytes().saturating_sub(self.marked_bytes)
    }

    pub fn is_gone(&self) -> bool {
        self.is_gone
    }

    /// Returns the number of buffered frames, including those of removed subscriptions.
    pub(crate) fn waiting_frames(&self) -> u64 {
        self.waiting
    }

    /// Discards the buffered output. Returns the number of event frames discarded.
    pub fn give_up(&mut self) -> u64 {
        self.marks.clear();
        self.marked_bytes = 0;
        self.out = Vec::new();
        self.sent = 0;
        self.subs.values_mut().for_each(|sub| sub.waiting = 0);
        std::mem::take(&mut self.waiting)
    }

    pub(crate) fn take_delivered(&mut self) -> u64 {
        std::mem::take(&mut self.delivered)
    }

    /// Appends a control frame, such as a response or a notice.
    pub(crate) fn push_control(&mut self, what: impl FnOnce(&mut Vec<u8>)) {
        let before = self.out.len();
        what(&mut self.out);
        self.appended_total += (self.out.len() - before) as u64;
    }

    /// Sends event frames, and buffers any bytes that the socket does not accept.
    pub fn send(&mut self, sub: u32, frames: u32, bytes: &[u8]) {
        self.appended_total += bytes.len() as u64;
        self.waiting += u64::from(frames);
        let mut serial = 0;
        if let Some(sub) = self.subs.get_mut(&sub) {
            sub.waiting += u64::from(frames);
            serial = sub.serial;
        }
        self.marks.push_back(Mark { end: self.appended_total, sub, serial, frames, bytes: bytes.len() });
        self.marked_bytes += bytes.len();
        let mut sent = 0;
        if self.waiting_bytes() == 0 && !self.is_gone && self.turn.take(Writer::Sender) {
            sent = self.write_some(bytes).unwrap_or(0);
            self.sent_total += sent as u64;
            if sent == bytes.len() {
                self.turn.give_back(Writer::Sender);
            }
        }
        self.out.extend_from_slice(&bytes[sent..]);
        self.count_sent();
    }

    /// Sends as much of the buffered output as the socket accepts.
    pub fn flush(&mut self) -> Written {
        if self.is_gone {
            return Written::Gone;
        }
        if self.waiting_bytes() == 0 {
            return Written::All;
        }
        if !self.turn.take(Writer::Sender) {
            return Written::Locked;
        }
        let out = std::mem::take(&mut self.out);
        while self.sent < out.len() {
            match self.write_some(&out[self.sent..]) {
                Some(0) | None => break,
                Some(count) => {
                    self.sent += count;
                    self.sent_total += count as u64;
                }
            }
        }
        self.out = out;
        self.count_sent();
        if self.is_gone {
            return Written::Gone;
        }
        if self.sent < self.out.len() {
            return Written::Blocked;
        }
        self.out.clear();
        self.sent = 0;
        if self.out.capacity() > KEPT_BYTES {
            self.out = Vec::new();
        }
        self.turn.give_back(Writer::Sender);
        Written::All
    }

    /// Writes to the socket without blocking. Returns the number of bytes written, which is 0 if it would block, or
    /// `None` if the connection has failed.
    fn write_some(&mut self, bytes: &[u8]) -> Option<usize> {
        loop {
            match rustix::net::send(&self.socket, bytes, SendFlags::NOSIGNAL | SendFlags::DONTWAIT) {
                Ok(count) => return Some(count),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return Some(0),
                // The TCP agent gets the connection's error on its next read.
                Err(_) => {
                    self.is_gone = true;
                    return None;
                }
            }
        }
    }

    /// Counts the frames that have been sent completely, and compacts the buffer.
    fn count_sent(&mut self) {
        while let Some(mark) = self.marks.front().filter(|mark| mark.end <= self.sent_total) {
            self.delivered += u64::from(mark.frames);
            self.waiting -= u64::from(mark.frames);
            self.marked_bytes -= mark.bytes;
            if let Some(sub) = self.subs.get_mut(&mark.sub).filter(|sub| sub.serial == mark.serial) {
                sub.waiting -= u64::from(mark.frames);
                sub.delivered += u64::from(mark.frames);
            }
            self.marks.pop_front();
        }
        if self.sent > 0 && self.sent == self.out.len() {
            self.out.clear();
            self.sent = 0;
        } else if self.sent > KEPT_BYTES && self.sent > self.out.len() / 2 {
            self.out.drain(..self.sent);
            self.sent = 0;
        }
    }

    /// Shuts down the socket. The TCP agent then detects this and closes the connection.
    pub fn disconnect(&mut self) {
        let _ = rustix::net::shutdown(&self.socket, Shutdown::Both);
        self.is_gone = true;
    }
}
