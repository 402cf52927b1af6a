//! Reads the frames that the delivery agent sends. A timeout loses no data, because a partial frame stays buffered.

use std::io::{ErrorKind, Read as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use eventstream_client::wire::Decoder;
use eventstream_storage::Position;

use super::{Delivered, SubscribeError};

const READ_BYTES: usize = 64 << 10;

pub(super) enum Frame {
    Event(Delivered),
    Control(Vec<u8>, Vec<u8>),
}

pub(super) struct Incoming {
    socket: UnixStream,
    buffer: Vec<u8>,
    decoder: Decoder,
    /// The read timeout that is currently set on the socket.
    timeout: Option<Duration>,
}

impl Incoming {
    pub fn new(socket: UnixStream) -> Self {
        Self { socket, buffer: vec![0; READ_BYTES], decoder: Decoder::default(), timeout: None }
    }

    /// Returns the next frame, or [`Timeout`](SubscribeError::Timeout) if none arrives before `deadline`.
    pub fn next(&mut self, deadline: Option<Instant>) -> Result<Frame, SubscribeError> {
        loop {
            let Some(frame) = self.decoder.next_frame().map_err(|_| SubscribeError::Ended)? else {
                self.read(deadline)?;
                continue;
            };
            let Some(event) = frame.metadata else {
                return Ok(Frame::Control(frame.topic.into(), frame.payload.into()));
            };
            return Ok(Frame::Event(Delivered {
                topic: frame.topic.into(),
                payload: frame.payload.into(),
                class: event.class,
                id: event.id,
                sent_time_ns: event.sent_time_ns,
                received_ns: event.received_time_ns,
                position: event.offset.map(|offset| Position { epoch: event.epoch, offset }),
            }));
        }
    }

    fn read(&mut self, deadline: Option<Instant>) -> Result<(), SubscribeError> {
        let socket = |error: std::io::Error| SubscribeError::Socket(error.to_string());
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        // A socket timeout cannot be zero. A minimal one also lets buffered data be read after the deadline.
        let left = left.map(|left| left.max(Duration::from_micros(1)));
        if left != self.timeout {
            self.socket.set_read_timeout(left).map_err(socket)?;
            self.timeout = left;
        }
        match self.socket.read(&mut self.buffer) {
            Ok(0) => Err(SubscribeError::Ended),
            Ok(count) => {
                self.decoder.append(&self.buffer[..count]);
                Ok(())
            }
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
