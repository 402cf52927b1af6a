//! Measurements over loopback TCP. The same generator sends the same messages to every server.
//!
//! TCP is lossless, so the server's message count must equal the number sent. The generator pauses while the busy time
//! is sampled, so connection setup and teardown are excluded.

use std::process::Stdio;
use std::time::Duration;

use eventstream_support::process::{self, child_command};
use eventstream_support::{Error, Result};
use serde_json::Value;

use super::{Environment, RawCounts, Round, SETTLE};
use crate::case::{Candidate, Persistence, Receiver};
use crate::child::Process;
use crate::engine::{Engine, Latency, free_tcp_port};

/// Extra time allowed after the load's duration, for a slow server to read its backlog.
const OVERTIME: Duration = Duration::from_secs(30);

/// Message sizes and rate of a TCP load.
#[derive(Clone, Copy, Debug)]
pub struct Stream {
    pub write_bytes: u32,
    pub payload_bytes: u32,
    pub events_per_s: Option<f64>,
}

/// The generator's final report.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Sent {
    events: u64,
    seconds: f64,
    /// Ack latency.
    latency: Option<Latency>,
}

impl Environment<'_> {
    pub(super) fn stream(&self, stream: &Stream, candidate: &Candidate, seconds: f64) -> Result<Round> {
        let port = free_tcp_port()?;
        match candidate.receiver {
            Receiver::Engine(backend) => {
                let engine = Engine {
                    backend,
                    admin: Some(free_tcp_port()?),
                    persistence: candidate.persistence,
                    ..self.engine(port)
                };
                let receiver = Process::start(engine.command()?, self.stop)?;
                // With subscribers, the engine's sender thread also does work, which only the CPU time includes.
                let busy = || match candidate.subscribers {
                    0 => engine.busy_seconds(),
                    _ => receiver.cpu_seconds(),
                };
                let (sent, busy_seconds) = self.send(stream, candidate, seconds, port, busy)?;
                receiver.terminate()?;
                let taken = engine.taken()?;
                engine.clean_up();
                let records_per_sync = taken.records_per_sync.filter(|_| candidate.persistence == Persistence::Synced);
                round(stream, sent, taken.events, busy_seconds, records_per_sync)
            }
            Receiver::Server(server) => {
                let monitor = free_tcp_port()?;
                let command =
                    server.command(candidate.bound.then_some(self.cpus.receiver), port, monitor, &self.directory)?;
                let receiver = Process::start_server(command, port, self.stop)?;
                // These servers block when idle, so their CPU time equals their busy time.
                let busy = || receiver.cpu_seconds();
                let (sent, busy_seconds) = self.send(stream, candidate, seconds, port, busy)?;
                round(stream, sent, server.messages(port, monitor)?, busy_seconds, None)
            }
            _ => Err(Error::failed(format!("{} does not support TCP loads", candidate.name))),
        }
    }

    /// Runs the generator. Returns its report and the receiver's busy time during the load.
    fn send(
        &self,
        stream: &Stream,
        candidate: &Candidate,
        seconds: f64,
        port: u16,
        busy: impl Fn() -> Result<f64>,
    ) -> Result<(Sent, f64)> {
        let mut command = child_command(&self.programs.publish);
        command.args(arguments(stream, candidate, seconds, port, self.cpus.generator)).stdin(Stdio::piped());
        let mut load = Process::start(command, self.stop)?;
        let before = busy()?;
        load.resume()?;
        load.wait_for("SENT", Duration::from_secs_f64(seconds) + OVERTIME, self.stop)?;
        process::sleep(SETTLE, self.stop);
        let busy_seconds = busy()? - before;
        load.resume()?;
        Ok((sent(&load.wait_for_exit(self.stop)?)?, busy_seconds))
    }
}

fn arguments(stream: &Stream, candidate: &Candidate, seconds: f64, port: u16, cpu: usize) -> Vec<String> {
    let protocol = match candidate.receiver {
        Receiver::Server(server) => server.protocol(),
        _ => "eventstream",
    };
    let mut list = vec![protocol.to_owned()];
    let mut add = |key: &str, value: String| list.extend([format!("--{key}"), value]);
    add("port", port.to_string());
    add("seconds", seconds.to_string());
    add("write-bytes", stream.write_bytes.to_string());
    add("payload-bytes", stream.payload_bytes.to_string());
    add("rate", stream.events_per_s.map_or_else(|| "max".into(), |rate| rate.to_string()));
    add("connections", candidate.connections.to_string());
    if candidate.outstanding > 0 {
        add("outstanding", candidate.outstanding.to_string());
    }
    if candidate.subscribers > 0 {
        add("subscribers", candidate.subscribers.to_string());
        add("stopped", candidate.stopped.to_string());
    } else {
        add("cpu", cpu.to_string());
    }
    list.extend(candidate.by_library.then(|| "--library".to_owned()));
    list
}

/// Parses the JSON report in the generator's last output line.
fn sent(output: &[String]) -> Result<Sent> {
    let last = output.last().map(String::as_str).unwrap_or_default();
    let report: Value = serde_json::from_str(last).unwrap_or_default();
    let (events, behind) = (report["sent_events"].as_u64(), report["behind_events"].as_u64());
    match (events, report["seconds"].as_f64(), behind) {
        (Some(events), Some(seconds), Some(0)) => {
            Ok(Sent { events, seconds, latency: Latency::of_json(&report["latency_ns"]) })
        }
        (Some(_), Some(_), Some(behind)) => Err(Error::failed(format!(
            "the generator could not sustain the rate: {behind} scheduled events were not sent"
        ))),
        _ => Err(Error::failed(format!("cannot parse the generator's report: {last:?}"))),
    }
}

fn round(stream: &Stream, sent: Sent, taken: u64, busy_seconds: f64, records_per_sync: Option<f64>) -> Result<Round> {
    if taken != sent.events {
        return Err(Error::failed(format!("received {taken} events, but {} were sent", sent.events)));
    }
    let is_paced = stream.events_per_s.is_some();
    let Sent { events, seconds, latency } = sent;
    Round::new(&RawCounts {
        seconds,
        is_paced,
        sent: events,
        arrived: taken,
        events: taken,
        busy_seconds,
        latency,
        records_per_sync,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::{Case, Load, by_name};

    fn stream(case: &Case) -> Stream {
        let Load::Stream { write_bytes, payload_bytes, events_per_s } = case.load else {
            panic!("{} is not a TCP case", case.name)
        };
        Stream { write_bytes, payload_bytes, events_per_s }
    }

    #[test]
    fn every_server_is_sent_the_same_in_its_own_protocol() {
        let case = by_name("tcp_1conn");
        let lists: Vec<_> =
            case.candidates.iter().map(|candidate| arguments(&stream(case), candidate, 1.5, 5, 0)).collect();
        assert_eq!(lists.iter().map(|list| list[0].as_str()).collect::<Vec<_>>(), ["eventstream", "nats", "redis"]);
        assert!(lists.windows(2).all(|pair| pair[0][1..] == pair[1][1..]), "{lists:?}");
    }

    #[test]
    fn rate_and_write_size_are_independent_of_connection_count() {
        let case = by_name("tcp_10k");
        let texts = case.candidates.iter().map(|one| arguments(&stream(case), one, 1.5, 5, 0).join(" "));
        let without = |text: String| {
            let (before, after) = text.split_once(" --connections ").expect("--connections is missing");
            (before.to_owned(), after.split_once(' ').map(|(_, rest)| rest.to_owned()))
        };
        let rest: Vec<_> = texts.map(without).collect();
        assert!(rest[0].0.contains("--rate 2000000") && rest.iter().all(|one| *one == rest[0]), "{rest:?}");
    }

    #[test]
    fn lagging_or_lossy_load_is_an_error() {
        let line = |behind: u64| format!(r#"{{"seconds":2.0,"sent_events":1000000,"behind_events":{behind}}}"#);
        let all = sent(&[line(0)]).unwrap();
        assert_eq!(all, Sent { events: 1_000_000, seconds: 2.0, latency: None });
        assert!(sent(&[line(5)]).unwrap_err().to_string().contains('5'));
        assert!(sent(&[]).is_err());
        let stream = stream(by_name("tcp_1conn"));
        let figures = round(&stream, all, 1_000_000, 1.0, None).unwrap();
        assert_eq!((figures.throughput, figures.delivered, figures.cpu), (Some(0.5), 100.0, 1_000.0));
        let error = round(&stream, all, 999_999, 1.0, None).unwrap_err();
        assert!(error.to_string().contains("received 999999 events, but 1000000"), "{error}");
        assert!(
            round(&Stream { events_per_s: Some(5e5), ..stream }, all, 1_000_000, 1.0, None)
                .unwrap()
                .throughput
                .is_none()
        );
    }
}
