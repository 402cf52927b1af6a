//! Reads the frames that the delivery agent sends. A timeout loses no data, because a partial frame stays buffered.

use std::io::{ErrorKind, Read as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use eventstream_core::frame::{Class, FLAG_ID, FLAG_TIME, HEADER_BYTES, LENGTH_BYTES, Shape};
use eventstream_protocol::FLAG_DELIVERY;
use eventstream_storage::Position;

use super::{Delivered, SubscribeError};
use crate::frames::{DELIVERY_BYTES, NO_OFFSET};

const READ_BYTES: usize = 64 << 10;

pub(super) enum Frame {
    Event(Delivered),
    Control(Vec<u8>, Vec<u8>),
}

pub(super) struct Incoming {
    socket: UnixStream,
    buffer: Vec<u8>,
    /// Number of bytes at the start of `buffer` that have been consumed.
    taken: usize,
    /// The read timeout that is currently set on the socket.
    timeout: Option<Duration>,
}

impl Incoming {
    pub fn new(socket: UnixStream) -> Self {
        Self { socket, buffer: Vec::new(), taken: 0, timeout: None }
    }

    /// Returns the next frame, or [`Timeout`](SubscribeError::Timeout) if none arrives before `deadline`.
    pub fn next(&mut self, deadline: Option<Instant>) -> Result<Frame, SubscribeError> {
        loop {
            if let Some((length, rest)) = self.buffer[self.taken..].split_first_chunk::<LENGTH_BYTES>()
                && let Some(body) = rest.get(..u32::from_be_bytes(*length) as usize)
            {
                let frame = parse(body).ok_or(SubscribeError::Ended)?;
                self.taken += LENGTH_BYTES + body.len();
                return Ok(frame);
            }
            self.read(deadline)?;
        }
    }

    fn read(&mut self, deadline: Option<Instant>) -> Result<(), SubscribeError> {
        let socket = |error: std::io::Error| SubscribeError::Socket(error.to_string());
        self.buffer.drain(..std::mem::take(&mut self.taken));
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        // A socket timeout cannot be zero. A minimal one also lets buffered data be read after the deadline.
        let left = left.map(|left| left.max(Duration::from_micros(1)));
        if left != self.timeout {
            self.socket.set_read_timeout(left).map_err(socket)?;
            self.timeout = left;
        }
        let filled = self.buffer.len();
        self.buffer.resize(filled + READ_BYTES, 0);
        let read = self.socket.read(&mut self.buffer[filled..]);
        self.buffer.truncate(filled + read.as_ref().copied().unwrap_or_default());
        match read {
            Ok(0) => Err(SubscribeError::Ended),
            Ok(_) => Ok(()),
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut if deadline.is_some_and(|at| at <= Instant::now()) => {
                    Err(SubscribeError::Timeout)
                }
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => Ok(()),
                ErrorKind::ConnectionReset => Err(SubscribeError::Ended),
                _ => Err(socket(error)),
            },
        }
    }
}

/// Parses a frame that the engine encoded. `body` is the frame without its length field.
fn parse(body: &[u8]) -> Option<Frame> {
    let header = body.first_chunk::<HEADER_BYTES>()?;
    let shape = Shape::from_header(*header);
    let mut rest = body.get(shape.topic_start()..)?;
    let own = if header[0] & FLAG_DELIVERY != 0 { Some(rest.split_first_chunk::<DELIVERY_BYTES>()?) } else { None };
    if let Some((_, after)) = own {
        rest = after;
    }
    let topic_bytes = usize::from(u16::from_be_bytes([header[1], header[2]]));
    let (topic, payload) = rest.split_at_checked(topic_bytes)?;
    let Some((own, _)) = own else { return Some(Frame::Control(topic.to_vec(), payload.to_vec())) };
    let (epoch, offset) = (u32::from_be_bytes(*own[8..].first_chunk()?), u64::from_be_bytes(*own[12..].first_chunk()?));
    let id = (header[0] & FLAG_ID != 0).then(|| body.get(HEADER_BYTES..)?.first_chunk().copied()).flatten();
    let sent_time = (header[0] & FLAG_TIME != 0).then(|| body.get(..shape.topic_start())?.last_chunk().copied());
    Some(Frame::Event(Delivered {
        topic: String::from_utf8_lossy(topic).into_owned(),
        payload: payload.to_vec(),
        class: *Class::ALL.get(usize::from(own[4]))?,
        id,
        sent_time_ns: sent_time.flatten().map(u64::from_be_bytes),
        received_ns: u64::from_be_bytes(*own[20..].first_chunk()?),
        position: (offset != NO_OFFSET).then_some(Position { epoch, offset }),
    }))
}
