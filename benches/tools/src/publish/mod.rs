//! Sends the same messages over TCP to different servers, so that the servers can be compared.
//!
//! ```text
//!   protocol      each server's handshake, message encoding and shutdown
//!   connection    a socket that writes complete batches while reading responses
//!   fan           a publisher with subscribers that verify every message
//!   acknowledged  a publisher that requests and waits for an ack per message
//! ```
//!
//! One batch is encoded up front and sent repeatedly with `sendfile`, so that the sender does not become the
//! bottleneck. With several connections, the batches are sent round-robin.
//!
//! The sender is single-threaded and blocks when the server stops reading. The run fails if that lasts for
//! [`STALL_TIMEOUT`].

mod acknowledged;
mod connection;
mod fan;
mod protocol;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use clap::Parser;
use serde::Serialize;

pub use protocol::Protocol;

use self::connection::{Batch, Connection};
use crate::devices::{Generator, Syslog, Traffic};
use crate::guard;
use crate::options::{EventRate, parse_rate, parse_seconds};
use crate::pace::{RATE_MAX, Rate, Schedule};
use crate::receive::Latency;
use crate::stop;

/// Maximum time to wait for the server to read data or send its final responses.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Publishes messages to one topic, at a fixed rate or as fast as the server accepts them. Prints READY after
/// connecting and SENT after sending, and each time waits for a line or EOF on standard input. SIGINT or SIGTERM stops
/// it early.
#[derive(Debug, Parser)]
#[command(name = "publish", version)]
pub struct Cli {
    pub protocol: Protocol,
    #[arg(long, value_name = "IP", default_value_t = IpAddr::V4(Ipv4Addr::LOCALHOST))]
    pub dst: IpAddr,
    /// Allow destinations outside loopback, 198.18.0.0/15 and fc00::/7.
    #[arg(long)]
    pub i_own_this_network: bool,
    #[arg(long, value_name = "PORT")]
    pub port: u16,
    #[arg(long, value_name = "S", default_value_t = 10.0, value_parser = parse_seconds)]
    pub seconds: f64,
    /// Messages per second, across all connections.
    #[arg(long, value_name = "MESSAGES_PER_S|max", default_value = "max", value_parser = parse_rate)]
    pub rate: EventRate,
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub connections: u32,
    /// Size of each write, rounded down to a whole number of messages. A write holds at least one message.
    #[arg(long, value_name = "BYTES", default_value_t = 65_536, value_parser = clap::value_parser!(u32).range(1_024..=67_108_864))]
    pub write_bytes: u32,
    #[arg(long, value_name = "TEXT", default_value = "load/000000", value_parser = parse_topic)]
    pub topic: String,
    #[arg(long, value_name = "N", default_value_t = 44, value_parser = clap::value_parser!(u16).range(1..=4_096))]
    pub payload_bytes: u16,
    /// Cut the payloads from generated syslog, instead of making them identical. They repeat with each write.
    #[arg(long, conflicts_with_all = ["outstanding", "subscribers"])]
    pub varied: bool,
    /// Request a durable ack for each message, with at most N unacknowledged per connection. Only for `eventstream` and
    /// `redis-stream`; ignores --rate.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=8_192))]
    pub outstanding: Option<u32>,
    /// Open N subscriber connections and verify every message on each. Only for `eventstream` and `nats`; uses one
    /// publishing connection and ignores --rate.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub subscribers: Option<u32>,
    /// Number of additional subscribers that never read.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "subscribers", value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub stopped: u32,
    /// Run on this CPU only.
    #[arg(long, value_name = "N")]
    pub cpu: Option<usize>,
}

/// The result of a run, printed as a JSON object. Its keys are stable.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Report {
    /// Time from the first write until the server received everything. At a fixed rate, the time until the last write.
    pub seconds: f64,
    pub sent_events: u64,
    pub rate_events_per_s: f64,
    /// Number of scheduled messages that were not sent because the sender or the server could not keep up.
    pub behind_events: u64,
    pub write_bytes: usize,
    pub connections: usize,
    /// Time from writing a message to receiving its ack, if acks were requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latency_ns: Option<Latency>,
}

/// Connects, sends and disconnects. Calls `step` with the name of each completed phase, and continues when it returns.
pub fn run(cli: &Cli, mut step: impl FnMut(&str) -> Result<(), String>) -> Result<Report, String> {
    if !cli.i_own_this_network {
        guard::check_destination(cli.dst).map_err(|refused| refused.to_string())?;
    }
    stop::on_signals().map_err(|error| format!("cannot install signal handlers: {error}"))?;
    crate::run::pin(cli.cpu)?;
    let remote = SocketAddr::new(cli.dst, cli.port);
    if let Some(outstanding) = cli.outstanding {
        if !matches!(cli.protocol, Protocol::Eventstream | Protocol::RedisStream) {
            return Err("--outstanding is only supported for eventstream and redis-stream".to_owned());
        }
        return acknowledged::run(cli, remote, outstanding, step);
    }
    if let Some(subscribers) = cli.subscribers {
        return fan::run(cli, remote, subscribers, step);
    }
    let (batch, messages) = batch(cli);
    let batch = Batch::new(&batch, messages).map_err(|error| format!("cannot allocate the batch: {error}"))?;
    let rate = rate(cli.rate, messages)?;
    let connect = |index| {
        Connection::open(cli.protocol, remote).map_err(|error| format!("connection {} to {remote}: {error}", index + 1))
    };
    let mut connections = (0..cli.connections).map(connect).collect::<Result<Vec<_>, _>>()?;
    step("READY")?;
    let started = Instant::now();
    let mut schedule = Schedule::start(rate, cli.seconds, u64::MAX, false);
    send(&mut connections, &batch, &mut schedule)?;
    schedule.stop();
    let mut seconds = schedule.elapsed().as_secs_f64();
    // At the maximum rate, include the time that the server needs to drain its backlog. At a fixed rate, there is no
    // backlog.
    if rate == Rate::Max {
        finish(&mut connections)?;
        seconds = started.elapsed().as_secs_f64();
    }
    step("SENT")?;
    if rate != Rate::Max {
        finish(&mut connections)?;
    }
    let sent_events = connections.iter().map(|connection| connection.sent).sum();
    Ok(Report {
        seconds,
        sent_events,
        rate_events_per_s: sent_events as f64 / seconds,
        behind_events: schedule.behind() * messages,
        write_bytes: batch.bytes,
        connections: connections.len(),
        latency_ns: None,
    })
}

/// Encodes as many messages as fit in one write, and at least one. Returns the bytes and the message count.
fn batch(cli: &Cli) -> (Vec<u8>, u64) {
    let mut hosts = Generator::new(Traffic::Syslog(Syslog::default()), 1);
    let mut text = (0..).flat_map(|milliseconds| hosts.next(milliseconds * 1_000_000).0.to_vec());
    let mut payload = vec![b'.'; usize::from(cli.payload_bytes)];
    let (mut batch, mut count) = (Vec::new(), 0);
    loop {
        if cli.varied {
            payload.iter_mut().zip(&mut text).for_each(|(byte, next)| *byte = next);
        }
        let message = cli.protocol.message(count, &cli.topic, &payload);
        if count > 0 && batch.len() + message.len() > cli.write_bytes as usize {
            return (batch, count);
        }
        batch.extend(message);
        count += 1;
    }
}

fn rate(EventRate(events): EventRate, messages: u64) -> Result<Rate, String> {
    match events.map(|events| events / messages as f64) {
        None => Ok(Rate::Max),
        Some(writes) if writes > 0.0 && writes <= RATE_MAX => Ok(Rate::DatagramsPerS(writes)),
        Some(writes) => Err(format!(
            "--rate: {writes} writes per second is out of range; it must be above 0 and at most {RATE_MAX:e}"
        )),
    }
}

fn send(connections: &mut [Connection], batch: &Batch, schedule: &mut Schedule) -> Result<(), String> {
    for index in (0..connections.len()).cycle() {
        if schedule.next(1).is_none() {
            break;
        }
        connections[index].send(batch).map_err(|error| format!("connection {}: {error}", index + 1))?;
    }
    Ok(())
}

/// Shuts down all connections before waiting for any, so that the waits overlap.
fn finish(connections: &mut [Connection]) -> Result<(), String> {
    let of = |index: usize, result: Result<(), String>| {
        result.map_err(|error| format!("cannot close connection {}: {error}", index + 1))
    };
    connections.iter_mut().enumerate().try_for_each(|(index, connection)| of(index, connection.begin_close()))?;
    connections.iter_mut().enumerate().try_for_each(|(index, connection)| of(index, connection.wait_for_close()))
}

/// Accepts only topics that are valid in every protocol without escaping.
fn parse_topic(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"/_-".contains(&byte);
    if (1..=200).contains(&text.len()) && text.bytes().all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err("must be 1 to 200 letters, digits, '/', '_' or '-'".to_owned())
    }
}

#[cfg(test)]
mod tests;
