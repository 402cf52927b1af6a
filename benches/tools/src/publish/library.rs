//! Publishes through the client library as an application would, one message at a time with acks.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use eventstream_client::{Message, Options, Publisher};

use super::{Cli, Report};
use crate::stop;

/// Number of messages published between clock reads.
const BURST: u64 = 64;

/// Publishes for the configured duration, then waits for the remaining acks.
pub(super) fn run(
    cli: &Cli,
    remote: SocketAddr,
    outstanding: u32,
    mut step: impl FnMut(&str) -> Result<(), String>,
) -> Result<Report, String> {
    let options = Options { max_outstanding: outstanding as usize, ..Options::default() };
    let publisher = Publisher::with_options(&remote.to_string(), options).map_err(|error| error.to_string())?;
    let payload = vec![b'.'; usize::from(cli.payload_bytes)];
    step("READY")?;
    let (began, time) = (Instant::now(), Duration::from_secs_f64(cli.seconds));
    let mut sent_events = 0;
    while began.elapsed() < time && !stop::is_requested() {
        for _ in 0..BURST {
            publisher.publish(Message::new(&cli.topic, &payload)).map_err(|error| error.to_string())?;
        }
        sent_events += BURST;
    }
    publisher.flush().map_err(|error| error.to_string())?;
    let seconds = began.elapsed().as_secs_f64();
    step("SENT")?;
    Ok(Report {
        seconds,
        sent_events,
        rate_events_per_s: sent_events as f64 / seconds,
        behind_events: 0,
        write_bytes: 0,
        connections: 1,
        latency_ns: None,
    })
}
