//! A stream of lines, read as the stream of frames that it stands for.
//!
//! - **Thread**: the ingest agent's. **In**: bytes of a socket. **Out**: the same as if a client had put each line into a frame: what
//!   reads connections needs to know no more, and treats both alike.
//! - **Overload**: the buffers are of fixed size; when they are full, the socket is not read.
//! - **Invariant**: each line that is not empty is one frame, or counted as refused.
//!
//! A line ends with LF or CR LF. A syslog message may instead come behind its length (octet counting, RFC 6587): `52 <34>1 ...`. Both may
//! alternate in one stream. A number alone does not make a length: the message has to begin with its priority in `<`.

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;

use rustix::io::Errno;
use rustix::net::RecvFlags;

use crate::ingest::inputs::{HEAD_BYTES_MAX, InputEntry, Sources};
use crate::memory::{Peer, off_data_path};

/// The longest line: with its head it fits a slot.
pub const LINE_BYTES_MAX: usize = 65_000;
const BUFFER_BYTES: usize = LINE_BYTES_MAX + 4 * HEAD_BYTES_MAX;
/// Digits of a length that is believed.
const COUNT_DIGITS_MAX: usize = 9;
/// Buffers that an agent keeps for the next connection that has something to say.
const SPARE_BUFFERS: usize = 64;

thread_local! {
    /// Idle connections hold no buffers.
    static SPARE: RefCell<Vec<Box<[u8]>>> = const { RefCell::new(Vec::new()) };
    static SOURCES: RefCell<Sources> = RefCell::default();
}

/// Bytes between two positions of a buffer that is only there while there are any.
#[derive(Debug, Default)]
struct Buffer {
    bytes: Option<Box<[u8]>>,
    start: usize,
    end: usize,
}

impl Buffer {
    fn filled(&self) -> &[u8] {
        self.bytes.as_ref().map_or(&[], |bytes| &bytes[self.start..self.end])
    }

    /// Room for more, behind what is there.
    fn room(&mut self) -> &mut [u8] {
        let bytes = self.bytes.get_or_insert_with(|| {
            let spare = SPARE.with_borrow_mut(Vec::pop);
            spare.unwrap_or_else(|| off_data_path(|| vec![0; BUFFER_BYTES].into()))
        });
        if self.start > 0 {
            bytes.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut bytes[self.end..]
    }

    fn consume(&mut self, count: usize) {
        self.start += count.min(self.end - self.start);
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
            self.free();
        }
    }

    fn free(&mut self) {
        let Some(bytes) = self.bytes.take() else { return };
        SPARE.with_borrow_mut(|spare| {
            if spare.len() < SPARE_BUFFERS {
                off_data_path(|| spare.push(bytes));
            } else {
                off_data_path(|| drop(bytes));
            }
        });
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.free();
    }
}

/// What stands at the beginning of the bytes that were read.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    /// A message at `start..end`; the next begins at `next`.
    Message {
        start: usize,
        end: usize,
        next: usize,
    },
    /// A line that is too long. `skip` is the number of its bytes still to come; without it, all up to the line end are.
    TooLong {
        skip: Option<usize>,
    },
    Unfinished,
}

/// Finds the first message.
fn find(bytes: &[u8], is_end: bool) -> Found {
    if let Some((length, start)) = octet_count(bytes) {
        return match start.checked_add(length) {
            Some(_) if length > LINE_BYTES_MAX => Found::TooLong { skip: Some(start + length) },
            Some(end) if end <= bytes.len() => Found::Message { start, end, next: end },
            // Of a message that was cut off, there is what there is.
            _ if is_end => Found::Message { start, end: bytes.len(), next: bytes.len() },
            _ => Found::Unfinished,
        };
    }
    let newline = memchr::memchr(b'\n', bytes);
    let end = newline.unwrap_or(bytes.len());
    if end > LINE_BYTES_MAX + 1 {
        Found::TooLong { skip: None }
    } else if newline.is_some() || is_end {
        let line = bytes[..end].strip_suffix(b"\r").map_or(end, <[u8]>::len);
        if line > LINE_BYTES_MAX {
            Found::TooLong { skip: None }
        } else {
            Found::Message { start: 0, end: line, next: (end + 1).min(bytes.len()) }
        }
    } else {
        Found::Unfinished
    }
}

/// The length that a syslog message comes behind, and where the message begins.
fn octet_count(bytes: &[u8]) -> Option<(usize, usize)> {
    let digits = bytes.iter().take(COUNT_DIGITS_MAX + 1).take_while(|byte| byte.is_ascii_digit()).count();
    let is_count = (1..=COUNT_DIGITS_MAX).contains(&digits) && bytes[0] != b'0' && bytes[digits..].starts_with(b" <");
    let number = bytes[..digits].iter().fold(0, |number, digit| number * 10 + usize::from(digit - b'0'));
    is_count.then_some((number, digits + 1))
}

/// What is still to be thrown away of a message that was too long.
#[derive(Debug, PartialEq, Eq)]
enum Skip {
    Bytes(usize),
    Line,
}

/// The reading half of one connection.
#[derive(Debug)]
pub(crate) struct Lines {
    pub(crate) entry: InputEntry,
    peer: Peer,
    read: Buffer,
    /// Made of what was read, and not taken yet.
    frames: Buffer,
    skip: Option<Skip>,
    /// Nothing more comes: the client has ended its side, or the engine takes no more.
    is_over: bool,
    /// The last read emptied the socket.
    is_dry: bool,
    /// While draining: bytes that may still be read.
    left: Option<usize>,
}

impl Lines {
    pub(crate) fn new(entry: InputEntry, peer: Peer) -> Self {
        let (read, frames) = (Buffer::default(), Buffer::default());
        Self { entry, peer, read, frames, skip: None, is_over: false, is_dry: false, left: None }
    }

    /// Takes at most `bytes` more from the socket. A line that is not whole then is refused: its sender is still writing it.
    pub(crate) fn end_after(&mut self, bytes: usize) {
        self.left = Some(bytes);
    }

    /// As `recv` without waiting, from the stream of frames.
    pub(crate) fn receive(&mut self, socket: &OwnedFd, into: &mut [u8], flags: RecvFlags) -> Result<usize, Errno> {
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
            self.encode();
            if self.frames.filled().is_empty() {
                if self.is_over {
                    return Ok(0);
                }
                self.read_more(socket)?;
            }
        }
    }

    /// Whether another `receive` may bring something before the socket has something new.
    pub(crate) fn has_more(&self) -> bool {
        let read = self.read.filled();
        !self.is_dry
            || self.is_over
            || !self.frames.filled().is_empty()
            || (!read.is_empty() && find(read, false) != Found::Unfinished)
    }

    fn read_more(&mut self, socket: &OwnedFd) -> Result<(), Errno> {
        let room = self.read.room();
        let want = room.len().min(self.left.unwrap_or(usize::MAX));
        if want == 0 {
            if !self.read.filled().is_empty() {
                self.refuse();
            }
            self.read.consume(usize::MAX);
            self.is_over = true;
            return Ok(());
        }
        let received = rustix::net::recv(socket, &mut room[..want], RecvFlags::DONTWAIT);
        match received {
            Ok((_, 0)) => {
                self.is_over = true;
                self.read.consume(0);
            }
            Ok((_, count)) => {
                self.read.end += count;
                self.is_dry = count < want;
                self.left = self.left.map(|left| left - count);
            }
            Err(Errno::INTR) => {}
            Err(errno) => {
                self.is_dry = true;
                if self.read.filled().is_empty() {
                    self.read.free();
                }
                return Err(errno);
            }
        }
        Ok(())
    }

    fn refuse(&self) {
        self.entry.totals.lines_refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Makes frames of the messages that were read, as many as there is room for.
    fn encode(&mut self) {
        while !self.read.filled().is_empty() {
            let bytes = self.read.filled();
            if let Some(skip) = self.skip.take() {
                let (count, rest) = match skip {
                    Skip::Bytes(count) if count > bytes.len() => (bytes.len(), Some(Skip::Bytes(count - bytes.len()))),
                    Skip::Bytes(count) => (count, None),
                    Skip::Line => match memchr::memchr(b'\n', bytes) {
                        Some(end) => (end + 1, None),
                        None => (bytes.len(), Some(Skip::Line)),
                    },
                };
                self.skip = rest;
                self.read.consume(count);
                continue;
            }
            match find(bytes, self.is_over) {
                Found::Unfinished => return,
                Found::TooLong { skip } => {
                    self.refuse();
                    self.skip = Some(skip.map_or(Skip::Line, Skip::Bytes));
                }
                Found::Message { start, end, next } => {
                    if start < end && !self.write(start, end) {
                        return;
                    }
                    self.read.consume(next);
                }
            }
        }
    }

    /// Appends the frame of a message; false if there is no room.
    fn write(&mut self, start: usize, end: usize) -> bool {
        let Self { entry, peer, read, frames, .. } = self;
        let (message, room) = (&read.filled()[start..end], frames.room());
        let at = HEAD_BYTES_MAX;
        let Some(place) = room.get_mut(at..at + message.len()) else { return false };
        place.copy_from_slice(message);
        let written = SOURCES.with_borrow_mut(|sources| entry.head.write(sources, peer, room, at, message.len()));
        let Some(begin) = written else { return false };
        let frame_end = at + message.len();
        room.copy_within(begin..frame_end, 0);
        frames.end += frame_end - begin;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::config::Config;
    use crate::frame::{FrameView, Limits, Parser, Priority, Transport};
    use crate::ingest::inputs::InputCell;

    fn lines() -> Lines {
        let config = Config::parse("inputs: [{tcp_port: 601, format: lines, topic: 't/{source}'}]", "test").unwrap();
        let peer = Peer::from("198.18.0.7:4000".parse::<std::net::SocketAddr>().unwrap());
        Lines::new(InputCell::new(&config.inputs).load().configured()[0].clone(), peer)
    }

    /// What comes of bytes that are sent in pieces of a size, and how many lines were refused. `room`: bytes a reader takes at once.
    fn messages(bytes: &[u8], piece: usize, room: usize) -> (Vec<Vec<u8>>, u64) {
        let (mut client, server) = UnixStream::pair().unwrap();
        let (server, mut lines) = (OwnedFd::from(server), lines());
        let mut stream = Vec::new();
        let mut buffer = vec![0; room];
        let mut take = |lines: &mut Lines| {
            loop {
                // Peeking shows the same and takes nothing.
                let peeked = lines.receive(&server, &mut buffer, RecvFlags::PEEK);
                let seen = peeked.map(|count| buffer[..count].to_vec());
                match lines.receive(&server, &mut buffer, RecvFlags::empty()) {
                    Ok(0) => return true,
                    Ok(count) => stream.extend_from_slice(&buffer[..count]),
                    Err(error) => {
                        assert_eq!((error, lines.has_more()), (Errno::AGAIN, false));
                        return false;
                    }
                }
                assert!(stream.ends_with(&seen.unwrap()));
            }
        };
        for piece in bytes.chunks(piece) {
            client.write_all(piece).unwrap();
            assert!(!take(&mut lines));
        }
        drop(client);
        assert!(take(&mut lines) && lines.read.bytes.is_none() && lines.frames.bytes.is_none());
        let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
        let mut frames = Vec::new();
        if !stream.is_empty() {
            Parser::new(limits, Transport::Tcp, Priority::Critical, 1).datagram(&stream, &mut frames).unwrap();
        }
        let payload = |frame: &crate::frame::ParsedFrame| {
            let bytes = &stream[frame.offset as usize..][..frame.length as usize];
            let view = FrameView::new(bytes, frame.shape);
            assert_eq!(view.topic_bytes(), b"t/198.18.0.7");
            view.payload().to_vec()
        };
        (frames.iter().map(payload).collect(), lines.entry.totals.lines_refused.load(Ordering::Relaxed))
    }

    #[test]
    fn lines_and_counted_messages_alternate_in_pieces_of_any_size() {
        let stream = b"one\r\n\n52\n12 <34>two\nmore<5>three\n52 four\n0 <five\n5 <6>six7 <7>last";
        let expected = ["one", "52", "<34>two\nmore", "<5>three", "52 four", "0 <five", "<6>si", "x7 <7>last"];
        for piece in 1..stream.len() {
            for room in [1, 7, 100_000] {
                let (found, refused) = messages(stream, piece, room);
                let found: Vec<_> = found.iter().map(|line| String::from_utf8_lossy(line)).collect();
                assert_eq!((&found[..], refused), (&expected.map(Into::into)[..], 0), "pieces of {piece}, room {room}");
            }
        }
    }

    #[test]
    fn a_stream_that_ends_between_lines_keeps_no_buffer() {
        for (stream, lines) in [(&b""[..], vec![]), (b"one\n", vec![b"one".to_vec()])] {
            assert_eq!(messages(stream, 9, 9), (lines, 0));
        }
    }

    #[test]
    fn a_line_above_the_limit_is_refused_and_the_next_is_taken() {
        let long = |length: usize| vec![b'x'; length];
        let longest = long(LINE_BYTES_MAX);
        let over = long(LINE_BYTES_MAX + 1);
        let counted = [format!("{} <", LINE_BYTES_MAX + 1).as_bytes(), &over[1..]].concat();
        let stream = [&over[..], b"\r\na\n", &longest, b"\r\n", &counted, b"b\n", &long(900_000), b"\nc"].concat();
        for piece in [1_000, 65_001, 100_000] {
            let (found, refused) = messages(&stream, piece, 70_000);
            assert_eq!((found, refused), (vec![b"a".to_vec(), longest.clone(), b"b".to_vec(), b"c".to_vec()], 3));
        }
    }

    #[test]
    fn fuzzed_streams_give_the_same_lines_in_pieces_of_any_size() {
        let long = [&[b'x'; LINE_BYTES_MAX][..], b"\nshort\n"].concat();
        let samples = [
            b"one\r\n\n52\n12 <34>two\nmore<5>three\n52 four\n0 <five\n5 <6>six7 <7>last".to_vec(),
            b"<34>1 2026-01-01T00:00:00Z host app - - - text\n".repeat(9),
            b"65001 <9>long\n999999999 <1>x\n1000000000 <1>x\n".to_vec(),
            long,
        ];
        crate::fuzz::inputs(500, &samples, |bytes, random| {
            let whole = messages(bytes, bytes.len().max(1), 100_000);
            // Few enough pieces for a long stream.
            let (piece, room) = (1 + bytes.len() / 50 + random.usize(..90), 1 + bytes.len() / 50 + random.usize(..90));
            assert!(messages(bytes, piece, room) == whole, "pieces of {piece}, room {room}: {} lines", whole.0.len());
            let text_bytes: usize = whole.0.iter().map(Vec::len).sum();
            assert!(text_bytes <= bytes.len() && whole.0.iter().all(|line| (1..=LINE_BYTES_MAX).contains(&line.len())));
        });
    }

    #[test]
    fn a_drain_takes_whole_lines_only() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let (server, mut lines) = (OwnedFd::from(server), lines());
        client.write_all(b"one\ntwo").unwrap();
        lines.end_after(7);
        client.write_all(b" goes on\n").unwrap();
        let mut buffer = [0; 100];
        assert_eq!(lines.receive(&server, &mut buffer, RecvFlags::empty()), Ok(4 + 3 + 12 + 3));
        assert_eq!(lines.receive(&server, &mut buffer, RecvFlags::empty()), Ok(0));
        assert_eq!(lines.entry.totals.lines_refused.load(Ordering::Relaxed), 1);
    }
}
