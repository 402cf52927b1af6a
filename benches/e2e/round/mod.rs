//! A single measurement: starts a receiver, sends load for a few seconds and counts the datagrams that arrived.

mod stream;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use eventstream_support::load::{self, Kind, Load, Path, Rate, Running, Sent, Slot, Target, merged};
use eventstream_support::process::{self, child_command};
use eventstream_support::signals::Stop;
use eventstream_support::testbed::Link;
use eventstream_support::{Error, Result};
use serde_json::Value;

use self::stream::Stream;
use super::case::{Backend, Candidate, Case, Load as Way, Persistence, Receiver, Writes};
use super::child::Process;
use super::engine::{Engine, Latency, ReceiverStats, free_udp_port};
use super::{Cpus, Programs};

/// Time allowed for rings and socket buffers to drain after the generator exits.
pub const SETTLE: Duration = Duration::from_millis(50);

/// Per-message overhead: the length field, the header and the topic `load/000000`.
const MESSAGE_BYTES: u32 = 4 + 3 + 11;

/// The results of one measurement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Round {
    /// Millions of events per second of load. `None` if the generator sent at a fixed rate.
    pub throughput: Option<f64>,
    /// Percentage of datagrams that arrived. For a TCP load, the percentage of events.
    pub delivered: f64,
    /// The receiver's busy time, as a percentage of the load's duration.
    pub busy: f64,
    /// Busy time per event, in nanoseconds.
    pub cpu: f64,
    /// Latency, if the events carry timestamps or the sender waits for acks.
    pub latency: Option<Latency>,
    /// Average number of log records per sync, if every batch is synced.
    pub records_per_sync: Option<f64>,
}

/// The raw counts from which a [`Round`] is computed.
#[derive(Clone, Copy, Debug)]
pub struct RawCounts {
    /// Duration of the load.
    pub seconds: f64,
    pub is_paced: bool,
    /// Number of datagrams sent. For a TCP load, this and `arrived` count events.
    pub sent: u64,
    pub arrived: u64,
    /// Number of events processed.
    pub events: u64,
    pub busy_seconds: f64,
    pub latency: Option<Latency>,
    pub records_per_sync: Option<f64>,
}

/// The environment shared by all measurements of a run.
#[derive(Debug)]
pub struct Environment<'a> {
    pub programs: &'a Programs,
    pub link: &'a Link,
    pub cpus: Cpus,
    /// The generator to use for cases that request live frames.
    pub fastest: Option<Kind>,
    /// Directory for configuration files, reports and control sockets.
    pub directory: PathBuf,
    pub stop: &'a Stop,
}

impl Environment<'_> {
    pub fn measure(&self, case: &Case, candidate: &Candidate, seconds: f64, producer: u64) -> Result<Round> {
        match case.load {
            Way::Datagrams { kind, ids } => {
                let kind = self.fastest.filter(|_| kind == Kind::TestRun).unwrap_or(kind);
                let load = load_of(kind, ids, case.events_per_datagram);
                self.datagrams(&load, candidate, seconds, producer)
            }
            Way::Timed { events_per_s } => {
                let rate = Rate::EventsPerS(events_per_s);
                let load = Load { rate, ..load_of(Kind::AfXdp, false, case.events_per_datagram) };
                self.datagrams(&load, candidate, seconds, producer)
            }
            Way::Messages { without_loss: false } => self.messages(candidate, seconds),
            Way::Messages { without_loss: true } => self.messages_without_loss(candidate, seconds),
            Way::Stream { write_bytes, payload_bytes, events_per_s } => {
                if let Receiver::Disk(writes) = candidate.receiver {
                    return self.disk(writes, payload_bytes, seconds);
                }
                self.stream(&Stream { write_bytes, payload_bytes, events_per_s }, candidate, seconds)
            }
        }
    }

    /// Returns default parameters for an engine pinned to the receiver's CPU.
    pub(super) fn engine(&self, port: u16) -> Engine<'_> {
        let (program, iface, cpu) = (&self.programs.eventstream, &self.link.iface, self.cpus.receiver);
        let directory = &self.directory;
        Engine {
            program,
            directory,
            iface,
            cpu,
            backend: Backend::Xdp,
            port,
            admin: None,
            spins: false,
            topic_entries: 0,
            persistence: Persistence::Nothing,
            is_input: false,
        }
    }

    fn datagrams(&self, load: &Load, candidate: &Candidate, seconds: f64, producer: u64) -> Result<Round> {
        let port = free_udp_port()?;
        let is_paced = load.rate != Rate::Max;
        let (command, engine) = match candidate.receiver {
            Receiver::Engine(backend) => {
                let topic_entries = if candidate.has_entries { candidate.topics } else { 0 };
                let is_input = candidate.is_input;
                let engine = Engine { backend, spins: is_paced, topic_entries, is_input, ..self.engine(port) };
                (engine.command()?, Some(engine))
            }
            Receiver::Walk(way) => (self.walk(way, port), None),
            _ => return Err(Error::failed("this receiver does not support datagrams")),
        };
        let receiver = Process::start(command, self.stop)?;
        let sent = self.load(load, candidate, port, (seconds, producer), &[])?;
        process::sleep(SETTLE, self.stop);
        let output = receiver.terminate()?;
        check_pace(load, &sent, seconds)?;
        let ReceiverStats { datagrams, events, busy_seconds, latency, .. } = match engine {
            Some(engine) => engine.taken()?,
            None => of_walk(&output, candidate, load.events_per_datagram)?,
        };
        if is_paced && latency.is_none() {
            return Err(Error::failed("the receiver did not report event latency"));
        }
        let (seconds, sent, records_per_sync) = (sent.seconds, sent.datagrams, None);
        Round::new(&RawCounts {
            seconds,
            is_paced,
            sent,
            arrived: datagrams,
            events,
            busy_seconds,
            latency,
            records_per_sync,
        })
    }

    /// Measures raw write throughput on the disk that would hold the engine's log.
    fn disk(&self, writes: Writes, payload_bytes: u32, seconds: f64) -> Result<Round> {
        let mut command = child_command(&self.programs.walk);
        let records_per_sync = match writes {
            Writes::Megabytes => {
                command.arg("disk");
                None
            }
            Writes::Synced(records) | Writes::Growing(records) => {
                command.args(["disk-each", "--records", &records.to_string()]);
                command.args(matches!(writes, Writes::Growing(_)).then_some("--grow"));
                Some(f64::from(records))
            }
        };
        command.arg("--file").arg(self.directory.join("disk"));
        command.args(["--record-bytes", &record_bytes(payload_bytes).to_string()]);
        command.args(["--cpu", &self.cpus.generator.to_string()]);
        let writer = Process::start(command, self.stop)?;
        process::sleep(Duration::from_secs_f64(seconds), self.stop);
        let output = writer.terminate()?;
        // Flush the file deletion now, so that it does not affect the next measurement.
        rustix::fs::sync();
        let report: Value =
            serde_json::from_str(output.last().map(String::as_str).unwrap_or_default()).unwrap_or_default();
        let (Some(events), Some(seconds)) = (report["events"].as_u64(), report["seconds"].as_f64()) else {
            return Err(Error::failed(format!("walk disk: cannot parse the report: {output:?}")));
        };
        let (is_paced, busy_seconds) = (false, seconds);
        let latency = Latency::of_json(&report["latency_ns"]);
        Round::new(&RawCounts {
            seconds,
            is_paced,
            sent: events,
            arrived: events,
            events,
            busy_seconds,
            latency,
            records_per_sync,
        })
    }

    fn walk(&self, way: &str, port: u16) -> Command {
        let mut command = child_command(&self.programs.walk);
        command.arg(way).args(["--iface", &self.link.iface, "--cpu", &self.cpus.receiver.to_string()]);
        command.args(["--port", &port.to_string()]);
        command
    }

    /// Runs the generator with the extra arguments `more`, and waits for it to finish.
    pub(super) fn load(
        &self,
        load: &Load,
        candidate: &Candidate,
        port: u16,
        slot: (f64, u64),
        more: &[&str],
    ) -> Result<Sent> {
        let (seconds, producer) = slot;
        let target = Target { link: Some(self.link.clone()), udp_port: port, tcp_port: 0 };
        let mut command = load::command(&self.programs.blast, &target, Path::Link);
        let slot = Slot { seconds, rate: Slot::rate_of(load, 0.0), producer, cpu: self.cpus.generator };
        command.args(arguments(load, candidate, &target, &slot));
        command.args(more);
        let (sent, failure) = Running::start_command(command, load.kind, seconds)?.finish(self.stop)?;
        if self.stop.requested() {
            return Err(Error::failed("interrupted"));
        }
        failure.map_or(Ok(sent), Err)
    }
}

/// Returns the size of an event log record: a 32-byte header plus the frame, rounded up to a multiple of 8.
const fn record_bytes(payload_bytes: u32) -> u32 {
    (32 + MESSAGE_BYTES + payload_bytes).next_multiple_of(8)
}

pub(super) fn load_of(kind: Kind, ids: bool, events_per_datagram: u32) -> Load {
    let duplicates = if ids { 0.01 } else { 0.0 };
    Load { kind, path: Path::Link, queues: "0", rate: Rate::Max, events_per_datagram, duplicates, tick_ms: None }
}

/// Fails if the generator sent too few events. Late events show up in the latencies, but unsent events would not.
fn check_pace(load: &Load, sent: &Sent, seconds: f64) -> Result<()> {
    let Rate::EventsPerS(rate) = load.rate else { return Ok(()) };
    let due = rate as f64 * seconds;
    if (sent.events as f64) < 0.999 * due {
        return Err(Error::failed(format!(
            "the generator could not sustain the rate: {} of {due:.0} events were sent",
            sent.events
        )));
    }
    Ok(())
}

/// Builds the generator's arguments. Ids are only sent if there are duplicates, and timestamps only at a fixed rate.
fn arguments(load: &Load, candidate: &Candidate, target: &Target, slot: &Slot) -> Vec<String> {
    let mut list = load::arguments(load, target, slot);
    if load.duplicates == 0.0 {
        list.retain(|argument| argument != "--ids");
    }
    if load.rate != Rate::Max {
        list.push("--timestamps".to_owned());
    }
    merged(
        list,
        &[
            "--priorities".to_owned(),
            candidate.priorities.to_owned(),
            "--topics".to_owned(),
            candidate.topics.to_string(),
        ],
    )
}

/// Parses the JSON report in the last output line of `walk`.
fn of_walk(output: &[String], candidate: &Candidate, events_per_datagram: u32) -> Result<ReceiverStats> {
    let name = candidate.name;
    let last = output.last().map(String::as_str).unwrap_or_default();
    let report: Value = serde_json::from_str(last).unwrap_or_default();
    let count = |key: &str| {
        report[key]
            .as_u64()
            .ok_or_else(|| Error::failed(format!("{name}: `{key}` is missing from the report: {last:?}")))
    };
    if count("malformed")? > 0 {
        return Err(Error::failed(format!("{name}: {} malformed datagrams", count("malformed")?)));
    }
    let datagrams = count("datagrams")?;
    // A receiver that does not parse datagrams counts no events.
    let looks_inside = candidate.receiver != Receiver::Walk("bare");
    let events = if looks_inside { count("events")? } else { datagrams * u64::from(events_per_datagram) };
    let busy_seconds = report["busy_seconds"].as_f64();
    let busy_seconds = busy_seconds
        .ok_or_else(|| Error::failed(format!("{name}: `busy_seconds` is missing from the report: {last:?}")))?;
    Ok(ReceiverStats {
        datagrams,
        events,
        busy_seconds,
        latency: Latency::of_json(&report["latency_ns"]),
        records_per_sync: None,
    })
}

impl Round {
    pub fn new(counts: &RawCounts) -> Result<Self> {
        let RawCounts { seconds, is_paced, sent, arrived, events, busy_seconds, latency, records_per_sync } = *counts;
        if arrived == 0 || events == 0 || seconds <= 0.0 || busy_seconds <= 0.0 {
            return Err(Error::failed(format!(
                "nothing to measure: {sent} sent in {seconds:.3} s, {arrived} received, {events} events, \
                 {busy_seconds:.3} s busy"
            )));
        }
        if arrived > sent {
            return Err(Error::failed(format!("received more than was sent: {arrived} received, {sent} sent")));
        }
        Ok(Round {
            throughput: (!is_paced).then_some(events as f64 / seconds / 1e6),
            delivered: 100.0 * arrived as f64 / sent as f64,
            busy: 100.0 * busy_seconds / seconds,
            cpu: 1e9 * busy_seconds / events as f64,
            latency,
            records_per_sync,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::case::by_name;
    use super::*;

    #[test]
    fn figures_follow_from_sent_and_received_counts() {
        let counts = RawCounts {
            seconds: 2.0,
            is_paced: false,
            sent: 4_000,
            arrived: 1_000,
            events: 4_000_000,
            busy_seconds: 1.0,
            latency: None,
            records_per_sync: None,
        };
        let round = Round::new(&counts).unwrap();
        assert_eq!(
            round,
            Round {
                throughput: Some(2.0),
                delivered: 25.0,
                busy: 50.0,
                cpu: 250.0,
                latency: None,
                records_per_sync: None
            }
        );
        assert_eq!(Round::new(&RawCounts { is_paced: true, ..counts }).unwrap().throughput, None);
        assert!(Round::new(&RawCounts { arrived: 0, events: 0, ..counts }).is_err());
        assert!(Round::new(&RawCounts { busy_seconds: 0.0, ..counts }).is_err());
        assert!(Round::new(&RawCounts { arrived: 4_001, ..counts }).is_err(), "received more than was sent");
    }

    #[test]
    fn a_receivers_last_line_has_its_counts() {
        let line =
            r#"{"seconds":1.5,"busy_seconds":0.5,"dropped":3,"datagrams":10,"events":230,"malformed":0,"hash":5}"#
                .to_owned();
        let output = ["warming up".to_owned(), line.clone()];
        let [_, walk, bare, ..] = by_name("xdp_23ev").candidates else {
            panic!("the case should include the walk and bare receivers")
        };
        let expected =
            ReceiverStats { datagrams: 10, events: 230, busy_seconds: 0.5, latency: None, records_per_sync: None };
        assert_eq!(of_walk(&output, walk, 23).unwrap(), expected);
        let without = [line.replace("230", "0")];
        assert_eq!(of_walk(&without, bare, 23).unwrap(), expected);
        let timed = [line.replace("}", r#","latency_ns":{"p50":4100,"p99":11500}}"#)];
        assert_eq!(of_walk(&timed, walk, 23).unwrap().latency, Some(Latency { p50: 4.1, p99: 11.5 }));
        let malformed = [line.replace(r#""malformed":0"#, r#""malformed":2"#)];
        assert!(of_walk(&malformed, walk, 23).unwrap_err().to_string().contains("2 malformed"));
        let error = of_walk(&[], walk, 23).unwrap_err();
        assert!(error.to_string().contains("AF_XDP walk"), "{error}");
    }

    #[test]
    fn missing_the_target_rate_is_an_error() {
        let sent = Sent { events: 14_990, ..Sent::default() };
        let at = |rate| Load { rate, ..load_of(Kind::AfXdp, false, 1) };
        assert!(check_pace(&at(Rate::EventsPerS(10_000)), &sent, 1.5).is_ok());
        let error = check_pace(&at(Rate::EventsPerS(20_000)), &sent, 1.5).unwrap_err();
        assert!(error.to_string().contains("14990 of 30000"), "{error}");
        assert!(check_pace(&at(Rate::Max), &sent, 1.5).is_ok());
    }

    #[test]
    fn fixed_rate_loads_have_timestamps() {
        let target = Target { link: None, udp_port: 5, tcp_port: 0 };
        let load = Load { rate: Rate::EventsPerS(10_000), ..load_of(Kind::AfXdp, false, 1) };
        let slot = Slot { seconds: 1.0, rate: Slot::rate_of(&load, 0.0), producer: 7, cpu: 0 };
        let text = arguments(&load, &by_name("latency_10k").candidates[0], &target, &slot).join(" ");
        assert!(text.contains("--timestamps") && text.contains("--rate 10000") && !text.contains("--ids"), "{text}");
    }

    #[test]
    fn load_arguments_match_the_case() {
        let target = Target { link: None, udp_port: 5, tcp_port: 0 };
        let slot = Slot { seconds: 1.0, rate: None, producer: 7, cpu: 0 };
        let text = |name: &str, at: usize| {
            let case = by_name(name);
            let Way::Datagrams { kind, ids } = case.load else { panic!("{name} has no datagrams") };
            let load = load_of(kind, ids, case.events_per_datagram);
            arguments(&load, &case.candidates[at], &target, &slot).join(" ")
        };
        assert!(!text("xdp_1ev", 0).contains("--timestamps"));
        let plain = text("xdp_23ev", 0);
        assert!(!plain.contains("--ids") && plain.contains("--duplicates 0"), "{plain}");
        assert!(plain.contains("--events-per-datagram 23") && plain.ends_with("--topics 1000"), "{plain}");
        let ids = text("xdp_23ev_ids", 0);
        assert!(ids.contains("--ids") && ids.contains("--duplicates 0.01"), "{ids}");
        assert!(text("topics_23ev", 1).ends_with("--topics 1"));
        assert!(text("gso_23ev", 0).starts_with("gso "));
    }
}
