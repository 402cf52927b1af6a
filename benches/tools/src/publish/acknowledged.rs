//! A publisher that requests an ack for every message and limits the number of unacknowledged messages.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use eventstream_core::frame::{FLAG_ACK, FrameHeader, HEADER_BYTES, LENGTH_BYTES, Priority, encode};
use hdrhistogram::Histogram;

use super::{Cli, Protocol, Report, STALL_TIMEOUT};
use crate::receive::Latency;
use crate::stop;

/// Upper bound of the latency histogram. Larger than the stall timeout.
const LATENCY_MAX_NS: u64 = 60_000_000_000;
/// Size of one ack: status, reason, ordinal and id.
const ACK_BYTES: usize = 26;
const ORDINAL_AT: usize = 2;
/// The status of an ack whose event is synced.
const DURABLE: u8 = 1;

/// Read buffer size, large enough for the acks of all outstanding messages.
const RESPONSE_BYTES: usize = 256 << 10;

/// Sends for the configured duration, then waits for the remaining acks.
pub(super) fn run(
    cli: &Cli,
    remote: SocketAddr,
    outstanding: u32,
    mut step: impl FnMut(&str) -> Result<(), String>,
) -> Result<Report, String> {
    let failed = |error: io::Error| error.to_string();
    let connect = |_| Publisher::connect(cli, remote, outstanding as usize);
    let mut publishers = (0..cli.connections).map(connect).collect::<io::Result<Vec<_>>>().map_err(failed)?;
    let mut ages = Histogram::new_with_max(LATENCY_MAX_NS, 3).map_err(|error| error.to_string())?;
    step("READY")?;
    let began = Instant::now();
    publish(&mut publishers, began + Duration::from_secs_f64(cli.seconds), &mut ages).map_err(failed)?;
    let seconds = began.elapsed().as_secs_f64();
    step("SENT")?;
    let sent_events = publishers.iter().map(|publisher| publisher.sent).sum();
    let at = |share| ages.value_at_quantile(share);
    Ok(Report {
        seconds,
        sent_events,
        rate_events_per_s: sent_events as f64 / seconds,
        behind_events: 0,
        write_bytes: publishers[0].message.len(),
        connections: publishers.len(),
        latency_ns: Some(Latency { count: ages.len(), p50: at(0.5), p99: at(0.99), p999: at(0.999), max: ages.max() }),
    })
}

/// Serves the connections in turn, and refills the window of each as soon as it has read acks.
fn publish(publishers: &mut [Publisher], deadline: Instant, ages: &mut Histogram<u64>) -> io::Result<()> {
    publishers.iter_mut().try_for_each(Publisher::fill)?;
    while Instant::now() < deadline && !stop::is_requested() {
        for publisher in &mut *publishers {
            publisher.read(ages)?;
            publisher.fill()?;
        }
    }
    for publisher in publishers {
        while publisher.acknowledged < publisher.sent {
            publisher.read(ages)?;
        }
    }
    Ok(())
}

struct Publisher {
    protocol: Protocol,
    stream: TcpStream,
    responses: BufReader<TcpStream>,
    message: Vec<u8>,
    batch: Vec<u8>,
    sent: u64,
    acknowledged: u64,
    /// Send time of each outstanding message, indexed by its ordinal modulo the window size.
    sent_at: Vec<Instant>,
}

impl Publisher {
    fn connect(cli: &Cli, remote: SocketAddr, outstanding: usize) -> io::Result<Self> {
        let stream = TcpStream::connect(remote)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(STALL_TIMEOUT))?;
        let payload = vec![b'.'; usize::from(cli.payload_bytes)];
        let mut message = Vec::new();
        if cli.protocol == Protocol::Eventstream {
            let header = FrameHeader { flags: FLAG_ACK, ..FrameHeader::new(Priority::Medium) };
            encode(&mut message, &header, cli.topic.as_bytes(), &payload);
        } else {
            message = cli.protocol.message(0, &cli.topic, &payload);
        }
        Ok(Self {
            protocol: cli.protocol,
            responses: BufReader::with_capacity(RESPONSE_BYTES, stream.try_clone()?),
            stream,
            batch: Vec::with_capacity(outstanding * message.len()),
            message,
            sent: 0,
            acknowledged: 0,
            sent_at: vec![Instant::now(); outstanding],
        })
    }

    /// Sends messages until the window is full.
    fn fill(&mut self) -> io::Result<()> {
        let limit = self.sent_at.len() as u64;
        let now = Instant::now();
        self.batch.clear();
        while self.sent - self.acknowledged < limit {
            self.sent_at[(self.sent % limit) as usize] = now;
            self.batch.extend_from_slice(&self.message);
            self.sent += 1;
        }
        self.stream.write_all(&self.batch)
    }

    /// Waits for at least one ack.
    fn read(&mut self, ages: &mut Histogram<u64>) -> io::Result<()> {
        if self.protocol == Protocol::Eventstream { self.read_frame(ages) } else { self.read_reply(ages) }
    }

    /// Reads the reply to the oldest outstanding command.
    fn read_reply(&mut self, ages: &mut Histogram<u64>) -> io::Result<()> {
        let mut line = Vec::new();
        while !self.protocol.check_response(&line).map_err(io::Error::other)? {
            line.clear();
            if self.responses.read_until(b'\n', &mut line)? == 0 {
                return Err(io::Error::other("the server closed the connection"));
            }
        }
        self.record_ack(self.acknowledged, Instant::now(), ages);
        Ok(())
    }

    /// Reads one frame of the engine's acks.
    fn read_frame(&mut self, ages: &mut Histogram<u64>) -> io::Result<()> {
        let mut length = [0; LENGTH_BYTES];
        self.responses.read_exact(&mut length)?;
        let mut body = vec![0; u32::from_be_bytes(length) as usize];
        self.responses.read_exact(&mut body)?;
        let refused = || io::Error::other(format!("expected durable acks, got {:?}", String::from_utf8_lossy(&body)));
        let (head, rest) = body.split_at_checked(HEADER_BYTES).ok_or_else(refused)?;
        let topic_length = usize::from(u16::from_be_bytes([head[1], head[2]]));
        let (topic, acks) = rest.split_at_checked(topic_length).ok_or_else(refused)?;
        let (acks, []) = acks.as_chunks::<ACK_BYTES>() else { return Err(refused()) };
        if topic != b"$esc/ack" || acks.iter().any(|ack| ack[0] != DURABLE) {
            return Err(refused());
        }
        let now = Instant::now();
        for ack in acks {
            let ordinal = u64::from_be_bytes(std::array::from_fn(|index| ack[ORDINAL_AT + index]));
            self.record_ack(ordinal, now, ages);
        }
        Ok(())
    }

    fn record_ack(&mut self, ordinal: u64, now: Instant, ages: &mut Histogram<u64>) {
        let sent_at = self.sent_at[(ordinal % self.sent_at.len() as u64) as usize];
        ages.saturating_record(now.saturating_duration_since(sent_at).as_nanos() as u64);
        self.acknowledged += 1;
    }
}
