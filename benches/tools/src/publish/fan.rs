//! Fan-out load: one publisher and its subscribers on a single thread. Every message must reach each subscriber exactly
//! once and in order.
//!
//! The publisher stays a bounded number of bytes ahead of the slowest subscriber. The server therefore never has to
//! drop messages, and the result does not depend on its buffer sizes.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use eventstream_core::frame::{FrameHeader, HEADER_BYTES, LENGTH_BYTES, Priority, encode};
use rustix::event::{PollFd, PollFlags, poll};

use super::{Cli, Protocol, Report, STALL_TIMEOUT};
use crate::stop;

const READ_BYTES: usize = 256 << 10;
/// Maximum number of writes by which the publisher may lead the slowest subscriber.
const AHEAD: u64 = 8;
/// Number of bytes that a delivery adds to the published frame.
const DELIVERY_BYTES: usize = 28;
const SUBSCRIPTION: &str = "1";

/// Publishes for the configured duration, then waits for the remaining deliveries.
pub(super) fn run(
    cli: &Cli,
    remote: SocketAddr,
    subscribers: u32,
    mut step: impl FnMut(&str) -> Result<(), String>,
) -> Result<Report, String> {
    let wire = Wire::of(cli)?;
    let mut readers = (0..subscribers).map(|_| Reader::subscribe(&wire, remote)).collect::<Result<Vec<_>, _>>()?;
    let stopped = (0..cli.stopped).map(|_| Reader::subscribe(&wire, remote)).collect::<Result<Vec<_>, _>>()?;
    let mut writer = Writer::connect(cli, &wire, remote)?;
    step("READY")?;
    let (began, time) = (Instant::now(), Duration::from_secs_f64(cli.seconds));
    let mut last_progress = Instant::now();
    loop {
        let slowest = readers.iter().map(|reader| reader.received).min().unwrap_or(writer.sent);
        let is_over = began.elapsed() >= time || stop::is_requested();
        if is_over && writer.left.is_empty() && slowest == writer.sent {
            break;
        }
        if !is_over && writer.left.is_empty() && writer.sent - slowest <= (AHEAD - 1) * writer.messages {
            writer.fill();
        }
        let mut moved = writer.write()?;
        for reader in &mut readers {
            moved |= reader.read(&wire)?;
        }
        if moved {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > STALL_TIMEOUT {
            return Err(format!(
                "no progress for {} s: {slowest} of {} messages arrived",
                STALL_TIMEOUT.as_secs(),
                writer.sent
            ));
        } else {
            wait(&writer, &readers)?;
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    drop(stopped);
    step("SENT")?;
    Ok(Report {
        seconds,
        sent_events: writer.sent,
        rate_events_per_s: writer.sent as f64 / seconds,
        behind_events: 0,
        write_bytes: writer.batch.len(),
        connections: readers.len() + 1,
        latency_ns: None,
    })
}

/// Waits until a socket is readable, or until the publisher can write its pending data.
fn wait(writer: &Writer, readers: &[Reader]) -> Result<(), String> {
    let mut files: Vec<PollFd<'_>> =
        readers.iter().map(|reader| PollFd::from_borrowed_fd(reader.stream.as_fd(), PollFlags::IN)).collect();
    let wanted = if writer.left.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
    files.push(PollFd::from_borrowed_fd(writer.stream.as_fd(), wanted));
    match poll(&mut files, Some(&stop::POLL_INTERVAL)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(error) => Err(std::io::Error::from(error).to_string()),
    }
}

/// Wire format of published and delivered messages.
struct Wire {
    protocol: Protocol,
    topic: String,
    payload_bytes: usize,
    /// Size of the fixed prefix before the payload in a delivered message.
    delivered_before: usize,
    /// Total size of a delivered message.
    delivered_bytes: usize,
}

impl Wire {
    fn of(cli: &Cli) -> Result<Self, String> {
        let payload_bytes = usize::from(cli.payload_bytes);
        if payload_bytes < 8 {
            return Err(
                "--payload-bytes must be at least 8 with --subscribers, because each payload carries a sequence number"
                    .to_owned(),
            );
        }
        let topic = cli.topic.clone();
        let (delivered_before, behind) = match cli.protocol {
            Protocol::Eventstream => (LENGTH_BYTES + HEADER_BYTES + DELIVERY_BYTES + topic.len(), 0),
            Protocol::Nats => (format!("MSG {topic} {SUBSCRIPTION} {payload_bytes}\r\n").len(), 2),
            Protocol::Redis | Protocol::RedisStream => {
                return Err("--subscribers is only supported for eventstream and nats".to_owned());
            }
        };
        let delivered_bytes = delivered_before + payload_bytes + behind;
        Ok(Self { protocol: cli.protocol, topic, payload_bytes, delivered_before, delivered_bytes })
    }

    /// Returns an encoded message and the offset of its sequence number.
    fn message(&self) -> (Vec<u8>, usize) {
        let payload = vec![b'.'; self.payload_bytes];
        match self.protocol {
            Protocol::Nats => {
                let message = self.protocol.message(0, &self.topic, &payload);
                let at = message.len() - 2 - self.payload_bytes;
                (message, at)
            }
            _ => {
                let mut message = Vec::new();
                encode(&mut message, &FrameHeader::new(Priority::High), self.topic.as_bytes(), &payload);
                let at = message.len() - self.payload_bytes;
                (message, at)
            }
        }
    }

    fn subscription(&self) -> Vec<u8> {
        match self.protocol {
            Protocol::Nats => {
                let handshake = String::from_utf8_lossy(self.protocol.handshake()).into_owned();
                format!("{handshake}SUB {} {SUBSCRIPTION}\r\nPING\r\n", self.topic).into_bytes()
            }
            _ => {
                let mut request = Vec::new();
                let asked = format!(r#"{{"sub":{SUBSCRIPTION},"filter":"{}"}}"#, self.topic);
                encode(&mut request, &FrameHeader::new(Priority::High), b"$esc/subscribe", asked.as_bytes());
                request
            }
        }
    }

    /// Parses the response to a subscribe request. Returns its length, or `None` if it is incomplete.
    fn answer(&self, bytes: &[u8]) -> Result<Option<usize>, String> {
        match self.protocol {
            Protocol::Nats => {
                let end = bytes.windows(6).position(|part| part == b"PONG\r\n");
                Ok(end.map(|at| at + 6))
            }
            _ => {
                let Some((length, body)) = bytes.split_first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
                let length = u32::from_be_bytes(*length) as usize;
                let Some(body) = body.get(..length) else { return Ok(None) };
                if body[HEADER_BYTES..].starts_with(b"$esc/ok") {
                    return Ok(Some(LENGTH_BYTES + length));
                }
                Err(format!("the subscription was rejected: {:?}", String::from_utf8_lossy(body)))
            }
        }
    }
}

fn open(remote: SocketAddr) -> Result<TcpStream, String> {
    let open = || {
        let stream = TcpStream::connect(remote)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(STALL_TIMEOUT))?;
        std::io::Result::Ok(stream)
    };
    open().map_err(|error| format!("cannot connect to {remote}: {error}"))
}

struct Writer {
    stream: TcpStream,
    batch: Vec<u8>,
    messages: u64,
    message_bytes: usize,
    number_at: usize,
    sent: u64,
    /// The range of `batch` that has not been written yet.
    left: std::ops::Range<usize>,
}

impl Writer {
    fn connect(cli: &Cli, wire: &Wire, remote: SocketAddr) -> Result<Self, String> {
        let mut stream = open(remote)?;
        stream.write_all(wire.protocol.handshake()).map_err(|error| error.to_string())?;
        stream.set_nonblocking(true).map_err(|error| error.to_string())?;
        let (message, number_at) = wire.message();
        let messages = (cli.write_bytes as usize / message.len()).max(1);
        let batch = message.repeat(messages);
        let (messages, message_bytes) = (messages as u64, message.len());
        Ok(Self { stream, batch, messages, message_bytes, number_at, sent: 0, left: 0..0 })
    }

    /// Writes the next sequence numbers into the batch.
    fn fill(&mut self) {
        for message in self.batch.chunks_exact_mut(self.message_bytes) {
            message[self.number_at..self.number_at + 8].copy_from_slice(&self.sent.to_be_bytes());
            self.sent += 1;
        }
        self.left = 0..self.batch.len();
    }

    /// Writes as much as the socket accepts. Returns whether any bytes were written.
    fn write(&mut self) -> Result<bool, String> {
        if self.left.is_empty() {
            return Ok(false);
        }
        match self.stream.write(&self.batch[self.left.clone()]) {
            Ok(count) => {
                self.left.start += count;
                Ok(true)
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(false),
            Err(error) => Err(format!("cannot publish: {error}")),
        }
    }
}

struct Reader {
    stream: TcpStream,
    buffer: Vec<u8>,
    filled: usize,
    received: u64,
}

impl Reader {
    fn subscribe(wire: &Wire, remote: SocketAddr) -> Result<Self, String> {
        let mut stream = open(remote)?;
        stream.write_all(&wire.subscription()).map_err(|error| error.to_string())?;
        let mut this = Self { stream, buffer: vec![0; READ_BYTES], filled: 0, received: 0 };
        loop {
            if let Some(end) = wire.answer(&this.buffer[..this.filled])? {
                this.buffer.copy_within(end..this.filled, 0);
                this.filled -= end;
                break;
            }
            let count = this.stream.read(&mut this.buffer[this.filled..]).map_err(|error| error.to_string())?;
            if count == 0 {
                return Err("the server closed the connection before confirming the subscription".to_owned());
            }
            this.filled += count;
        }
        this.stream.set_nonblocking(true).map_err(|error| error.to_string())?;
        Ok(this)
    }

    /// Reads the available messages and checks their sequence numbers. Returns whether any bytes were read.
    fn read(&mut self, wire: &Wire) -> Result<bool, String> {
        match self.stream.read(&mut self.buffer[self.filled..]) {
            Ok(0) => {
                return Err(format!("the server closed a subscriber's connection after {} messages", self.received));
            }
            Ok(count) => self.filled += count,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return Ok(false),
            Err(error) => return Err(format!("cannot read from a subscriber's connection: {error}")),
        }
        let mut at = 0;
        loop {
            let rest = &self.buffer[at..self.filled];
            if wire.protocol == Protocol::Nats && rest.starts_with(b"PING\r\n") {
                at += 6;
                self.stream.write_all(b"PONG\r\n").map_err(|error| error.to_string())?;
                continue;
            }
            let Some(message) = rest.get(..wire.delivered_bytes) else { break };
            let number = message[wire.delivered_before..].first_chunk().map(|number| u64::from_be_bytes(*number));
            if number != Some(self.received) {
                let start = String::from_utf8_lossy(&message[..message.len().min(60)]).into_owned();
                return Err(format!("received message {number:?}, expected {}: {start:?}", self.received));
            }
            self.received += 1;
            at += wire.delivered_bytes;
        }
        self.buffer.copy_within(at..self.filled, 0);
        self.filled -= at;
        Ok(true)
    }
}
