//! Turns the messages in a connection's read buffer into frames.
//!
//! Only the start of an oversized message is kept. That is still too large for an event, so a decoder shortens it
//! further and marks it as truncated. An input whose events have no place for a mark makes it a dead letter.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_collect::decoding::{AgentDecoders, unix_now_ns};
use eventstream_decode::{Decoder, INHERITED_BYTES_MAX, header_of};
use rustix::io::Errno;

use super::splitter::{End, Part};
use super::{Framer, Hold, LINE_BYTES_MAX, Lines, Refusal};
use crate::inputs::{HEAD_BYTES_MAX, Sources};

impl Lines {
    /// Encodes buffered messages as frames until the frame buffer is full. Returns `ENOBUFS` if it can do nothing until
    /// there is capacity for a dead letter.
    pub(super) fn encode(&mut self, framer: &mut Framer) -> Result<(), Errno> {
        let (mut framing_bytes, pending_before) = (0, self.pending_count);
        let decode_at_ns = self.entry.decoder.is_some().then(unix_now_ns);
        let format = self.entry.input.decoding.as_ref().map(|decoding| decoding.decode);
        let is_syslog = format == Some(Decoder::Syslog) || self.entry.input.stream.repeat_header;
        self.needs_bytes = loop {
            let bytes = self.read.filled();
            if bytes.is_empty() {
                break true;
            }
            let before = self.splitter;
            let (payload, next) = match self.splitter.next(bytes, self.end) {
                Part::Message { payload, next } => (payload, next),
                Part::Oversized(payload) if format.is_some_and(|format| format.properties().has_messages) => {
                    self.totals().warn(&self.entry.input.name, self.peer, Refusal::TooLong);
                    (payload.clone(), payload.end)
                }
                Part::Oversized(payload) if self.entry.dead_letter(self.peer, &bytes[payload.clone()]) => {
                    let is_syslog_line = is_syslog && payload.start == 0 && before.expects_lines();
                    self.last_header.continued_by(&bytes[payload.clone()], &[], is_syslog_line);
                    self.refuse(payload.end, Some(Refusal::TooLong));
                    continue;
                }
                Part::Oversized(_) => {
                    self.splitter = before;
                    break false;
                }
                Part::Refused { bytes, reason } => {
                    self.refuse(bytes, reason);
                    continue;
                }
                Part::Fatal(reason) => {
                    self.entry.refuse_connection(self.peer, reason);
                    self.end = End::Interrupted;
                    self.refuse(bytes.len(), None);
                    continue;
                }
                Part::Incomplete => break true,
                Part::Undecided => {
                    self.hold.get_or_insert(Hold::Requested);
                    break true;
                }
            };
            let is_syslog_line = is_syslog && payload.start == 0 && before.expects_lines();
            let is_written = payload.is_empty()
                || match decode_at_ns {
                    Some(now_ns) => {
                        self.decode(&mut framer.decoders, (payload.clone(), next), is_syslog_line, now_ns).is_some()
                    }
                    None => self.write(&mut framer.sources, (payload.clone(), next), is_syslog_line),
                };
            if !is_written {
                self.splitter = before;
                break false;
            }
            self.message_count += 1;
            framing_bytes += (next - payload.len()) as u64;
            self.read.consume(next);
        };
        // A decoder counts its messages itself.
        if let (None, count @ 1..) = (decode_at_ns, self.pending_count - pending_before) {
            self.entry.sender_table().count(&self.peer.address, count, count, unix_now_ns());
        }
        self.totals().framing_bytes.fetch_add(framing_bytes, Relaxed);
        self.report_buffered();
        if self.needs_bytes || !self.frames.filled().is_empty() { Ok(()) } else { Err(Errno::NOBUFS) }
    }

    /// Discards buffered bytes. If a reason is given, they are counted as one refused message.
    #[cold]
    pub(super) fn refuse(&mut self, bytes: usize, reason: Option<Refusal>) {
        self.read.consume(bytes);
        self.totals().refused_bytes.fetch_add(bytes as u64, Relaxed);
        if let Some(reason) = reason {
            self.entry.totals.lines_refused.fetch_add(1, Relaxed);
            self.entry.sender_table().count_invalid(&self.peer.address, unix_now_ns());
            self.totals().warn(&self.entry.input.name, self.peer, reason);
        }
    }

    /// Decodes the message before `next`, and appends its frame if it is kept. Returns `None` if the buffer may be too
    /// full for that.
    fn decode(
        &mut self,
        decoders: &mut AgentDecoders,
        (payload, next): (Range<usize>, usize),
        is_syslog_line: bool,
        now_ns: i64,
    ) -> Option<()> {
        let Self { entry, peer, read, frames, last_header, .. } = self;
        let (message, spare) = (&read.filled()[payload], frames.spare());
        let decoder = decoders.get(entry.decoder.as_ref()?)?;
        let has_space = spare.len() >= decoder.frame_bytes_max(message.len() + INHERITED_BYTES_MAX);
        has_space.then(|| decoder.start(*peer, now_ns))?;
        if let Some(previous) = last_header.continued_by(message, &read.filled()[next..], is_syslog_line) {
            decoder.processor.inherit_header(previous);
        }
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
    fn write(&mut self, sources: &mut Sources, (payload, next): (Range<usize>, usize), is_syslog_line: bool) -> bool {
        let Self { entry, peer, read, frames, last_header, .. } = self;
        let (message, spare) = (&read.filled()[payload], frames.spare());
        let mut end = HEAD_BYTES_MAX + message.len();
        if let Some(previous) = last_header.continued_by(message, &read.filled()[next..], is_syslog_line) {
            let Some(bytes) = repeat_header(previous, message, spare) else { return false };
            end += bytes;
        }
        let Some(target) = spare.get_mut(end - message.len()..end) else { return false };
        target.copy_from_slice(message);
        let Some(start) = entry.head.write(sources, peer, spare, HEAD_BYTES_MAX, end - HEAD_BYTES_MAX) else {
            return false;
        };
        spare.copy_within(start..end, 0);
        frames.commit(end - start);
        self.pending_count += 1;
        self.pending_bytes += message.len() as u64;
        true
    }
}

/// Starts the payload in `frame` with the header of `previous`, unless `line` is too long for that. Returns the number
/// of bytes written, or `None` if `frame` is too small.
#[cold]
fn repeat_header(previous: &[u8], line: &[u8], frame: &mut [u8]) -> Option<usize> {
    let header = header_of(previous, unix_now_ns());
    let bytes = header.len() + usize::from(!matches!(header, [.., b' ' | b'>']));
    if bytes + line.len() > LINE_BYTES_MAX {
        return Some(0);
    }
    let target = frame.get_mut(HEAD_BYTES_MAX..HEAD_BYTES_MAX + bytes)?;
    target.fill(b' ');
    target[..header.len()].copy_from_slice(header);
    Some(bytes)
}
