//! Reads from a TCP input's connection and converts its messages to frames, so that the server can treat it like any
//! other client.
//!
//! - **Thread**: the ingest agent's thread.
//! - **Input**: bytes from a socket.
//! - **Output**: one frame for each message.
//! - **Overload**: the buffers have a fixed size. When they are full, the socket is not read.
//! - **Invariant**: every byte that is read is counted in [`StreamTotals`], regardless of how the connection closes.

mod buffer;
mod continuation;
mod encode;
mod saved;
mod splitter;
#[cfg(test)]
mod tests;
mod totals;

use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_collect::decoding::AgentDecoders;
use eventstream_core::frame::ParsedFrame;
use eventstream_core::memory::Peer;
use eventstream_core::runtime::clock::Nanos;
use rustix::io::Errno;
use rustix::net::RecvFlags;

use self::buffer::Buffer;
use self::continuation::LastHeader;
pub use self::saved::{PassedBytes, SavedLines};
pub use self::splitter::Refusal;
use self::splitter::{End, Part, Splitter};
pub use self::totals::StreamTotals;
use crate::inputs::{InputEntry, Sources};

/// Maximum message length in bytes, chosen so that a message and its frame header fit in one slot.
pub(crate) const LINE_BYTES_MAX: usize = 65_000;
/// Longest time for which a connection's first message waits for a NUL. It covers the round trip after TCP's initial
/// window between any two continents.
const HOLD_NS: Nanos = 250_000_000;

/// The state that the connections of one agent share, to turn messages into frames.
#[derive(Default)]
pub struct Framer {
    sources: Sources,
    /// A message is always decoded in one step, so connections cannot interleave in a decoder.
    decoders: AgentDecoders,
}

impl Framer {
    /// Publishes the decoders' counts and tables. `is_blocked` is whether the agent has stopped reading.
    pub fn housekeeping(&mut self, now: Nanos, is_blocked: bool) {
        self.decoders.note_progress(now, is_blocked);
        self.decoders.housekeeping();
    }
}

/// A handle to a relay thread that decrypts the sender's connection and writes the plaintext to the socket that
/// [`Lines`] reads.
pub trait Relayed: Send + std::fmt::Debug {
    /// Makes the relay forward the data received so far, and then close the socket.
    fn stop(&self);
    /// Returns whether the sender closed its connection normally. Valid once the socket is closed.
    fn is_closed_normally(&self) -> bool;
}

/// The wait of a connection's first message for the bytes that decide its framing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hold {
    Requested,
    Until(Nanos),
    /// The wait stops once the socket is empty, because a busy agent may not have read the rest of the message yet.
    Expired,
}

/// The reading half of one connection.
#[derive(Debug)]
pub struct Lines {
    entry: InputEntry,
    /// Address of the sender. Behind a proxy, it comes from the PROXY header.
    peer: Peer,
    /// Address of the proxy, if there is one.
    proxy: Option<Peer>,
    relay: Option<Box<dyn Relayed>>,
    splitter: Splitter,
    hold: Option<Hold>,
    last_header: LastHeader,
    read: Buffer,
    /// Frames that the server has not read yet.
    frames: Buffer,
    end: End,
    /// Whether `read` needs more bytes to complete a message.
    needs_bytes: bool,
    /// Whether the last `receive` emptied the socket.
    is_socket_empty: bool,
    has_received: bool,
    /// Number of messages since [`Self::take_message_count`], including those that a decoder has dropped.
    message_count: u64,
    /// Number of bytes that may still be read after [`Self::stop`] has been called.
    left_bytes: Option<usize>,
    /// Count and total payload size of the messages that have been encoded as frames but not yet published as events.
    pending_count: u64,
    pending_bytes: u64,
    /// This connection's share of the input's `buffered_bytes`.
    reported_bytes: u64,
}

impl Lines {
    pub fn new(entry: InputEntry, peer: Peer, proxy: Option<Peer>, relay: Option<Box<dyn Relayed>>) -> Self {
        Self {
            splitter: Splitter::new(entry.input.stream.framing),
            hold: None,
            last_header: LastHeader::default(),
            entry,
            peer,
            proxy,
            relay,
            read: Buffer::default(),
            frames: Buffer::default(),
            end: End::Open,
            needs_bytes: true,
            is_socket_empty: false,
            has_received: false,
            message_count: 0,
            left_bytes: None,
            pending_count: 0,
            pending_bytes: 0,
            reported_bytes: 0,
        }
    }

    pub fn port(&self) -> u16 {
        self.entry.input.port()
    }

    pub fn entry(&self) -> &InputEntry {
        &self.entry
    }

    pub fn take_message_count(&mut self) -> u64 {
        std::mem::take(&mut self.message_count)
    }

    /// Returns whether the first message has just started to wait. The caller must then call
    /// [`expire_hold`](Self::expire_hold) at the [deadline](Self::hold_deadline), and read again.
    pub fn start_hold(&mut self, now: Nanos) -> bool {
        let is_new = self.hold == Some(Hold::Requested);
        if is_new {
            self.hold = Some(Hold::Until(now + HOLD_NS));
        }
        is_new
    }

    pub fn hold_deadline(&self) -> Option<Nanos> {
        if let Some(Hold::Until(deadline)) = self.hold { Some(deadline) } else { None }
    }

    pub fn expire_hold(&mut self) {
        self.hold = Some(Hold::Expired);
    }

    /// Applies reloaded settings. Stops the connection if the input would no longer accept it.
    pub fn reconfigure(&mut self, entry: &InputEntry, socket: &OwnedFd) {
        let (input, address) = (&entry.input, |peer: Peer| peer.socket_address().ip());
        let is_accepted = input.allow.contains(address(self.peer))
            && input.stream.tls.is_some() == self.relay.is_some()
            && input.is_proxy(address(self.proxy.unwrap_or(self.peer))) == self.proxy.is_some();
        if is_accepted {
            (self.splitter.framing, self.needs_bytes) = (input.stream.framing, false);
            self.entry = entry.clone();
        } else {
            self.stop(socket);
        }
    }

    /// Stops reading once the bytes that have already arrived are consumed.
    pub fn stop(&mut self, socket: &OwnedFd) {
        match &self.relay {
            Some(relay) => relay.stop(),
            None => {
                let unread = rustix::io::ioctl_fionread(socket).unwrap_or(0);
                self.left_bytes.get_or_insert(usize::try_from(unread).unwrap_or(0));
            }
        }
    }

    /// Reads frames, like a non-blocking `recv`. A connection error is reported as the end of the stream.
    ///
    /// Returns `EINTR` if a decoder has consumed a read without keeping a record, so that the caller gets to serve other
    /// connections. Returns `ENOBUFS` while an oversized message waits for capacity among the dead letters.
    pub fn receive(
        &mut self,
        framer: &mut Framer,
        socket: &OwnedFd,
        into: &mut [u8],
        flags: RecvFlags,
    ) -> Result<usize, Errno> {
        // Bytes may have arrived since the last call, and epoll reports them only once.
        self.is_socket_empty = false;
        let mut has_read = false;
        loop {
            let frames = self.frames.filled();
            if !frames.is_empty() {
                let count = frames.len().min(into.len());
                into[..count].copy_from_slice(&frames[..count]);
                if !flags.contains(RecvFlags::PEEK) {
                    self.frames.consume(count);
                }
                return Ok(count);
            }
            if !self.needs_bytes {
                self.encode(framer)?;
            } else if self.end != End::Open {
                return Ok(0);
            } else if has_read && self.entry.decoder.is_some() {
                return Err(Errno::INTR);
            } else {
                self.read_more(socket)?;
                has_read = true;
            }
        }
    }

    /// Returns whether another call to `receive` may return data even if no new bytes arrive.
    pub fn has_more(&self) -> bool {
        !self.is_socket_empty || !self.needs_bytes || self.end != End::Open || !self.frames.filled().is_empty()
    }

    /// Counts frames that have become events.
    pub fn note_events(&mut self, frames: &mut [ParsedFrame]) {
        let bytes: u64 = frames.iter().map(|frame| u64::from(frame.length) - frame.shape.payload_start() as u64).sum();
        self.entry.note_events(frames);
        self.pending_count -= frames.len() as u64;
        // A decoded event differs in size from its message, so the last pending one settles the difference.
        let bytes = if self.pending_count == 0 { self.pending_bytes } else { bytes.min(self.pending_bytes) };
        self.totals().event_bytes.fetch_add(bytes, Relaxed);
        self.pending_bytes -= bytes;
        self.report_buffered();
    }

    fn totals(&self) -> &StreamTotals {
        &self.entry.totals.stream
    }

    fn report_buffered(&mut self) {
        let buffered = self.read.filled().len() as u64 + self.pending_bytes;
        self.totals().buffered_bytes.fetch_add(buffered.wrapping_sub(self.reported_bytes), Relaxed);
        self.reported_bytes = buffered;
    }

    fn read_more(&mut self, socket: &OwnedFd) -> Result<(), Errno> {
        let spare = self.read.spare();
        let want = spare.len().min(self.left_bytes.unwrap_or(usize::MAX));
        let received = match want {
            // The stream was stopped. Its last line is complete only if the sender has closed it too.
            0 => rustix::net::recv(socket, &mut [0], RecvFlags::DONTWAIT | RecvFlags::PEEK),
            _ => rustix::net::recv(socket, &mut spare[..want], RecvFlags::DONTWAIT),
        };
        let received = received.map(|(_, count)| count);
        let count = received.unwrap_or(0).min(want);
        self.read.commit(count);
        self.totals().received_bytes.fetch_add(count as u64, Relaxed);
        self.left_bytes = self.left_bytes.map(|left| left - count);
        self.is_socket_empty = count < want;
        self.has_received |= count > 0;
        match received {
            Ok(0) if self.relay.as_ref().is_none_or(|relay| relay.is_closed_normally()) => self.end = End::Closed,
            Ok(1..) | Err(Errno::INTR) if want > 0 => {}
            Err(Errno::AGAIN) if want > 0 && self.hold == Some(Hold::Expired) => {
                self.hold = None;
                self.splitter.may_hold = false;
            }
            Err(Errno::AGAIN) if want > 0 => return Err(Errno::AGAIN),
            _ => self.interrupt(),
        }
        self.needs_bytes = false;
        Ok(())
    }

    #[cold]
    fn interrupt(&mut self) {
        self.end = End::Interrupted;
        // Health checks connect, send nothing, and often reset.
        self.totals().connections_interrupted.fetch_add(self.has_received.into(), Relaxed);
    }
}

/// Accounts for any remaining bytes if the server closes the connection before reading everything, for example when a
/// drain times out.
impl Drop for Lines {
    fn drop(&mut self) {
        if self.end == End::Open {
            self.interrupt();
        }
        while let bytes @ [_, ..] = self.read.filled() {
            match self.splitter.next(bytes, End::Interrupted) {
                Part::Message { payload, next } => {
                    self.refuse(next, (!payload.is_empty()).then_some(Refusal::Truncated))
                }
                Part::Oversized(payload) => self.refuse(payload.end, Some(Refusal::Truncated)),
                Part::Refused { bytes, reason } => self.refuse(bytes, reason),
                Part::Fatal(_) | Part::Incomplete | Part::Undecided => {
                    self.refuse(bytes.len(), Some(Refusal::Truncated))
                }
            }
        }
        self.entry.totals.lines_refused.fetch_add(self.pending_count, Relaxed);
        let pending_bytes = std::mem::take(&mut self.pending_bytes);
        self.totals().refused_bytes.fetch_add(pending_bytes, Relaxed);
        self.report_buffered();
    }
}
