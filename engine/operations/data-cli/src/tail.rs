//! `eventstream tail`: prints events, one per line.
//!
//! Each subscription has a thread that forwards all available deliveries as a batch. The printing thread flushes when
//! its buffer is full or no more deliveries are available, and acknowledges events only after flushing them.

mod broadcast;

use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{LazyLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use eventstream_client::{Class, Delivery, Error, Event, Handle, Position, Start, Subscriber, Subscription};
use eventstream_config::Config;
use eventstream_json::{EventLine, delivery_json, parse_class};
use eventstream_record::{FilterError, PayloadFilter};
use eventstream_search::time::parse as parse_time;
use eventstream_text::escape::escaped;
use serde_json::Value;

use crate::client::endpoint::EndpointOptions;
use crate::client::waiting::{WaitMonitor, parse_seconds};
use crate::client::{ADDRESS, StopReason, failed};
use crate::{OUTPUT_BYTES, write_json};

/// Subscribes to topics and prints their events. Reconnects when the engine restarts.
///
/// Exit codes: 0 if interrupted or --count was reached, 1 if --timeout expired first, 2 if the subscription failed or
/// was not established within --timeout.
#[derive(Args)]
pub struct TailOptions {
    /// Topic filters to subscribe to. + matches one level, and a trailing # matches all remaining levels.
    #[arg(required_unless_present = "broadcast")]
    filters: Vec<String>,
    /// Read this broadcast buffer in shared memory instead of subscribing, and wait for it if it is missing. Topic
    /// filters are then optional.
    #[arg(long, value_name = "NAME")]
    #[arg(conflicts_with_all = ["payload_filter", "address", "start", "classes", "durable", "group", "stream"])]
    broadcast: Option<String>,
    /// The engine's configuration file, which gives its TCP address, or the directory of the broadcast buffer.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print only events whose JSON payload matches this filter, such as 'severity <= err'. The engine evaluates it.
    #[arg(long = "where", value_name = "FILTER", value_parser = parse_where)]
    payload_filter: Option<String>,
    /// The engine's TCP address. For a cluster, list the addresses of all nodes, separated by commas. Default: the one
    /// in --config, or else 127.0.0.1:8081.
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,
    /// Where to start: live, earliest, latest, EPOCH:OFFSET, STREAM:EPOCH:OFFSET, or a time such as 1h (ago), 2026-11-24,
    /// 2026-11-24T10:30:00+01:00, or @ with seconds or nanoseconds since 1970. Default: earliest for a new --durable or
    /// --group, and otherwise live.
    #[arg(long, value_parser = parse_start)]
    start: Option<Start>,
    /// Print only events of this class: realtime, transactional or batch. May be given several times.
    #[arg(long = "class", value_parser = parse_class)]
    classes: Vec<Class>,
    /// Use a durable subscription with this name. The engine stores its position, so the next run resumes after the
    /// last printed event.
    #[arg(long, value_name = "NAME", conflicts_with = "group")]
    durable: Option<String>,
    /// Join this consumer group. Like --durable, but each event is delivered to only one of the group's members.
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// Print only events from this stream of the event log. Default: all streams that store matching topics.
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Disconnect any client that is currently using the durable subscription.
    #[arg(long, requires = "durable")]
    take_over: bool,
    /// Stop after N events.
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<u64>,
    /// Stop after this time, including the time to connect.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    timeout: Option<Duration>,
    /// Print only payloads, each followed by a line break. Control characters are escaped only on a terminal.
    #[arg(long, short, conflicts_with = "json")]
    payload: bool,
    /// Print each event as a JSON object. Also prints notices about events that were lost or dropped.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    endpoint: EndpointOptions,
}

fn parse_where(text: &str) -> Result<String, FilterError> {
    PayloadFilter::new(text).map(|_| text.to_owned())
}

fn parse_start(text: &str) -> Result<Start, String> {
    match text {
        "live" => return Ok(Start::Live),
        "earliest" => return Ok(Start::Earliest),
        "latest" => return Ok(Start::Latest),
        _ => {}
    }
    // A small number is probably meant as an offset. As a time, it would print the whole log.
    if text.parse::<u64>().is_ok_and(|number| number < 1_000_000_000) {
        return Err(format!("ambiguous number; use EPOCH:{text} for an offset, or @{text} for seconds since 1970"));
    }
    // Without this check, a time with no UTC offset would be parsed as STREAM:EPOCH:OFFSET.
    let has_date = text.get(..10).is_some_and(|date| date.contains('-') && parse_time(date).is_ok())
        && text[10..].starts_with(['T', 't', ' ']);
    match parse_position(text).filter(|_| !has_date) {
        Some(position) => Ok(Start::At(position)),
        None => parse_time(text).map(Start::Time).map_err(|error| {
            format!("{error}. You can also use live, earliest, latest, EPOCH:OFFSET or STREAM:EPOCH:OFFSET")
        }),
    }
}

fn parse_position(text: &str) -> Option<Position> {
    let (rest, offset) = text.rsplit_once(':')?;
    let (stream, epoch) = rest.rsplit_once(':').unwrap_or(("default", rest));
    Some(Position { stream: stream.to_owned(), epoch: epoch.parse().ok()?, offset: offset.parse().ok()? })
}

/// Interval between connection checks while no events are arriving.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of unacknowledged events for a durable subscription. With the engine's default of 1024, the client
/// and the engine each spend half their time waiting for the other. Consumer groups keep the default, because their
/// members share the events.
const IN_FLIGHT_MAX: u32 = 4096;

/// A batch of deliveries, with the index of their subscription.
type Received = (usize, Vec<Result<Delivery, Error>>);

/// Waits for a delivery, and returns it with any others that have already arrived. Returns an empty batch once the
/// subscription has closed.
fn next_batch(subscriber: &mut Subscriber) -> Vec<Result<Delivery, Error>> {
    let mut deliveries: Vec<_> = subscriber.next().into_iter().collect();
    while let Some(Ok(_)) = deliveries.last()
        && let Some(next) = subscriber.next_within(Duration::ZERO).transpose()
    {
        deliveries.push(next);
    }
    deliveries
}

impl TailOptions {
    pub fn run(&self) -> Result<ExitCode, String> {
        self.filters.iter().for_each(|filter| crate::warn_of_filter(filter));
        // clap waives `requires` if the required option conflicts with a given one.
        if self.take_over && self.durable.is_none() {
            eprintln!("eventstream: warning: --take-over has no effect without --durable");
        }
        crate::restrict_stdout();
        if let Some(name) = &self.broadcast {
            return self.print_broadcast(name).or_else(StopReason::into_result);
        }
        let address = &self.address()?;
        let (send, received) = mpsc::sync_channel::<Received>(0);
        let mut handles = Vec::new();
        let deadline = self.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let engine = self.endpoint.at(address);
        let waiting = WaitMonitor::watched(address, "accept the subscription", self.timeout, self.endpoint.tls.tls());
        for (index, filter) in self.filters.iter().enumerate() {
            let subscribed = waiting.during(|| Subscriber::connect(&engine, self.subscription(filter), None));
            let mut subscriber = subscribed.map_err(|error| failed(address, &error))?;
            warn_of_streams(filter, &subscriber);
            handles.push(subscriber.handle());
            let send = send.clone();
            // The thread exits when the receiver is dropped.
            thread::spawn(move || {
                let batches =
                    std::iter::from_fn(|| Some(next_batch(&mut subscriber)).filter(|batch| !batch.is_empty()));
                let _ = batches.map(|batch| (index, batch)).all(|batch| send.send(batch).is_ok());
            });
        }
        drop(send);
        waiting.release_deadline();
        let ended = self.print(address, &received, &handles, (deadline, &waiting)).or_else(StopReason::into_result);
        handles.iter().for_each(Handle::close);
        ended
    }

    fn address(&self) -> Result<String, String> {
        let file = match (&self.address, &self.config) {
            (None, None) => return Ok(ADDRESS.to_owned()),
            (None, Some(file)) => file,
            (Some(address), file) => {
                file.iter().for_each(|_| eprintln!("eventstream: warning: --config has no effect with --address"));
                return Ok(address.clone());
            }
        };
        let Config { listen, tcp, .. } = Config::load(file).map_err(|errors| errors.to_string())?;
        if !tcp.enabled || listen.tcp_port == 0 {
            return Err(format!("--config: {} has no fixed TCP port to subscribe to; use --address", file.display()));
        }
        let host = if listen.tcp_address.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { listen.tcp_address };
        Ok(SocketAddr::new(host, listen.tcp_port).to_string())
    }

    fn subscription(&self, filter: &str) -> Subscription {
        let subscription = Subscription::new(filter).classes(&self.classes);
        let subscription = self.start.iter().cloned().fold(subscription, Subscription::start);
        let subscription = self.payload_filter.iter().fold(subscription, |all, text| all.where_(text));
        let subscription = self.stream.iter().fold(subscription, |all, stream| all.stream(stream));
        match (&self.durable, &self.group) {
            (Some(name), _) => {
                let durable = subscription.durable(name).max_in_flight(IN_FLIGHT_MAX);
                if self.take_over { durable.take_over() } else { durable }
            }
            (_, Some(name)) => subscription.group(name),
            _ => subscription,
        }
    }

    fn print(
        &self,
        address: &str,
        received: &mpsc::Receiver<Received>,
        handles: &[Handle],
        (deadline, waiting): (Option<Instant>, &WaitMonitor),
    ) -> Result<ExitCode, StopReason> {
        let mut out = BufWriter::with_capacity(OUTPUT_BYTES, io::stdout().lock());
        let mut left = self.count.unwrap_or(u64::MAX);
        while left > 0 {
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                out.flush()?;
                return Ok(ExitCode::from(1));
            }
            let (index, batch) = match received.try_recv() {
                Ok(next) => next,
                Err(_) => {
                    out.flush()?;
                    let until_deadline = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
                    match received.recv_timeout(until_deadline.map_or(POLL_INTERVAL, |left| left.min(POLL_INTERVAL))) {
                        Ok(next) => next,
                        Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(ExitCode::SUCCESS),
                        Err(mpsc::RecvTimeoutError::Timeout) => {
                            // An idle engine is normal, so only report waiting if a subscription is disconnected.
                            waiting.set(handles.iter().any(|handle| !handle.is_subscribed()));
                            continue;
                        }
                    }
                }
            };
            waiting.set(false);
            left -= self.print_batch(&mut out, address, &handles[index], batch, left)?;
        }
        out.flush()?;
        Ok(ExitCode::SUCCESS)
    }

    /// Prints a batch of deliveries, stopping after `most` events. Returns the number of events printed.
    fn print_batch(
        &self,
        out: &mut impl Write,
        address: &str,
        handle: &Handle,
        batch: Vec<Result<Delivery, Error>>,
        most: u64,
    ) -> Result<u64, StopReason> {
        let failed = |error: Error| StopReason::Error(failed(address, &error));
        let (mut printed, mut ended) = (Vec::new(), Ok(()));
        for delivery in batch {
            match delivery {
                Ok(Delivery::Event(event)) => {
                    self.write(out, &event)?;
                    printed.push(event);
                    if printed.len() as u64 == most {
                        break;
                    }
                }
                Ok(notice) => self.report(out, &delivery_json(&notice), &describe_notice(&notice))?,
                Err(error) => ended = Err(failed(error)),
            }
        }
        if self.durable.is_some() || self.group.is_some() {
            // Flush before acknowledging. After a crash, events may be printed twice, but none are lost.
            out.flush()?;
            handle.done(&printed.iter().collect::<Vec<_>>()).map_err(failed)?;
        }
        ended.map(|()| printed.len() as u64)
    }

    fn write(&self, out: &mut impl Write, event: &Event) -> io::Result<()> {
        if self.json {
            return write_json(out, &EventLine::from(event));
        }
        self.write_text(out, event.topic.as_bytes(), &event.payload)
    }

    fn write_text(&self, out: &mut impl Write, topic: &[u8], payload: &[u8]) -> io::Result<()> {
        static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
        let mut write = |text: &[u8]| {
            if *IS_TERMINAL { out.write_all(escaped(text).as_bytes()) } else { out.write_all(text) }
        };
        if !self.payload {
            write(topic)?;
            write(b" ")?;
        }
        write(payload)?;
        out.write_all(b"\n")
    }

    /// Prints a notice, as JSON among the events or as text to standard error.
    fn report(&self, out: &mut impl Write, json: &Value, text: &str) -> io::Result<()> {
        if self.json {
            return write_json(out, json);
        }
        // Flush first, so that a terminal shows the notice after the preceding events.
        out.flush()?;
        eprintln!("eventstream: {text}");
        Ok(())
    }
}

/// Warns if the filter matches topics in other streams, which a name that was created for one stream does not read.
fn warn_of_streams(filter: &str, subscriber: &Subscriber) {
    let left_out = subscriber.left_out();
    if let Some(stream) = subscriber.stream().filter(|_| !left_out.is_empty()) {
        let others = left_out.join(", ");
        eprintln!(
            "eventstream: reading {filter} from stream {stream} only, but matching topics may also be stored in \
             {others}; to read those, use --stream with a different subscription name"
        );
    }
}

fn describe_notice(notice: &Delivery) -> String {
    match notice {
        Delivery::Gap(gap) => {
            format!(
                "{} events in stream {}, starting at offset {}, are no longer in the log",
                gap.count, gap.stream, gap.start
            )
        }
        Delivery::Dropped(count) => format!("the engine dropped {count} events because they were not read in time"),
        Delivery::Reconnected { .. } => {
            "reconnected; events published while the client was disconnected may be missing".to_owned()
        }
        Delivery::Event(event) => event.topic.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_accepts_keywords_positions_and_times() {
        let at = |stream: &str, epoch, offset| Start::At(Position { stream: stream.into(), epoch, offset });
        for (text, start) in [
            ("live", Start::Live),
            ("earliest", Start::Earliest),
            ("1:7", at("default", 1, 7)),
            ("orders:2:9", at("orders", 2, 9)),
            ("2026-11-24:2:9", at("2026-11-24", 2, 9)),
            ("@5", Start::Time(5_000_000_000)),
            ("1795516200", Start::Time(1_795_516_200_000_000_000)),
            ("2026-11-24T11:30:00+01:00", Start::Time(1_795_516_200_000_000_000)),
        ] {
            assert_eq!(parse_start(text), Ok(start), "{text}");
        }
        for text in ["", "first", "1", "1:x", "@", "a:b:c", "2026-11-24T10"] {
            assert!(parse_start(text).is_err(), "{text}");
        }
    }
}
