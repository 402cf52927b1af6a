//! Reads from a TCP input's connection and converts its messages to frames, so that the server can treat it like any
//! other client.
//!
//! - **Thread**: the ingest agent's thread.
//! - **Input**: bytes from a socket.
//! - **Output**: one frame for each message.
//! - **Overload**: the buffers have a fixed size. When they are full, the socket is not read.
//! - **Invariant**: every byte that is read is counted in [`StreamTotals`], regardless of how the connection closes.

mod buffer;
mod saved;
mod split_check;
mod splitter;
#[cfg(test)]
mod tests;
mod totals;

use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_collect::decoding::{AgentDecoders, unix_now_ns};
use eventstream_config::Framing;
use eventstream_core::frame::ParsedFrame;
use eventstream_core::memory::Peer;
use eventstream_core::runtime::clock::Nanos;
use rustix::io::Errno;
use rustix::net::RecvFlags;

use self::buffer::Buffer;
pub use self::saved::{PassedBytes, SavedLines};
use self::split_check::SplitCheck;
pub use self::splitter::Refusal;
use self::splitter::{End, Part, Splitter};
pub use self::totals::StreamTotals;
use crate::inputs::{HEAD_BYTES_MAX, InputEntry, Sources};

/// Maximum message length in bytes, chosen so that a message and its frame header fit in one slot.
pub(crate) const LINE_BYTES_MAX: usize = 65_000;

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
    split_check: SplitCheck,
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
            split_check: SplitCheck::default(),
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
    /// connections.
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
                self.encode(framer);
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

    /// Encodes buffered messages as frames until the frame buffer is full.
    fn encode(&mut self, framer: &mut Framer) {
        let (mut framing_bytes, pending_before) = (0, self.pending_count);
        let decode_at_ns = self.entry.decoder.is_some().then(unix_now_ns);
        self.needs_bytes = loop {
            let bytes = self.read.filled();
            if bytes.is_empty() {
                break true;
            }
            let before = self.splitter;
            match self.splitter.next(bytes, self.end) {
                Part::Message { payload, next } => {
                    let is_written = payload.is_empty()
                        || match decode_at_ns {
                            Some(now_ns) => self.decode(&mut framer.decoders, payload.clone(), now_ns).is_some(),
                            None => self.write(&mut framer.sources, payload.clone()),
                        };
                    if !is_written {
                        self.splitter = before;
                        break false;
                    }
                    self.message_count += 1;
                    framing_bytes += (next - payload.len()) as u64;
                    if self.split_check.is_active()
                        && self.split_check.finds_split(&self.read.filled()[..next], payload)
                        && self.splitter.framing == Framing::Auto
                    {
                        self.totals().warn_of_split(&self.entry.input.name, self.peer);
                    }
                    self.read.consume(next);
                }
                Part::Refused { bytes, reason } => self.refuse(bytes, reason),
                Part::Fatal(reason) => {
                    self.entry.refuse_connection(self.peer, reason);
                    self.end = End::Interrupted;
                    self.refuse(bytes.len(), None);
                }
                Part::Incomplete => break true,
            }
        };
        // A decoder counts its messages itself.
        if let (None, count @ 1..) = (decode_at_ns, self.pending_count - pending_before) {
            self.entry.sender_table().count(&self.peer.address, count, count, unix_now_ns());
        }
        self.totals().framing_bytes.fetch_add(framing_bytes, Relaxed);
        self.report_buffered();
    }

    /// Discards buffered bytes. If a reason is given, they are counted as one refused message.
    #[cold]
    fn refuse(&mut self, bytes: usize, reason: Option<Refusal>) {
        self.read.consume(bytes);
        self.totals().refused_bytes.fetch_add(bytes as u64, Relaxed);
        if let Some(reason) = reason {
            self.entry.totals.lines_refused.fetch_add(1, Relaxed);
            self.entry.sender_table().count_invalid(&self.peer.address, unix_now_ns());
            self.totals().warn(&self.entry.input.name, self.peer, reason);
        }
    }

    /// Decodes a message, and appends its frame if it is kept. Returns `None` if the buffer may be too full for that.
    fn decode(&mut self, decoders: &mut AgentDecoders, payload: Range<usize>, now_ns: i64) -> Option<()> {
        let Self { entry, peer, read, frames, .. } = self;
        let (message, spare) = (&read.filled()[payload], frames.spare());
        let decoder = decoders.get(entry.decoder.as_ref()?)?;
        (spare.len() >= decoder.frame_bytes_max(message.len())).then(|| decoder.start(*peer, now_ns))?;
        let (used, _) = decoder.fill(message, spare);
        frames.commit(used);
        if used == 0 {
            entry.totals.stream.event_bytes.fetch_add(message.len() as u64, Relaxed);
        } else {
            self.pending_count += 1;
            self.pending_bytes += message.len() as u64;
        }
        Some(())
    }

    /// Encodes a message as a frame and appends it to the buffer. Returns false if the buffer is full.
    fn write(&mut self, sources: &mut Sources, payload: Range<usize>) -> bool {
        let Self { entry, peer, read, frames, .. } = self;
        let (message, spare) = (&read.filled()[payload], frames.spare());
        let (at, end) = (HEAD_BYTES_MAX, HEAD_BYTES_MAX + message.len());
        let Some(target) = spare.get_mut(at..end) else { return false };
        target.copy_from_slice(message);
        let Some(start) = entry.head.write(sources, peer, spare, at, message.len()) else { return false };
        spare.copy_within(start..end, 0);
        frames.commit(end - start);
        self.pending_count += 1;
        self.pending_bytes += message.len() as u64;
        true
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
                Part::Refused { bytes, reason } => self.refuse(bytes, reason),
                Part::Fatal(_) | Part::Incomplete => self.refuse(bytes.len(), Some(Refusal::Truncated)),
            }
        }
        self.entry.totals.lines_refused.fetch_add(self.pending_count, Relaxed);
        let pending_bytes = std::mem::take(&mut self.pending_bytes);
        self.totals().refused_bytes.fetch_add(pending_bytes, Relaxed);
        self.report_buffered();
    }
}
